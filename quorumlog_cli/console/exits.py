"""Exit statuses and one-line error reporting.

The status tells a script what it may do next. Above all, 4 is never confused with 1 or 3: retrying a write
whose outcome is unknown may apply it twice. 130 and 141 are what a shell reports for a program that SIGINT or
SIGPIPE killed.
"""

from __future__ import annotations

import os
import sys
from enum import IntEnum
from typing import TYPE_CHECKING, Final

from quorumlog._text.printable import printable
from quorumlog_cli.console.hints import pasteable

if TYPE_CHECKING:
    from kvstore.client import ClientError


class Exit(IntEnum):
    """Exit statuses. They are part of the public API, so never renumber them."""

    OK = 0
    REFUSED = 1
    """The server rejected the request, and applied nothing. Retrying does not help."""
    USAGE = 2
    """An argument is wrong, or an input cannot be read. Nothing was sent."""
    UNAVAILABLE = 3
    """No member could serve the request, and nothing was applied. It is safe to retry."""
    UNKNOWN = 4
    """A write was sent and its outcome is unknown."""
    NEGATIVE = 5
    """The answer is no. Only the --fail-if-... options and `lock --wait` produce this status."""
    AFTERWARDS = 6
    """The request succeeded, but a later step failed, such as writing the output."""
    UNMET = 7
    """A write committed with fewer acknowledgements than the ack policy or the request requires."""
    NEGATIVE_UNMET = 8
    """With --fail-if-false: a comparison did not hold, and the ack policy was not met."""
    INTERRUPTED = 130
    READER_GONE = 141


EXIT_STATUS_HELP: Final = """\
exit status:
  0  done
  1  refused by the server: nothing was applied, and retrying does not help
  2  bad argument or unreadable input: nothing was sent
  3  unavailable (no endpoint reachable, no leader, no majority): nothing was applied, safe to retry
  4  outcome unknown: a write was sent, and may or may not be applied
  5  the answer is no (only with --fail-if-missing, --fail-if-false, --fail-if-silent, lock --wait)
  6  the request succeeded, but a later step failed (e.g. the output could not be written)
  7  the write is applied, but too few replicas are known to have it (semi-sync): do not retry it
  8  a comparison failed (txn --fail-if-false), on data that too few replicas have: it could still be lost
  130 interrupted, 141 the output was closed by its reader
"""


class UsageError(Exception):
    """An argument is invalid, or an input cannot be read. The message is one line for the user."""


def without_etcd_prefix(error: ClientError | str) -> str:
    """Return a server's error for people. Its prefix is for etcd's clients, which match on the text."""
    return str(error).replace("etcdserver: ", "")


def complain(command: str, text: str) -> None:
    """Write one line to standard error, if there is one. Credentials in URLs are masked."""
    if "://" in text and ("@" in text or "?" in text):
        from quorumlog._protocol.redaction import redact

        text = redact(text)
    if sys.stderr is not None:
        text = pasteable(text)
        try:
            print(printable(f"{command}: {text}"), file=sys.stderr, flush=True)
        except OSError:
            return  # the exit status still signals the failure


def report_failure(command: str, error: ClientError) -> Exit:
    """Explain a failed request in one line, and return the exit status."""
    from kvstore.client import AppliedWithFault, OutcomeUnknown, PolicyUnmet, Unavailable

    complain(command, f"{without_etcd_prefix(error)}{login_hint(error) or _hint(error)}")
    if isinstance(error, OutcomeUnknown):
        return Exit.UNKNOWN
    if isinstance(error, PolicyUnmet):
        return Exit.UNMET
    if isinstance(error, AppliedWithFault):
        return Exit.AFTERWARDS
    return Exit.UNAVAILABLE if isinstance(error, Unavailable) else Exit.REFUSED


def login_hint(error: ClientError) -> str:
    """Return a login hint to append to the error; "" if the error is unrelated to login."""
    from kvstore.client import AuthenticationFailed, PermissionDenied

    if isinstance(error, AuthenticationFailed):
        return "; log in with --user NAME[:PASSWORD], or set QUORUMLOG_USER and QUORUMLOG_PASSWORD"
    if isinstance(error, PermissionDenied):
        return "; log in with --user as a user whose roles permit this, such as root"
    return ""


def _hint(error: ClientError) -> str:
    """Return a hint that names a helpful command, or ""."""
    text, unreached = error.message, error.unreached
    if len(unreached) == 1 and unreached[0].startswith("127.0.0.1:") and text.endswith("connection refused"):
        return (
            " (`quorumlog cluster start` starts nodes on this machine, and `quorumlog cluster ctl` asks "
            "all of them)"
        )
    if error.code == "DEADLINE_EXCEEDED" or text == "etcdserver: no leader" or len(unreached) > 1:
        return "; `quorumlog doctor` says more"
    return ""


def report_write_error(command: str, error: OSError) -> Exit:
    """Explain why the result of `command` could not be printed, and return the exit status."""
    drop_output()
    if isinstance(error, BrokenPipeError):
        return Exit.READER_GONE
    complain(command, f"succeeded, but the output cannot be written: {error.strerror}")
    return Exit.AFTERWARDS


def drop_output() -> None:
    """Redirect standard output to /dev/null after a write error, so that the flush at exit cannot fail."""
    null_fd = os.open(os.devnull, os.O_WRONLY)
    try:
        os.dup2(null_fd, 1)
    finally:
        os.close(null_fd)

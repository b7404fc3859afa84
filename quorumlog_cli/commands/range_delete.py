"""Implements `del --dry-run`, and the summary of a range delete, which includes the command to undo it."""

from __future__ import annotations

import argparse
import os
import re
from contextlib import suppress
from typing import TYPE_CHECKING

from kvstore.key_ranges import EVERY_KEY_FROM, RESERVED_PREFIX, prefix_range
from quorumlog._text.printable import abbreviated
from quorumlog_cli.console.arguments import ENDPOINTS_VARIABLE, TLS_OPTIONS, tls_files, to_bytes
from quorumlog_cli.console.exits import complain
from quorumlog_cli.console.hints import client_program
from quorumlog_cli.console.login import wants_login
from quorumlog_cli.console.output import number_of_keys
from quorumlog_server.environment import plain_setting

if TYPE_CHECKING:
    from kvstore.client import AppliedWithFault, Client, Delete, DeleteResult

_KEY_BYTES_MAX = 200
"""Longer keys are truncated, so that the command at the end of the line stays visible."""


def report_delete(args: argparse.Namespace, operation: Delete, result: DeleteResult) -> None:
    """Print a summary of a range delete or dry run to standard error."""
    if not (operation.range_end or args.dry_run):
        return
    summary = f"{number_of_keys(result.deleted)} {_describe_selection(args)}"
    if args.dry_run:
        complain("quorumlog del", f"dry run: would delete {summary}")
    elif not result.deleted:  # nothing to undo: the header's revision belongs to another write
        complain("quorumlog del", f"deleted {summary}")
    else:
        caveat = " (but not the coordinator's records)" if args.repair else ""
        command = _undo_command(args, result.header.revision)
        complain("quorumlog del", f"deleted {summary}; to undo{caveat}: {command}")


def report_uncounted_delete(args: argparse.Namespace, operation: Delete, error: AppliedWithFault) -> None:
    """Report a range delete that was applied but returned an error, and therefore no count."""
    if not operation.range_end:
        return
    advice = "`quorumlog history` shows the revision to undo"
    if error.revision:
        advice = (
            f"If there were none, revision {error.revision} is another write, so check before you undo it: "
            f"{_undo_command(args, error.revision)} --dry-run"
        )
    complain("quorumlog del", f"deleted any keys {_describe_selection(args)}. {advice}")


def _describe_selection(args: argparse.Namespace) -> str:
    def quote_key(text: str) -> str:
        key = to_bytes(text, is_hex=args.hex)
        return f"'{abbreviated(key.hex().encode() if args.hex else key, _KEY_BYTES_MAX)}'"

    if not to_bytes(args.key, is_hex=args.hex):
        return "in the range of all keys"
    if args.prefix:
        return f"in the range with the prefix {quote_key(args.key)}"
    if args.from_key:
        return f"in the range from {quote_key(args.key)} on"
    if args.range_end is None:
        return f"named {quote_key(args.key)}"
    return f"in the range from {quote_key(args.key)} up to but excluding {quote_key(args.range_end)}"


def _undo_command(args: argparse.Namespace, revision: int) -> str:
    """Return an undo command for the same cluster and user, without the password. The endpoints are included
    because a revision is only meaningful in its own cluster."""
    import shlex

    user = args.login_user
    if user and args.login_password is None and args.login_password_file is None:
        user = user.partition(":")[0]
    options = {
        "endpoints": args.endpoints or _environment_endpoints(args),
        **{name: getattr(args, f"tls_{name}") for name in TLS_OPTIONS},
        "user": user,
        "password-file": args.login_password_file,
    }
    flags = (f"--{name}={value}" for name, value in options.items() if value is not None)
    skip_option = ("--skip-changed",) if args.repair else ()
    words = ("undo", str(revision), *skip_option, *_prefix_options(args), *flags)
    return f"{client_program()} {shlex.join(words)}"


def _environment_endpoints(args: argparse.Namespace) -> str | None:
    """Return a non-default QUORUMLOG_ENDPOINTS, which may no longer be set when the user runs `undo`."""
    text = plain_setting(os.environ, ENDPOINTS_VARIABLE)
    return text if text and text != ",".join(args.default_endpoints(os.environ)) else None


def _prefix_options(args: argparse.Namespace) -> tuple[str, ...]:
    """Return the options that restrict `undo` to the deleted prefix, since the user may lack access to other
    keys. `undo` can neither look up a certificate's roles nor ask etcd which keys a revision changed."""
    _, cert, _ = tls_files(args)
    is_needed = args.prefix if wants_login(args) else cert and not args.from_key
    if not is_needed:
        return ()
    ends = (args.key,) if args.prefix else (args.key, args.range_end)
    prefix = os.path.commonprefix([to_bytes(end, is_hex=args.hex) for end in ends])  # noqa: RUF071 - not paths
    if not prefix:
        return ()
    if re.fullmatch(rb"[\w./:-]+", prefix):
        return (f"--prefix={prefix.decode()}",)
    return "--hex", f"--prefix={prefix.hex()}"  # `complain` would escape or mask some raw characters


async def preview_delete(client: Client, operation: Delete, *, repair: bool) -> DeleteResult:
    """Return the result that a delete would have now."""
    from kvstore.client import DeleteResult, PermissionDenied
    from kvstore.client.arguments import to_bytes as encoded

    key, range_end = encoded("key", operation.key), encoded("range_end", operation.range_end)
    matches = await client.range(key, range_end, count_only=not operation.prev_kv)
    low, high = prefix_range(RESERVED_PREFIX)
    low = max(low, key)
    if range_end != EVERY_KEY_FROM:
        high = min(high, range_end or key + b"\0")
    if repair or low >= high or not await _protects_reserved_keys(client):
        return DeleteResult(matches.header, matches.count, matches.kvs)
    spared = 0
    with suppress(PermissionDenied):  # without permission, `matches` excludes these records already
        spared = (await client.range(low, high, revision=matches.header.revision, count_only=True)).count
    kvs = tuple(kv for kv in matches if not kv.key.startswith(RESERVED_PREFIX))
    return DeleteResult(matches.header, matches.count - spared, kvs, spared=RESERVED_PREFIX)


async def _protects_reserved_keys(client: Client) -> bool:
    """Return whether the server is quorumlog. etcd deletes the coordinator's records like any other key."""
    from kvstore.client import RequestRefused

    try:
        await client.sessions_enabled()
    except RequestRefused as error:
        if error.code != "UNIMPLEMENTED":
            raise
        return False
    return True

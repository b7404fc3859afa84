"""The options of `quorumlog tx`, and the values that they accept."""

from __future__ import annotations

import argparse
import os
from contextlib import suppress
from math import ceil
from typing import Final

from quorumlog._text.durations import duration_s
from quorumlog._text.files import decoded
from quorumlog._text.words import plain
from quorumlog_cli.cluster.defaults import default_coordinator_urls
from quorumlog_cli.console.arguments import argument_type, word
from quorumlog_cli.console.exits import UsageError
from quorumlog_server.environment import plain_setting

COORDINATOR_VARIABLE: Final = "QUORUMLOG_COORDINATOR"
TOKEN_VARIABLE: Final = "QUORUMLOG_COORDINATOR_TOKEN"  # noqa: S105 - the name of the variable

_TOKEN_CHARACTERS_MAX: Final = 4096
_TOKEN_FILE_BYTES_MAX: Final = 4 * _TOKEN_CHARACTERS_MAX
"""The size of such a file in UTF-16, with line ends."""
FINAL_STATUSES: Final = ("succeeded", "rolled back", "stopped", "succeed", "failed")
_STATUSES: Final = (
    *("running", "being rolled back", "needs attention", "prepared", "submitted", "aborting"),
    *FINAL_STATUSES,
)
STATES: Final = ("running", "waiting", "queued", "halted")


def add_coordinator_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group(
        "coordinator",
        "For https URLs, --cacert FILE names the CA of the coordinators, and --cert FILE and --key FILE\n"
        "your client certificate (environment: QUORUMLOG_CACERT, QUORUMLOG_CERT, QUORUMLOG_KEY).",
    )
    group.add_argument(
        "--coordinator",
        metavar="URL,...",
        help=f"coordinators to ask, in this order (environment: {COORDINATOR_VARIABLE}; default: those of "
        "the local cluster, which follow QUORUMLOG_CLUSTER_PORT and usually begin at http://127.0.0.1:36789)",
    )
    group.add_argument(
        "--token-file",
        metavar="FILE",
        help=f"file with your token (environment: {TOKEN_VARIABLE} has the token itself)",
    )


def coordinator_urls(args: argparse.Namespace) -> str:
    """Return the addresses as given, from the option, the environment, or the default. Raises UsageError."""
    given = args.coordinator or plain_setting(os.environ, COORDINATOR_VARIABLE)
    return given or ",".join(default_coordinator_urls(os.environ))


def token(args: argparse.Namespace) -> str:
    """Return the token, or "". No message shows it. Raises UsageError."""
    path: str | None = args.token_file
    if path is None:
        text, source = os.environ.get(TOKEN_VARIABLE, ""), TOKEN_VARIABLE
    else:
        try:
            with open(path, "rb") as file:
                text, source = decoded(file.read(_TOKEN_FILE_BYTES_MAX), "replace"), path
        except OSError as error:
            raise UsageError(f"cannot read {path}: {error.strerror or error}") from None
        except ValueError:
            text, source = "", path
    text = plain(text)
    if (
        not (text.isascii() and text.isprintable())
        or len(text) > _TOKEN_CHARACTERS_MAX
        or (path and not text)
    ):
        raise UsageError(f"{source} has no valid token: it must be one line of printable ASCII")
    return text


def add_filters(
    parser: argparse.ArgumentParser, *, with_ids: bool = True, only_finished: bool = False
) -> None:
    if with_ids:
        parser.add_argument("gids", metavar="ID", nargs="*", type=transaction_id, help="ids of transactions")
    group = parser.add_argument_group(
        "filters",
        "A transaction must match all filters. TIME is a time (2026-01-31, 2026-01-31T03:00,\n"
        "2026-01-31T03:00:00Z) or an age (30m, 2h, 7d).",
    )
    unfinished = "" if only_finished else "running, being-rolled-back, needs-attention, "
    group.add_argument(
        "--status",
        metavar="STATUS",
        type=_status,
        choices=FINAL_STATUSES if only_finished else _STATUSES,
        help=f"only those with this status: {unfinished}succeeded, rolled-back, stopped, or one of DTM's",
    )
    group.add_argument(
        "--type", type=word, choices=("saga", "tcc", "xa", "msg", "workflow"), help="only those of this type"
    )
    group.add_argument("--service", metavar="NAME", type=filter_text, help="only those of this service")
    group.add_argument(
        "--function", metavar="NAME", type=filter_text, help="only the workflows of this function"
    )
    group.add_argument("--tag", metavar="TEXT", type=filter_text, help="only those with exactly this tag")
    group.add_argument(
        "--since", metavar="TIME", type=_time, help="only those that began at this time or later"
    )
    group.add_argument("--until", metavar="TIME", type=_time, help="only those that began before this time")
    if only_finished:
        parser.set_defaults(state=None, stuck=None, attention=False)
        return
    group.add_argument(
        "--state", type=word, choices=STATES, help="only the unfinished workflows in this state"
    )
    group.add_argument(
        "--stuck",
        metavar="DURATION",
        type=_span_s,
        help="only those still unfinished after this time, e.g. 5m",
    )
    group.add_argument(
        "--attention", action="store_true", help="only those that need an operator's intervention"
    )


def filter_text(text: str) -> str:
    """Refuse an empty value, as from a shell variable that is not set. It would select everything."""
    if not text or not text.isprintable():
        raise argparse.ArgumentTypeError(f"{text!r} is not a name")
    return text


def _status(text: str) -> str:
    return word(text).replace("-", " ")  # a hyphen needs no quotes in a shell


@argument_type
def _span_s(text: str) -> int:
    return ceil(duration_s(text))


def _time(text: str) -> str:
    """Return the time in Unix seconds. A time without a zone is local."""
    import time

    from quorumlog._text import times

    with suppress(ValueError):
        return str(int(time.time()) - ceil(duration_s(text)))
    try:
        return str(int(times.time(text).timestamp()))
    except (ValueError, OverflowError, OSError):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a time: give e.g. 2h (ago), 2026-01-31T03:00 or 2026-01-31T03:00:00Z"
        ) from None


def transaction_id(text: str) -> str:
    gid = plain(text)  # no id has blanks
    try:
        if gid.encode():
            return gid
    except UnicodeEncodeError:
        pass
    raise argparse.ArgumentTypeError(f"{text!r} is not a valid transaction id")


def filters(args: argparse.Namespace) -> list[tuple[str, str]]:
    """Return the query for the options of `add_filters`."""
    given = {
        "status": args.status,
        "type": args.type,
        "service": args.service,
        "function": args.function,
        "state": args.state,
        "tag": args.tag,
        "since": args.since,
        "until": args.until,
        "stuck": args.stuck and f"{args.stuck}s",
        "attention": args.attention and "true",
    }
    return [*((name, value) for name, value in given.items() if value), *(("id", gid) for gid in args.gids)]

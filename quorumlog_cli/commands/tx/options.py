"""The options of `quorumlog tx`, their value parsers, and the help text for workflow actions."""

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
"""Large enough for the longest token in UTF-16, with line endings."""
FINAL_STATUSES: Final = ("succeeded", "rolled back", "stopped", "succeed", "failed")
_STATUSES: Final = (
    *("running", "being rolled back", "needs attention", "prepared", "submitted", "aborting"),
    *FINAL_STATUSES,
)
STATES: Final = ("running", "waiting", "queued", "halted")
_VALUE_BYTES_MAX: Final = 400_000
"""The coordinator's limit for an event, a message or a result."""

_MANY_HELP: Final = """\
Name workflows by id, or select them with the filters of `tx list`. With filters, the command says what will
happen to how many, asks for confirmation, and acts on only those that have not moved on meanwhile. Without a
terminal it then needs --yes. The timeline of each workflow records who ran the command, with the reason."""

SEND_HELP: Final = f"""\
Send workflows an event (which they await with run.event) or a message (which they get from run.receive).
If a workflow is not waiting for it yet, it is kept until then.

Sending the same event again changes nothing. A message is delivered each time, unless you pass --message-id.

{_MANY_HELP}
"""

SEND_EXAMPLES: Final = """\
examples:
  quorumlog tx send order-4711 --event approved --data true --reason "approved by phone"
  quorumlog tx send --function subscription --message price --data '{"cents": 990}' --reason "new price"
"""

RERUN_HELP: Final = f"""\
Rerun unfinished workflows from a given step. Each is rewound to the start of that step: its worker undoes the
step and all later ones in reverse order, and then executes them again. Use it if a step returned a wrong
result, after you have fixed the cause.

A step without an undo keeps its effect, and may repeat it. Messages that the later steps received are
delivered again, and their timers restart. The command fails if one of these steps ran another workflow. It
lists the steps and asks for confirmation. It is not idempotent: each invocation rewinds the workflow again.

{_MANY_HELP}
"""

RERUN_EXAMPLES: Final = """\
examples:
  quorumlog tx rerun order-4711 --from 02 --reason "the quote was wrong"
  quorumlog tx rerun --function order --attention --from get_quote --reason "wrong rates" --dry-run
"""

RELEASE_HELP: Final = f"""\
Resume workflows that are on hold after a restore from a backup. A workflow may have made progress after the
backup, so first check its outcome in your own data. If an outbox has resent it, or its databases show later
progress, its steps without a barrier may run twice. A rollback could undo an order that was in fact complete.

The command lifts the hold that currently blocks a workflow. If none blocks it yet, the command permits a
later rollback. A workflow that halted with "a retry may repeat a message" sends the equal message, if that
has an id. All other workflows are unaffected.

{_MANY_HELP}
"""

RELEASE_EXAMPLES: Final = """\
examples:
  quorumlog tx release order-4711 --reason "it was never shipped"
  quorumlog tx release order-4712 order-4713 --dry-run --reason "sent again, and still open"
  quorumlog tx release --type workflow --reason "no worker ran after the backup"
"""

ACCEPT_HELP: Final = f"""\
Resume workflows that halted with "nondeterminism: other data", which means that a replay passed different
data to a step, a child or a message than the first run did. Read the reason in `tx show`, and check that the
difference is harmless. `tx retry` and `tx release` never accept such a difference.

Replays then stop checking the steps and calls recorded so far, and finished ones keep their results. New
steps and undos get the new data. A child or a message whose id has changed is started or sent a second time.

A workflow that halted with "a retry may repeat a message" goes on, and the equal message is dropped.

After a restore, this also lets a workflow run one step, or finish, even though its databases record other
steps that its journal lacks. Such a workflow must be named by id; filters skip it. All others are unaffected.

{_MANY_HELP}
"""

ACCEPT_EXAMPLES: Final = """\
examples:
  quorumlog tx accept order-4711 --reason "only the wording of the mail has changed"
  quorumlog tx accept --function order --attention --reason "new wording" --dry-run
"""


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
    urls = args.coordinator or plain_setting(os.environ, COORDINATOR_VARIABLE)
    return urls or ",".join(default_coordinator_urls(os.environ))


def token(args: argparse.Namespace) -> str:
    """Return the token, or "". Error messages never include it. Raises UsageError."""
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
        parser.set_defaults(state=None, stuck=None, attention=False, cause=None, id_prefix=None)
        return
    group.add_argument(
        "--id-prefix", metavar="TEXT", type=transaction_id, help="only those whose id begins with this"
    )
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
    group.add_argument(
        "--cause",
        metavar="TEXT",
        type=filter_text,
        help="only those with this cause from `tx list --by-cause`",
    )


def filter_text(text: str) -> str:
    """Reject an empty value, such as an unset shell variable, which would select everything."""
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
    except ValueError, OverflowError, OSError:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a time: use e.g. 2h (ago), 2026-01-31T03:00 or 2026-01-31T03:00:00Z"
        ) from None


def transaction_id(text: str) -> str:
    gid = plain(text)  # ids never contain whitespace
    try:
        if gid.encode():
            return gid
    except UnicodeEncodeError:
        pass
    raise argparse.ArgumentTypeError(f"{text!r} is not a valid transaction id")


def filters(args: argparse.Namespace) -> list[tuple[str, str]]:
    """Return the query for the options of `add_filters`."""
    values = {
        "id_prefix": args.id_prefix,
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
        "cause": args.cause,
    }
    return [*((name, value) for name, value in values.items() if value), *(("id", gid) for gid in args.gids)]


def add_send_options(parser: argparse.ArgumentParser) -> None:
    kind = parser.add_mutually_exclusive_group(required=True)
    kind.add_argument("--event", metavar="NAME", type=filter_text, help="send the event with this name")
    kind.add_argument("--message", metavar="NAME", type=filter_text, help="send a message with this name")
    add_value(parser, "--data", "the value of the event or message")
    parser.add_argument(
        "--message-id",
        metavar="TEXT",
        type=filter_text,
        help="makes sending idempotent: a workflow receives only one message with this id",
    )
    add_selection(parser)


def add_rerun_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--from",
        dest="step",
        metavar="STEP",
        type=filter_text,
        required=True,
        help="the id of the step, as `tx show` lists it, or its name if that is unique",
    )
    add_selection(parser)


def add_value(parser: argparse.ArgumentParser, option: str, what: str) -> None:
    summary = f"{what}, as JSON or @FILE (default: null)"
    parser.add_argument(option, dest="value", metavar="JSON", type=_json_text, default=None, help=summary)


def add_confirmation(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    parser.add_argument("--dry-run", action="store_true", help="only say what would happen")


def add_selection(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--reason", metavar="TEXT", required=True, help="why; recorded in the timeline")
    add_confirmation(parser)
    add_filters(parser)


def _json_text(text: str) -> str:
    """Validate JSON, and return it verbatim. Error messages never quote it."""
    import json

    try:
        if text.startswith("@"):
            with open(text[1:], "rb") as file:
                content = file.read(_VALUE_BYTES_MAX + 1)
        else:
            content = text.encode()
        if len(content) > _VALUE_BYTES_MAX:
            raise argparse.ArgumentTypeError(f"it has more than {_VALUE_BYTES_MAX} bytes")
        json.loads(value := decoded(content))
    except OSError as error:
        raise argparse.ArgumentTypeError(f"cannot read {text[1:]}: {error.strerror or error}") from None
    except (ValueError, RecursionError) as error:
        hint = """a string needs quotes that the shell keeps, as in '"text"'"""
        raise argparse.ArgumentTypeError(f"it is not JSON ({error}); {hint}") from None
    return value

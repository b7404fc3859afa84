"""The help and the options of tx send, rerun, release and accept, and what tx done has for workflows."""

from __future__ import annotations

import argparse
from typing import Final

from quorumlog._text.files import decoded
from quorumlog_cli.commands.tx.options import add_filters, filter_text

_VALUE_BYTES_MAX: Final = 400_000
"""The coordinator's limit for an event, a message or a result."""

_MANY_HELP: Final = """\
Name workflows by id, or select them with the filters of `tx list`. With filters, the command says what will
happen to how many, asks for confirmation, and acts on only those. Without a terminal it then needs --yes. The
timeline of each workflow records who ran the command, with the reason."""

SEND_HELP: Final = f"""\
Send workflows an event, for which they wait with run.event, or a message, which they get from run.receive.
A workflow that does not wait for it yet keeps it.

Sending the same event again changes nothing. A message is delivered each time, unless you give --message-id.

{_MANY_HELP}
"""

SEND_EXAMPLES: Final = """\
examples:
  quorumlog tx send order-4711 --event approved --data true --reason "approved by phone"
  quorumlog tx send --function subscription --message price --data '{"cents": 990}' --reason "new price"
"""

RERUN_HELP: Final = f"""\
Run unfinished workflows again from a step. Each goes back to the moment at which it began that step: its
worker undoes the step and all later ones in reverse order, and then executes them again. Use it if a step has
returned a wrong result, after you have repaired the cause.

A step without an undo keeps its effect, and may have it again. Messages that the later steps have received
are received again, and their timers begin anew. The command refuses if one of them has run another workflow.
It lists the steps and asks for confirmation. It is not idempotent: each run of it takes the workflow back.

{_MANY_HELP}
"""

RERUN_EXAMPLES: Final = """\
examples:
  quorumlog tx rerun order-4711 --from 02 --reason "the quote was wrong"
  quorumlog tx rerun --function order --attention --from get_quote --reason "wrong rates" --dry-run
"""

RELEASE_HELP: Final = f"""\
Let workflows go on that are held after a restore from a backup. A workflow may have got further after the
backup, so check in your own data what became of it first. If an outbox has sent it again, or its databases
show that it went on, its steps without a barrier may repeat. A rollback undoes an order that may be complete.

The command lifts the hold that stops a workflow. If none does, it allows a later rollback. It leaves all
other workflows alone.

{_MANY_HELP}
"""

RELEASE_EXAMPLES: Final = """\
examples:
  quorumlog tx release order-4711 --reason "it was never shipped"
  quorumlog tx release order-4712 order-4713 --dry-run --reason "sent again, and still open"
  quorumlog tx release --type workflow --reason "no worker ran after the backup"
"""

ACCEPT_HELP: Final = f"""\
Let workflows go on that have halted with "nondeterminism: other data": a replay has given a step, a child or
a message other data than the first run did. Read the reason in `tx show`, and check that the difference is
harmless. `tx retry` and `tx release` never accept one.

From then on, no replay compares the steps and calls that the workflow has recorded so far. Finished ones keep
their results. New steps and undos get the new data, and a child or a message with a new id is a second one.

After a restore, it also lets a workflow run one step, or end, although its databases have other steps that
its journal lacks. That needs its id: filters leave such a workflow alone, as the command does all others.

{_MANY_HELP}
"""

ACCEPT_EXAMPLES: Final = """\
examples:
  quorumlog tx accept order-4711 --reason "only the wording of the mail has changed"
  quorumlog tx accept --function order --attention --reason "new wording" --dry-run
"""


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
        help="the id of the step, as `tx show` lists it, or its name if only one step has that",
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
    """Return valid JSON as it is written. No message quotes it."""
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

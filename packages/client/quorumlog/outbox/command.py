"""The commands `quorumlog outbox ...`: run a relay, list pending messages, and retry or drop them.

They also work without the server, as `python -m quorumlog outbox ...`, so they import nothing from its
command line.
"""

from __future__ import annotations

import argparse
import asyncio
import inspect
import json
import logging
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

from ..databases import Source, load_source
from .admin import drop, retry, status
from .relay import Relay

Command: TypeAlias = Callable[[argparse.Namespace, Source], "list[str] | None"]
"""Runs a command. Returns the ids that it was given, but that belong to no pending message."""

_EXAMPLES = """\
SOURCE is MODULE:NAME, what your service passes to the library to open its database, such as shop:connect.

examples:
  PROGRAM relay shop:connect      deliver messages until interrupted
  PROGRAM list shop:connect       how many wait, and which keys are stuck, and why
  PROGRAM drop shop:connect ID    abandon a message, which unblocks the next one of its key

A relay takes its settings from the environment: QUORUMLOG_COORDINATOR, QUORUMLOG_KAFKA and QUORUMLOG_RABBITMQ
name the brokers, and QUORUMLOG_OUTBOX_HEADERS has headers for consumers: {"URL": {"NAME": "VALUE"}}.
QUORUMLOG_SIGNING_SECRET signs its HTTP calls. Starts of workflows, and messages to them or to topics, go to
the coordinator, with QUORUMLOG_COORDINATOR_TOKEN, QUORUMLOG_CACERT, QUORUMLOG_CERT and QUORUMLOG_KEY.
"""


class _BadSetting(Exception):
    """An environment variable is malformed."""


def main(arguments: Sequence[str], program: str) -> int:
    """Run a command, and return the exit status. `program` is how users call it."""
    args = build_parser(program).parse_args(arguments)
    command = f"{program} {args.command}"
    try:
        source = load_source(args.source)
    except (ImportError, AttributeError, TypeError, ValueError) as error:
        return _complain(command, f"{args.source}: {error}", 2)
    try:
        not_pending = args.run(args, source)
    except _BadSetting as error:
        return _complain(command, str(error), 2)
    except KeyboardInterrupt:
        return 130
    except Exception as error:  # of any driver
        return _complain(command, f"database error: {str(error) or type(error).__name__}", 1)
    return _complain(command, f"no pending message: {', '.join(not_pending)}", 1) if not_pending else 0


def build_parser(program: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog=program,
        description="Deliver the messages in a service's own database.",
        epilog=_EXAMPLES.replace("PROGRAM", program),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(title="commands", dest="command", metavar="COMMAND", required=True)

    def command(name: str, run: Command, text: str) -> argparse.ArgumentParser:
        added = commands.add_parser(name, help=text, description=f"{text[0].upper()}{text[1:]}.")
        added.add_argument("source", metavar="SOURCE", help="MODULE:NAME, such as shop:connect")
        added.set_defaults(run=run)
        return added

    command("relay", _relay, "deliver messages until interrupted")
    listing = command("list", _list, "show how many messages wait, and which keys are stuck, and why")
    listing.add_argument("--json", action="store_true", help="print JSON, for monitors")
    for name, decide, text in (
        ("retry", retry, "retry messages now, without waiting for their backoff"),
        ("drop", drop, "abandon messages, which unblocks the next ones of their keys"),
    ):
        deciding = command(name, partial(_decide, decide), text)
        deciding.add_argument("ids", metavar="ID", nargs="+", help="ids of pending messages")
    return parser


def _complain(command: str, text: str, exit_status: int) -> int:
    line = " ".join("".join(each if each.isprintable() else " " for each in text).split())
    sys.stderr.write(f"{command}: {line}\n")
    return exit_status


def _relay(args: argparse.Namespace, source: Source) -> None:
    try:
        relay = Relay(source)
    except ValueError as error:
        raise _BadSetting(error) from None
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s", level=logging.INFO)

    async def serve() -> None:
        stopped = asyncio.Event()
        with suppress(RuntimeError):  # on Windows, where an interrupt ends the process at once
            for number in (signal.SIGINT, signal.SIGTERM):
                asyncio.get_running_loop().add_signal_handler(number, stopped.set)
        await relay.run(stopped)

    asyncio.run(serve())


def _list(args: argparse.Namespace, source: Source) -> None:
    found = _finish(status(source))
    if args.json:
        stuck = [each._asdict() for each in found.stuck]
        sys.stdout.write(json.dumps(found._asdict() | {"stuck": stuck}) + "\n")
        return
    age = f", the oldest for {found.oldest_s:.0f} s" if found.waiting else ""
    sys.stdout.write(f"{found.waiting} messages wait{age}\n")
    for each in found.stuck:
        key = f"key {each.key}, " if each.key else ""
        sys.stdout.write(
            f"{each.id}: {each.state}, {key}{each.failures} failures, {each.behind} behind it\n"
            f"  {each.reason}\n"
        )


def _decide(decide: Callable[[Source, str], Any], args: argparse.Namespace, source: Source) -> list[str]:
    return [each for each in args.ids if not _finish(decide(source, each))]


def _finish(result: Any) -> Any:
    """Return `result`, after awaiting it if the database is asynchronous."""

    async def wait() -> Any:
        return await result

    return asyncio.run(wait()) if inspect.isawaitable(result) else result

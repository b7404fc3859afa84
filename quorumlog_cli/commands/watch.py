"""watch: prints changes as they happen, or runs a command for each."""

from __future__ import annotations

import argparse
import os
import subprocess
from contextlib import aclosing
from typing import TYPE_CHECKING, Any

from quorumlog_cli.commands.kv import bounds, define_range
from quorumlog_cli.commands.program import check_program
from quorumlog_cli.console.arguments import add_command, count
from quorumlog_cli.console.exits import Exit, complain
from quorumlog_cli.console.output import Output, event_json, print_kvs
from quorumlog_cli.console.runner import run

if TYPE_CHECKING:
    from kvstore.client import Client, WatchEvent

_HELP = """\
Print every change of KEY, or of the keys from KEY up to but excluding RANGE_END, until interrupted: PUT or
DELETE, the key, and the value. Nothing is lost or printed twice when a member fails.

With "-- PROGRAM", run PROGRAM for each change instead, one at a time and without a shell. It gets the value
on standard input, and the environment variables QUORUMLOG_WATCH_TYPE, QUORUMLOG_WATCH_KEY and
QUORUMLOG_WATCH_REVISION.
"""

_EXAMPLES = """\
examples:
  quorumlog watch greeting
  quorumlog watch users/ --prefix --prev-kv
  quorumlog watch users/ --prefix --rev 42             everything since revision 42, then live changes
  quorumlog watch users/ --prefix -o json              one line of JSON for each change
  quorumlog watch config -- systemctl reload myservice
  quorumlog watch users/ --prefix -- sh -c 'echo "$QUORUMLOG_WATCH_KEY is now $(cat)"'
"""


def add_arguments(subparsers: Any) -> None:
    parser = add_command(subparsers, "watch", run_watch, "follow the changes of keys", _HELP, _EXAMPLES)
    parser.takes_program = True
    define_range(parser)
    parser.add_argument(
        "--rev",
        type=count,
        default=0,
        metavar="REVISION",
        help="start from this revision, replaying past changes",
    )
    parser.add_argument("--prev-kv", action="store_true", help="also print the previous key and value")
    parser.add_argument("--hex", action="store_true", help="keys and values are hexadecimal")


def run_watch(args: argparse.Namespace) -> Exit:
    key, range_end = bounds(args, is_hex=args.hex)
    check_program(args.program)

    async def action(client: Client, output: Output) -> None:
        events = client.watch(key, range_end, start_revision=args.rev, prev_kv=args.prev_kv)
        async with aclosing(events):
            async for event in events:
                if args.program:
                    await _run_program(args.program, event, is_hex=args.hex)
                else:
                    _print(output, event)

    return run(args, action, is_write=False)


def _print(output: Output, event: WatchEvent) -> None:
    if output.is_json:
        output.json(event_json(event))
    else:
        output.line(event.kind)
        print_kvs(output, [event.kv] if event.prev_kv is None else [event.prev_kv, event.kv])
    output.flush()


async def _run_program(program: list[str], event: WatchEvent, *, is_hex: bool) -> None:
    """Run a program for a change. If it fails, report that and keep watching."""
    import asyncio

    key, value = event.kv.key, event.kv.value
    variables = {
        b"QUORUMLOG_WATCH_TYPE": event.kind.encode(),
        b"QUORUMLOG_WATCH_KEY": key.hex().encode() if is_hex else key,
        b"QUORUMLOG_WATCH_REVISION": b"%d" % event.revision,
    }
    try:
        process = await asyncio.create_subprocess_exec(
            *program, stdin=subprocess.PIPE, env={**os.environb, **variables}
        )
    except (OSError, ValueError) as error:  # ValueError: a variable contains a null byte
        complain("quorumlog watch", f"{program[0]} was not run for revision {event.revision}: {error}")
        return
    await process.communicate(value.hex().encode() if is_hex else value)
    if process.returncode:
        complain(
            "quorumlog watch",
            f"{program[0]} exited with status {process.returncode} for revision {event.revision}",
        )

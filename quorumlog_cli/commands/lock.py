"""lock and elect: hold a distributed lock or leadership until interrupted or while a program runs."""

from __future__ import annotations

import argparse
import os
import sys
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final

from quorumlog_cli.commands.program import Interrupts, check_program
from quorumlog_cli.console.arguments import CommandParser, add_command, wait_s, whole_seconds
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import run

if TYPE_CHECKING:
    from asyncio import TimerHandle

    from kvstore.client import Client

NOTICE_S: Final = 1.0
"""The delay before a notice on the terminal explains why the command is waiting."""

_LOCK_HELP = """\
Wait until nobody else has the lock NAME, take it, print its key and its fencing token, and hold it until
interrupted. `etcdctl lock` uses the same locks.

With "-- PROGRAM", run PROGRAM without a shell instead, and release the lock when it ends. The token is passed
in the QUORUMLOG_LOCK_TOKEN environment variable. If this command is interrupted or loses the lock, or a
signal kills PROGRAM, it first terminates PROGRAM and its descendants. If PROGRAM fails, the exit status is 6.

--wait limits the wait for the lock, and --timeout only each request. If others keep the lock, the exit status
is 5. If the cluster is unavailable, it is 3 or 4. PROGRAM is not run in either case.

Each holder gets a larger token than all previous holders. Send it with every write to other systems, and have
them reject smaller ones: a holder may be paused, and resume after someone else has taken the lock.
"""

_LOCK_EXAMPLES = """\
examples:
  quorumlog lock backup -- ./backup.sh           never two at a time
  quorumlog lock backup --wait 0 -- ./backup.sh  skip it if it is still running
  quorumlog lock backup --ttl 60                 if this holder dies, others wait for up to a minute
"""

_ELECT_HELP = """\
Campaign in the leader election NAME, and wait until elected. Then print the key, VALUE and the fencing token,
and lead until interrupted. VALUE tells others who leads, such as an address. `etcdctl elect` takes part in
the same elections.

With "-- PROGRAM", run PROGRAM without a shell instead, and resign when it ends. The token is passed in the
QUORUMLOG_ELECT_TOKEN environment variable. If this command is interrupted or loses leadership, it first stops
PROGRAM and all its descendants. If PROGRAM fails, the exit status is 6.

Each leader gets a larger token than all previous leaders. See `quorumlog lock --help` for how to use it.
"""

_ELECT_EXAMPLES = """\
examples:
  quorumlog elect scheduler 10.0.0.7:80 -- ./scheduler     runs on one machine at a time
  quorumlog elect scheduler --listen                       who leads, now and after each change
"""


def add_arguments(subparsers: Any) -> None:

    def command(name: str, run: Any, text: str, description: str, examples: str) -> CommandParser:
        parser = add_command(subparsers, name, run, text, description, examples)
        parser.takes_program = True
        parser.add_argument("name", metavar="NAME", help="the name that all contenders use")
        parser.add_argument(
            "--ttl",
            type=whole_seconds,
            default=10,
            metavar="SECONDS",
            help="TTL of the lease: how long others wait if this holder dies (default: 10)",
        )
        parser.add_argument(
            "--wait",
            type=wait_s,
            metavar="TIME",
            help="exit with status 5 if others are still ahead after this time; 0 does not wait (default: "
            "wait forever)",
        )
        return parser

    command(
        "lock",
        run_lock,
        "acquire a distributed lock, optionally to run a program",
        _LOCK_HELP,
        _LOCK_EXAMPLES,
    )
    elect = command(
        "elect",
        run_elect,
        "campaign in a leader election, optionally to run a program",
        _ELECT_HELP,
        _ELECT_EXAMPLES,
    )
    elect.add_argument("value", metavar="VALUE", nargs="?", help="what others see while this candidate leads")
    elect.add_argument(
        "-l", "--listen", action="store_true", help="only show who leads, now and after each change"
    )


def run_lock(args: argparse.Namespace) -> Exit:
    return _hold(args, None)


def run_elect(args: argparse.Namespace) -> Exit:
    if not args.listen:
        return _hold(args, os.fsencode(args.value or ""))
    if args.value is not None or args.program:
        raise UsageError("--listen takes neither VALUE nor a program: it does not campaign")
    if args.wait is not None:
        raise UsageError("--listen and --wait are mutually exclusive")

    async def action(client: Client, output: Output) -> None:
        async with aclosing(client.watch_leader(os.fsencode(args.name))) as leaders:
            async for leader in leaders:
                _print(output, leader.key, leader.value, leader.create_revision)

    return run(args, action, is_write=False)


def _hold(args: argparse.Namespace, value: bytes | None) -> Exit:
    """Acquire and hold a lock or, if `value` is given, the leadership of an election."""
    check_program(args.program)
    if not args.ttl:
        raise UsageError("--ttl must be at least 1")

    async def action(client: Client, output: Output) -> Exit:
        from kvstore.client import LockTimeout

        try:
            return await hold(client, output)
        except LockTimeout as error:
            complain(f"quorumlog {args.command}", str(error))
            return Exit.NEGATIVE

    async def hold(client: Client, output: Output) -> Exit:
        lock = client.elect(os.fsencode(args.name), value or b"", ttl_s=args.ttl, timeout_s=args.wait)
        notice = _notify_later(
            f"quorumlog {args.command}", "waiting: others are ahead, or the cluster is not responding"
        )
        with Interrupts() as interrupts:
            async with lock as held:
                notice.cancel()
                if args.program:
                    return await interrupts.run_program(args.program, args.command, held, args.ttl)
                terminated = interrupts.termination_event()
                _print(output, held.key, value, held.token)
                await terminated.wait()
        return Exit.OK

    return run(args, action, is_write=False)


def _notify_later(command: str, text: str) -> TimerHandle:
    """Print `text` on a terminal after NOTICE_S, unless the returned timer is cancelled."""
    import asyncio

    def notify() -> None:
        if sys.stderr is not None and sys.stderr.isatty():
            complain(command, text)

    return asyncio.get_running_loop().call_later(NOTICE_S, notify)


def _print(output: Output, key: bytes, value: bytes | None, token: int) -> None:
    """Print the holder's key, value and token. A lock has no value."""
    if output.is_json:
        held = {"key": key} if value is None else {"key": key, "value": value}
        # For compatibility, `-o json` prints text here, not base64.
        lossy = {name: data.decode(errors="replace") for name, data in held.items()}
        output.json({**(lossy if output.format == "json" else held), "token": token})
    else:
        output.line(output.text(key))
        if value is not None:
            output.line(output.text(value))
        output.line(f"token {token}")
    output.flush()

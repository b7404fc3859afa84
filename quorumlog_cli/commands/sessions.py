"""sessions: whether the cluster offers exactly-once writes."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from quorumlog_cli.console.arguments import add_command
from quorumlog_cli.console.exits import Exit
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import run

if TYPE_CHECKING:
    from kvstore.client import Client

_HELP = """\
With sessions, the commands and the Python client retry a put, del or txn until their timeout, and it takes
effect exactly once. Sessions switch on by themselves, as soon as all members support them.
"""

_EXAMPLES = """\
examples:
  quorumlog sessions status
"""


def add_arguments(subparsers: Any) -> None:
    """Register sessions with its commands."""
    sessions = subparsers.add_parser(
        "sessions", help="show whether writes are exactly-once", description=_HELP, epilog=_EXAMPLES
    )
    commands = sessions.add_subparsers(
        title="commands", dest="sessions_command", metavar="COMMAND", required=True
    )
    add_command(commands, "sessions status", run_status, "show whether sessions are enabled")


def run_status(args: argparse.Namespace) -> Exit:
    async def action(client: Client, output: Output) -> Exit:
        is_enabled = await client.sessions_enabled()
        if output.is_json:
            output.json({"enabled": is_enabled})
        else:
            output.line("sessions are enabled" if is_enabled else "sessions are not enabled")
        return Exit.OK

    return run(args, action, is_write=False)

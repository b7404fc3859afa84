"""sessions: whether the cluster offers exactly-once writes."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from quorumlog_cli.console.arguments import add_command, add_group
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import with_client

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
    commands = add_group(subparsers, "sessions", "show whether writes are exactly-once", _HELP, _EXAMPLES)
    add_command(commands, "sessions status", run_status, "show whether sessions are enabled")


@with_client(is_write=False)
async def run_status(args: argparse.Namespace, client: Client, output: Output) -> None:
    is_enabled = await client.sessions_enabled()
    output.result(
        "sessions are enabled" if is_enabled else "sessions are not enabled", json={"enabled": is_enabled}
    )

"""What user, role and auth share."""

from __future__ import annotations

import argparse
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from quorumlog_cli.console.exits import Exit
from quorumlog_cli.console.output import Output, header_json
from quorumlog_cli.console.runner import run

if TYPE_CHECKING:
    from kvstore.client import Client, Header
    from kvstore.client.auth import Auth, Names


def name(text: str) -> str:
    """Parse the name of a user or a role. The errors do not quote it, since it may contain a password."""
    if not text:
        raise argparse.ArgumentTypeError("must not be empty")
    try:
        text.encode()
    except UnicodeEncodeError:
        raise argparse.ArgumentTypeError("is not UTF-8 text") from None
    return text


def run_change(args: argparse.Namespace, change: Callable[[Auth], Awaitable[Header]], done: str) -> Exit:
    """Make a change, and print `done`."""

    async def action(client: Client, output: Output) -> None:
        output.result(done, json={"header": header_json(await change(client.auth))})

    return run(args, action, is_write=True)


def print_names(output: Output, result: Names, kind: str) -> None:
    """Print a list of the `kind` "user" or "role"."""
    if output.is_json:
        names = {f"{kind}s": result.names} if result.names else {}
        output.json({"header": header_json(result.header), **names})
    elif output.is_table:
        output.table((kind.upper(),), [(each,) for each in result.names])
    else:
        output.text_lines(result.names)

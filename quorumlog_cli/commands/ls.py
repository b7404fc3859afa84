"""ls: lists one level of the keys below a prefix."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from kvstore.key_ranges import prefix_range
from quorumlog_cli.commands.key_scan import KeyScan, add_scan_options
from quorumlog_cli.console.arguments import add_command, to_bytes
from quorumlog_cli.console.exits import Exit, UsageError
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import run

if TYPE_CHECKING:
    from kvstore.client import Client

_HELP = """\
List the keys that begin with PREFIX, each up to the next "/". Keys that match up to that point share one
line, which ends with "/", like a directory. The running time depends on the number of lines, not of keys.

As JSON, each line is {"key":...} or {"prefix":...}.
"""

_EXAMPLES = """\
examples:
  quorumlog ls                             the top level
  quorumlog ls users/
  quorumlog ls cache: --separator :
"""


def add_arguments(subparsers: Any) -> None:
    parser = add_command(subparsers, "ls", run_ls, "list one level of keys", _HELP, _EXAMPLES)
    parser.add_argument("prefix", metavar="PREFIX", nargs="?", default="", help="the key prefix to list")
    parser.add_argument("--separator", metavar="TEXT", help="the level separator (default: /)")
    add_scan_options(parser)
    parser.add_argument("--hex", action="store_true", help="keys and the separator are hexadecimal")


def run_ls(args: argparse.Namespace) -> Exit:
    prefix = to_bytes(args.prefix, is_hex=args.hex)
    separator = b"/" if args.separator is None else to_bytes(args.separator, is_hex=args.hex)
    if not separator:
        raise UsageError("--separator must not be empty")

    async def action(client: Client, output: Output) -> None:
        scan = KeyScan(
            client,
            *prefix_range(prefix),
            revision=args.rev,
            keys_only=True,
            include_reserved=args.include_reserved,
        )
        async for kv in scan:
            name, delimiter, _ = kv.key[len(prefix) :].partition(separator)
            entry = prefix + name + delimiter
            if delimiter:
                scan.skip(entry)
            output.result(output.text(entry), json={"prefix" if delimiter else "key": entry})

    return run(args, action, is_write=False)

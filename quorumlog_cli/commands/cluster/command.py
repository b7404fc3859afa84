"""cluster: a cluster on this machine. quorumlog_cli.cluster implements it."""

from __future__ import annotations

import argparse
from typing import Any

from quorumlog_cli.console.login import add_login_options, login_arguments


def add_arguments(subparsers: Any) -> None:
    from quorumlog_cli.commands.cluster.subcommands import COMMANDS

    parser = subparsers.add_parser(
        "cluster", help="start, stop and break a cluster on this machine", add_help=False
    )
    parser.add_argument("-h", "--help", action="store_true")
    add_login_options(parser, default=argparse.SUPPRESS)
    # `ctl` and `logs` pass on any options, so argparse must not look for them after a command. The
    # choices are for shell completion: argparse does not check them here.
    parser.add_argument("arguments", nargs=argparse.REMAINDER, choices=list(COMMANDS))
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    from quorumlog_cli.commands.cluster.subcommands import main

    name, *rest = ["help"] if args.help or not args.arguments else args.arguments
    if name == "status" and not rest and getattr(args, "output", None):  # `quorumlog -o json cluster status`
        rest = ["-o", args.output]
    return main([name, *login_arguments(args), *rest], "quorumlog cluster")

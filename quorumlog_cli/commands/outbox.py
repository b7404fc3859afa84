"""outbox: delivers messages from a service's own database. The library for services has the commands."""

from __future__ import annotations

import argparse
from typing import Any


def add_arguments(subparsers: Any) -> None:
    parser = subparsers.add_parser(
        "outbox", help="relay messages from a service's transactional outbox", add_help=False
    )
    parser.add_argument("-h", "--help", action="store_true")
    # The choices are for shell completion: argparse does not check them here.
    commands = ["relay", "consume", "show", "list", "retry", "drop"]
    parser.add_argument("arguments", nargs=argparse.REMAINDER, choices=commands)
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    from quorumlog.outbox.command import main

    return main(["--help"] if args.help else args.arguments, "quorumlog outbox")

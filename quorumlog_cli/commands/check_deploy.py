"""check-deploy: replays open workflows with a service's new code. The library has the command."""

from __future__ import annotations

import argparse
from typing import Any


def add_arguments(subparsers: Any) -> None:
    parser = subparsers.add_parser(
        "check-deploy",
        help="list the open workflows that a service's new code would halt",
        add_help=False,
        prefix_chars="+",  # so that it also passes on the options in front of the first argument
    )
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    from quorumlog.deploy_check.command import main

    return main(args.arguments, "quorumlog check-deploy")

"""The option --repair of writes, and what a command says when a delete has spared reserved keys."""

from __future__ import annotations

import argparse

from quorumlog_cli.console.exits import complain


def add_repair_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--repair",
        action="store_true",
        help="allow changes to the coordinator's records, the keys that begin with quorumlog/tx/. The member "
        "logs this. Read `quorumlog manual stuck-transactions` first",
    )


def print_spared(args: argparse.Namespace, prefix: bytes) -> None:
    if prefix:
        complain(
            f"quorumlog {args.command}",
            f"note: spared the coordinator's records, the keys that begin with {prefix.decode()}",
        )

"""The options --repair and --include-reserved, and what a command says when it has spared reserved keys."""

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


def add_include_reserved_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--include-reserved",
        action="store_true",
        help="include the coordinator's records, the keys that begin with quorumlog/tx/",
    )


def print_spared(args: argparse.Namespace, prefix: bytes) -> None:
    if prefix:
        complain(
            f"quorumlog {args.command}",
            f"note: spared the coordinator's records, the keys that begin with {prefix.decode()}",
        )

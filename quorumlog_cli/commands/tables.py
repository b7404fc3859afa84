"""tables: prints the DDL of the tables in a service's database. The library for services has the command."""

from __future__ import annotations

import argparse
from typing import Any, Final

WORDS: Final = (
    *("postgresql", "mysql", "mariadb", "sqlite"),
    *("dtm_barrier", "quorumlog_outbox", "quorumlog_reservations"),
)
"""What shells complete. Importing them from the library would slow down `quorumlog --help`."""


def add_arguments(subparsers: Any) -> None:
    parser = subparsers.add_parser(
        "tables", help="print the DDL of the library's tables, for a service's migrations", add_help=False
    )
    parser.add_argument("-h", "--help", action="store_true")
    parser.add_argument("arguments", nargs=argparse.REMAINDER, choices=WORDS)  # argparse does not check them
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    from quorumlog.tables.command import main

    return main(["--help"] if args.help else args.arguments, "quorumlog tables")

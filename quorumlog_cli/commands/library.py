"""outbox, tables and check-deploy: these forward their arguments to the client library."""

import argparse
from typing import Any, Final

_OUTBOX_COMMANDS: Final = ("relay", "consume", "show", "list", "retry", "drop")
WORDS: Final = (
    *("postgresql", "mysql", "mariadb", "sqlite"),
    *("dtm_barrier", "quorumlog_outbox", "quorumlog_reservations"),
)
"""The shell completions for `tables`. Importing them from the library would slow down `quorumlog --help`."""


def add_arguments(subparsers: Any) -> None:
    for name, summary, words, run in (
        ("outbox", "relay messages from a service's transactional outbox", _OUTBOX_COMMANDS, run_outbox),
        ("tables", "print the DDL of the library's tables, for a service's migrations", WORDS, run_tables),
    ):
        parser = subparsers.add_parser(name, help=summary, add_help=False)
        parser.add_argument("-h", "--help", action="store_true")
        # The choices are for shell completion: argparse does not check them here.
        parser.add_argument("arguments", nargs=argparse.REMAINDER, choices=words)
        parser.set_defaults(run=run)
    parser = subparsers.add_parser(
        "check-deploy",
        help="list the open workflows that a service's new code would halt",
        add_help=False,
        prefix_chars="+",  # also forward options that precede the first argument
    )
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    parser.set_defaults(run=run_check_deploy)


def run_outbox(args: argparse.Namespace) -> int:
    from quorumlog.outbox.command import main

    return main(["--help"] if args.help else args.arguments, "quorumlog outbox")


def run_tables(args: argparse.Namespace) -> int:
    from quorumlog.tables.command import main

    return main(["--help"] if args.help else args.arguments, "quorumlog tables")


def run_check_deploy(args: argparse.Namespace) -> int:
    from quorumlog.deploy_check.command import main

    return main(args.arguments, "quorumlog check-deploy")

"""The `quorumlog tables` command, which prints the DDL for the library's tables.

It also works without the server, as `python -m quorumlog tables`, so it does not import the server's CLI.
"""

import argparse
import sys
from collections.abc import Sequence

from .definitions import DIALECTS, TABLES, ddl

_DESCRIPTION = """\
Print the SQL that creates the tables which the library keeps in a service's database, for the service's
migrations. The statements leave existing tables as they are. No database connection is made.
"""

_EXAMPLES = """\
examples:
  PROGRAM postgresql > 0007_quorumlog.sql
  PROGRAM mysql dtm_barrier quorumlog_outbox
"""


def main(arguments: Sequence[str], program: str) -> int:
    """Run the command, and return the exit status. `program` is the name shown to users."""
    args = build_parser(program).parse_args(arguments)
    try:
        if args.dialect is None:
            raise ValueError(f"specify a database: {', '.join(DIALECTS)}")
        statements = ddl(args.dialect, *args.names)
    except ValueError as error:
        sys.stderr.write(f"{program}: {error} (try '{program} --help')\n")
        return 2
    sys.stdout.write("\n".join(f"{statement};\n" for statement in statements))
    return 0


def build_parser(program: str) -> argparse.ArgumentParser:
    purposes = "".join(f"  {table.name:24}for {table.purpose}\n" for table in TABLES.values())
    parser = argparse.ArgumentParser(
        prog=program,
        description=_DESCRIPTION,
        epilog=f"tables:\n{purposes}\n{_EXAMPLES.replace('PROGRAM', program)}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("dialect", metavar="DATABASE", nargs="?", help=", ".join(DIALECTS))
    parser.add_argument("names", metavar="TABLE", nargs="*", help="the tables to print (default: all)")
    return parser

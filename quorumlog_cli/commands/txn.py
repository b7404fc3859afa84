"""txn: compares keys and changes them, in one atomic step."""

from __future__ import annotations

import argparse
from functools import partial
from typing import TYPE_CHECKING, Any

from quorumlog_cli.commands.txn_text import parse_blocks, parse_text
from quorumlog_cli.console import output as out
from quorumlog_cli.console.ack_options import add_ack_options, await_write, print_ack, requested_acks
from quorumlog_cli.console.arguments import add_command, add_repair_option, print_spared, read_input
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import run

if TYPE_CHECKING:
    from kvstore.client import Client

_HELP = """\
Compare keys, then execute one of two lists of operations, all in one atomic step: the first list if every
comparison holds, the second if not. Print SUCCESS or FAILURE, and the output of each operation after an empty
line.

Specify the transaction with options, each of which may be repeated:

  --compare 'mod(k) = 0' --then 'put k v' --else 'get k'

Or as text on standard input or in --file. As in etcdctl, it has three blocks, each followed by an empty line:

  mod("k") = "0"

  put k "some value"
  get --prefix k

  get k

A comparison is TARGET(KEY) OPERATOR OPERAND. TARGET: version (ver), create (c), mod (m), value (val),
lease (hexadecimal). OPERATOR: `=`, `!=`, `<` or `>`. A missing key has version, create, mod and lease 0.

An operation is put, get or del with that command's key, value, TTL, range and revision options.
Double quotes keep spaces and allow the escapes `\\" \\\\ \\n \\r \\t \\xHH`; single quotes keep everything.
JSON without spaces, such as `{"a":"b"}`, is taken as written. Any other quote inside a word is refused.
"""

_EXAMPLES = """\
examples:
  create only if absent:
    quorumlog txn --compare 'version(lock) = 0' --then 'put lock me' --else 'get lock' --fail-if-false
  the same, for a key that expires:
    quorumlog txn --compare 'version(seen/7) = 0' --then 'put seen/7 yes --ttl 10m'
  compare and swap:
    quorumlog txn --compare 'value(k) = "old"' --then 'put k "new"'
  from a file:
    quorumlog txn --file move.txn -o json
"""


def add_arguments(subparsers: Any) -> None:
    parser = add_command(
        subparsers,
        "txn",
        run_txn,
        "compare and change keys atomically (an etcd transaction)",
        _HELP,
        _EXAMPLES,
    )
    parser.add_argument(
        "--compare", metavar="COMPARISON", action="append", default=[], help="a comparison that must hold"
    )
    parser.add_argument(
        "--then",
        metavar="OPERATION",
        action="append",
        default=[],
        help="an operation to execute if all comparisons hold",
    )
    parser.add_argument(
        "--else",
        metavar="OPERATION",
        action="append",
        default=[],
        dest="otherwise",
        help="an operation to execute if a comparison does not hold",
    )
    parser.add_argument("--file", metavar="FILE", help="read the text form from FILE (-: standard input)")
    parser.add_argument(
        "--fail-if-false",
        action="store_true",
        help=f"exit with {int(Exit.NEGATIVE)} if a comparison does not hold, or with "
        f"{int(Exit.NEGATIVE_UNMET)} if the ack policy is not met either",
    )
    parser.add_argument(
        "--hex", action="store_true", help="keys and values are hexadecimal, in the text and in the output"
    )
    add_repair_option(parser)
    add_ack_options(parser)


def run_txn(args: argparse.Namespace) -> Exit:
    if args.compare or args.then or args.otherwise:
        if args.file is not None:
            raise UsageError("specify the transaction with options or with --file, not both")
        txn = parse_blocks(args.compare, args.then, args.otherwise, is_hex=args.hex)
    else:
        txn = parse_text(read_input(args.file), is_hex=args.hex)
        if txn.compare and txn.failure and not txn.success:
            complain(
                "quorumlog txn",
                "note: two empty lines in a row mean that no operation runs if the comparisons hold",
            )
    if not (txn.compare or txn.success or txn.failure):
        raise UsageError("the transaction is empty")

    ack = requested_acks(args)
    if ack is not None and not txn.is_write:
        raise UsageError("the transaction writes nothing, so there is nothing to acknowledge")

    async def action(client: Client, output: Output) -> Exit:
        from kvstore.client import AppliedWithFault, NothingWritten

        try:
            write = client.txn(txn, ack=ack, repair=args.repair)
            result = await await_write(output, write, partial(out.print_txn, output, txn))
        except (AppliedWithFault, NothingWritten) as error:
            if error.succeeded or not args.fail_if_false:
                raise
            complain("quorumlog txn", str(error))
            return Exit.NEGATIVE_UNMET
        print_spared(args, result.spared)
        if output.is_json:
            output.json(out.txn_json(result))
        else:
            out.print_txn(output, txn, result)
            print_ack(args, output, result.ack)
        return Exit.NEGATIVE if args.fail_if_false and not result.succeeded else Exit.OK

    return run(args, action, is_write=txn.is_write)

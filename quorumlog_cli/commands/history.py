"""history: lists the versions and deletes of a key or a range."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any, Final

from quorumlog_cli.commands.kv import bounds, define_range
from quorumlog_cli.console.arguments import add_command, add_include_reserved_option
from quorumlog_cli.console.exits import Exit, complain
from quorumlog_cli.console.output import Output, kv_json, print_kvs
from quorumlog_cli.console.runner import run

if TYPE_CHECKING:
    from kvstore.client import Client, HistoryEvent

_HELP = """\
List the versions and deletes of KEY, or of the keys from KEY up to but excluding RANGE_END, oldest first.
Each has the revision that `quorumlog undo` and `quorumlog get --rev` take.

If older changes are compacted, a note on standard error says up to which revision. Of those, only the
versions that were current at that revision are listed. If any other change may be missing, the command
fails.
"""

_EXAMPLES = """\
examples:
  quorumlog history greeting
  quorumlog history users/ --prefix
  quorumlog history greeting -o simple       whole values: "REVISION PUT", the key and the value, a line each
  quorumlog history greeting -o json         one line of JSON for each change
"""

_COLUMNS: Final = ("REVISION", "CHANGE", "KEY", "VALUE")
_ROWS_MAX: Final = 10_000
"""A longer history is printed as several tables, since a table must be in memory to be aligned."""


def add_arguments(subparsers: Any) -> None:
    parser = add_command(subparsers, "history", run_history, "list the versions of keys", _HELP, _EXAMPLES)
    define_range(parser)
    add_include_reserved_option(parser)
    parser.add_argument("--hex", action="store_true", help="keys and values are hexadecimal")


def run_history(args: argparse.Namespace) -> Exit:
    key, range_end = bounds(args, is_hex=args.hex)

    async def action(client: Client, output: Output) -> None:
        rows: list[tuple[str, ...]] = []
        is_empty = True
        events = client.history(key, range_end, include_reserved=args.include_reserved)
        try:
            async for event in events:
                is_empty = False
                if event.kind == "COMPACTED" or len(rows) == _ROWS_MAX:
                    _print_rows(output, rows)
                if event.kind == "COMPACTED":
                    _note_compacted(output, event)
                if output.is_json:
                    output.json({"type": event.kind, "kv": kv_json(event.kv)})
                elif event.kind == "COMPACTED":
                    continue
                elif output.is_table:
                    cells = output.cell(event.kv.key), output.cell(event.kv.value)
                    rows.append((str(event.revision), event.kind, *cells))
                else:
                    output.line(f"{event.revision} {event.kind}")
                    print_kvs(output, [event.kv])
        finally:  # print partial results even after an error
            await events.aclose()
            _print_rows(output, rows)
        if is_empty:
            hint = "" if range_end else "; --prefix selects all keys that begin with KEY"
            complain("quorumlog history", f"no changes were found{hint}")

    return run(args, action, is_write=False, default_output="table")


def _print_rows(output: Output, rows: list[tuple[str, ...]]) -> None:
    """Print the rows, and remove them from the list."""
    if rows:
        output.table(_COLUMNS, rows)
        rows.clear()


def _note_compacted(output: Output, event: HistoryEvent) -> None:
    output.flush()
    status = f"cannot be listed ({event.reason})" if event.reason else "are compacted"
    complain("quorumlog history", f"note: changes up to revision {event.revision} {status}")

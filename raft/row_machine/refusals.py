"""The older failures of a RowMachine, for readers of the log. The record of outcomes lists only the latest.

A row has the failures that were trimmed from that record at once, and its key is the end of their range.
"""

import json
from collections.abc import Sequence
from typing import Final

from raft.core.types import LogIndex
from raft.replicas.outcomes import FAILURES_PER_TRIM
from raft.row_machine.table import Table

RANGES_MAX: Final = 1_000_000 // FAILURES_PER_TRIM + 1
"""Enough for the last million failures."""


def archive(table: Table, after: LogIndex, through: LogIndex, failures: Sequence[LogIndex]) -> None:
    """Record which commands have failed in a range of the log."""
    text = json.dumps([after, *(index for index in failures if index <= through)])
    table.put(_key(through), text.encode())
    if table.count > RANGES_MAX:
        table.put(next(table.keys()), None)


def has_failed(table: Table, index: LogIndex) -> bool | None:
    """Whether the command at `index` has failed. None if it is not in the archive."""
    if (key := table.key_from(_key(index))) and (text := table.get(key)):
        after, *failures = json.loads(text)
        return index in failures if after < index else None
    return None


def _key(index: LogIndex) -> str:
    return f"{index:016x}"

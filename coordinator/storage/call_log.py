"""The calls of a long transaction, as a log of their changes.

A short transaction has all its calls in `state`, which each write replaces. With a thousand steps, that cost
would be quadratic. So each write of a long transaction appends an entry with only the calls that have
changed. When the log holds twice as many calls as the transaction, it is compacted: the next entry has all
calls, and replaces the earlier ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple, TypeAlias

from coordinator.storage.encoding import calls_fields
from coordinator.transaction import CallKey, Transaction

SPARE: Final = 100
"""Extra calls that a log may hold before it is compacted, so that short logs are not compacted all the
time."""

Calls: TypeAlias = Mapping[str, Any]
"""The stored form of calls by name; None for a call that was withdrawn."""


class CallLog(NamedTuple):
    last: int = 0
    """The number of the latest entry."""
    length: int = 0
    """The number of calls in all entries."""
    calls: Calls = MappingProxyType({})
    """The result of replaying all entries, perhaps without settled calls (`Transaction.settle`)."""

    def add(self, calls: Calls, transaction: Transaction) -> tuple[CallLog, Calls, bool]:
        """Return the log after the next entry, that entry, and whether it replaces all earlier ones. `calls`
        are the unsettled calls of the transaction."""
        entry = {name: call for name, call in calls.items() if self.calls.get(name) != call}
        for name in self.calls.keys() - calls.keys():
            if CallKey(*name.rsplit("/", 1)) not in transaction.calls:
                entry[name] = None
        length = self.length + len(entry)
        replaces = length > 2 * len(transaction.calls) + SPARE
        if replaces:
            entry, length = calls_fields(transaction.calls.items()), len(transaction.calls)
        return CallLog(self.last + 1, length, calls), entry, replaces


def replay(last: int, entries: Iterable[Calls]) -> CallLog:
    """Return the log with these entries."""
    calls: dict[str, Any] = {}
    length = 0
    for entry in entries:
        calls |= entry
        length += len(entry)
    return CallLog(last, length, {name: call for name, call in calls.items() if call is not None})

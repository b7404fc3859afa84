"""The roll: which nodes execute transactions.

Each node executes the transactions that it has accepted. For that it must be on the roll, which is the value
of one key. Every write of an executor depends on the revision of this key. So whoever was struck off can
write nothing more.

    joins        with a number of its own, as soon as there is work
    is at work   shows a sign of life twice a second while anybody has work
    is silent    for a second: another executor strikes it off
    is gone      its transactions pass to those who are left. Each of them knows its share without a word

A node that only stood still finds itself struck off, and joins again with a new number. The executor that has
been there for longest is the *keeper*: it also keeps the clock, and removes old transactions.

Earlier versions know a single executor. It takes the key for itself, and then nobody is on the roll.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final
from zlib import crc32

from coordinator.storage import encoding
from coordinator.storage.kv import Change, Item

HEARTBEAT_TIMEOUT_S: Final = 1.0
"""After this long without a sign of life, an executor is struck off."""
HEARTBEATS_MISSED: Final = 2
"""An executor strikes off another one only if the store has accepted this many of its own signs in that time.
During an outage, everybody is silent."""


@dataclass(frozen=True, slots=True)
class ExecutorRegistry:
    """Who executes transactions."""

    revision: int = 0
    """The revision of the key; 0 if there is none."""
    epoch: int = 0
    """Larger after each change. Participants can recognize by it which of two calls is the later one."""
    node: str = ""
    """The name of the keeper, or of the only executor of an earlier version."""
    executors: Mapping[int, str] = field(default_factory=dict)
    """The names of the executors by their numbers, the keeper first. Empty with an earlier version."""
    supports_xa: bool = False

    @classmethod
    def read(cls, item: Item | Change) -> ExecutorRegistry:
        if item.value is None:
            return cls(item.revision)
        fields = encoding.decode(item.value)
        executors = {number: name for number, name in fields.get("executors", ())}
        return cls(item.revision, fields["epoch"], fields["node"], executors, fields.get("xa", False))

    @property
    def is_open(self) -> bool:
        """Whether any node may join: there is no executor of an earlier version."""
        return bool(self.executors) or not self.node

    @property
    def primary(self) -> int:
        """The number of the keeper; 0 if there is none."""
        return next(iter(self.executors), 0)

    def owner(self, gid: str, owner: int) -> int:
        """Return who executes a transaction that has this owner: if it is gone, one of those who are left; if
        there was none yet, the keeper. 0 if nobody may."""
        if owner in self.executors:
            return owner
        if not (owner and self.executors):
            return self.primary
        numbers = [*self.executors]
        return numbers[crc32(gid.encode(errors="surrogatepass")) % len(numbers)]

    def next_epoch(self, unix_ms: int) -> int:
        """Return the epoch after the next change. It is larger than all before, even after a restore."""
        return max(self.epoch + 1, unix_ms)

    def value(self, epoch: int, executors: Mapping[int, str]) -> bytes:
        """Return the value of the key after a change. Executors of earlier versions read the first four
        fields."""
        fields: dict[str, Any] = {"node": next(iter(executors.values()), ""), "epoch": epoch}
        return encoding.encode({**fields, "ahead": True, "xa": True, "executors": [*executors.items()]})

"""Deadlines of pending proposals and reads, kept in time slots like a timer wheel.

    submit -> add -> the owner calls pop_due on each tick -> the caller gets an error

Proposals, Reads, AckWaits and LeaderAcks each own an instance, and enforce deadlines in `expire` (`tick` in
AckWaits).

An event loop timer for each proposal would cost more than the proposal, and nearly all of them would be
cancelled. Here a deadline costs one append to a list, and nothing to cancel: the owner checks whether the
item is still pending. A finished item stays in its slot until that slot is due: 30,000 proposals a second
with a timeout of 7 s are 8 MB of integers.
"""

from collections.abc import Callable


class Deadlines[T]:
    """Items bucketed by due time, in seconds on the caller's clock. An item expires up to one slot late,
    never early.
    """

    __slots__ = ("_added", "_next_slot", "_slot_s", "_slots", "add")

    def __init__(self, slot_s: float, now_s: float) -> None:
        self._slot_s = slot_s
        self._slots: dict[int, list[T]] = {}
        self._next_slot = int(now_s / slot_s)
        self._added: list[tuple[float, T]] = []
        self.add: Callable[[tuple[float, T]], None] = self._added.append
        """Add a pair (due_s, item)."""

    def pop_due(self, now_s: float) -> list[T]:
        """Remove and return the items that are due."""
        self._sort_added()
        due: list[T] = []
        last_slot = int(now_s / self._slot_s)
        if last_slot - self._next_slot > len(self._slots):
            # The loop was blocked, or the machine slept: there are fewer items than slots.
            passed = sorted(slot for slot in self._slots if slot <= last_slot)
        else:
            passed = [s for s in range(self._next_slot, last_slot + 1) if s in self._slots]
        for slot in passed:
            due.extend(self._slots.pop(slot))
        self._next_slot = max(self._next_slot, last_slot + 1)
        return due

    def _sort_added(self) -> None:
        for due_s, item in self._added:
            slot = max(int(due_s / self._slot_s) + 1, self._next_slot)
            items = self._slots.get(slot)
            if items is None:
                self._slots[slot] = [item]
            else:
                items.append(item)
        self._added.clear()

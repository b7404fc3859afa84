"""Replays a workflow that began without a journal.

Its converted entries (legacy.py) are handed over first. They count as positions of the replay, but not in the
journal's `Entry.seen`. The old form has neither the beginnings of steps nor the closures of scopes.
"""

from __future__ import annotations

from collections.abc import Sequence

from ..._protocol.entries import Entry
from ..replay.replay import Effects, Replay
from ..replay.scopes import Operation, Place, Scope
from .legacy import Frontier, Legacy


class LegacyReplay(Replay):
    """A replay of a workflow's converted entries, and then of its journal."""

    def __init__(self, legacy: Legacy, recorded: Sequence[Entry], effects: Effects) -> None:
        self._has_run = legacy.has_run
        self._offset = len(legacy.entries)
        """The position of the journal's first entry."""
        self._frontier = Frontier(legacy)
        super().__init__([*legacy.entries, *recorded], effects)

    def _seen_at(self, position: int) -> int:
        return max(0, position - self._offset)

    def _position_after(self, seen: int) -> int:
        return seen + self._offset

    def _index_entry(self, position: int, entry: Entry, asked_at: int) -> None:
        is_converted = position < self._offset
        super()._index_entry(position, entry, entry.seen if is_converted else asked_at)
        if is_converted and (entry.kind == "fired" or entry.type == "timer"):
            self._has_result.add(entry.id)

    @property
    def is_blank(self) -> bool:
        return not self._has_run and super().is_blank

    def is_past(self, gid: str, own: Place, outer: Sequence[Place], scope: Scope) -> bool:
        return self._has_run or super().is_past(gid, own, outer, scope)

    def _may_have_run_unrecorded(self, step_id: str) -> bool:
        return self._frontier.may_have_run(step_id)

    def _close_when_due(self, scope: Scope) -> None:
        if self.position < self._offset:  # the closure has no record, and later entries may depend on it
            self._close(scope)
        else:
            super()._close_when_due(scope)

    def _hand_over(self, entry: Entry) -> None:
        if self.position >= self._offset and entry.kind in ("done", "refused", "failed", "fired", "wait"):
            self._frontier.note(entry.id)
        super()._hand_over(entry)

    def _cancel(self, operation: Operation) -> None:
        super()._cancel(operation)
        if operation.entry.type == "sleep" and operation.id in self._has_result and not operation.is_running:
            # The end of a converted sleep may come after an entry that waits for this scope.
            self._resolve(operation, operation.entry)

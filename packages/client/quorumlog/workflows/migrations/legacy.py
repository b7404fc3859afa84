"""Converts the pre-journal storage format of a workflow into entries, and replays such workflows.

The old format stored only outcomes, in order. For a sleep, it stored the start but not the end. We assume
that a sleep ended just before the first outcome that is past its deadline or follows it in the same branch.

The conversion depends only on immutable data, so every replay sees the same entries.

A replay delivers the converted entries first. They count towards the replay's position, but not towards the
journal's `Entry.seen`. The old format records neither step starts nor scope closures.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from ..._protocol.entries import Entry
from ..replay.replay import Effects, Replay
from ..replay.scopes import Operation, Place, Scope

_EARLY_MS: Final = 50
"""A sleep may end this much before its deadline by the wall clock."""
_CLOCK_SKEW_MS: Final = 5_000
"""In a rollback, a sleep with up to this much time left counts as ended: the next step may have started."""


class Legacy(NamedTuple):
    """The history of a converted workflow. Its entries precede the journal's."""

    entries: Sequence[Entry] = ()
    timers: Sequence[Entry] = ()
    """The timers that may not have fired and are unknown to the coordinator."""
    events: Mapping[str, str] = {}
    """The received events as JSON, by name."""
    has_run: bool = False
    """Whether a worker ran the workflow before the conversion. If so, its steps keep their old-format ids."""


class Frontier:
    """Tracks which steps of each branch an old worker may have started, since starts were not recorded."""

    def __init__(self, legacy: Legacy) -> None:
        self._has_run = legacy.has_run
        self._first_new: dict[str, str] = {}
        """The first step in each branch that was unfinished at the time of the conversion."""

    def note(self, step_id: str) -> None:
        """Record a step that was unfinished at the time of the conversion."""
        if self._has_run:
            self._first_new.setdefault(step_id.rpartition(".")[0], step_id)

    def may_have_run(self, step_id: str) -> bool:
        return self._has_run and not any(_follows(step_id, first) for first in self._first_new.values())


def convert(items: Sequence[Mapping[str, Any]], converted: Mapping[str, Any], *, is_aborting: bool) -> Legacy:
    """Convert the outcomes and the mailbox in `items`. `converted` is the first entry of the journal."""
    entries: list[Entry] = []
    timers: dict[str, Entry] = {}
    events: dict[str, str] = {}

    def fire_elapsed_sleeps(unix_ms: int, step_id: str = "", began_ms: int = 0) -> None:
        for timer in [pending for pending in timers.values() if pending.type == "sleep"]:
            is_concurrent = abs(began_ms - timer.began) <= _EARLY_MS  # as in `asyncio.gather(sleep, step)`
            if timer.deadline <= unix_ms or (_follows(step_id, timer.id) and not is_concurrent):
                entries.append(Entry("fired", timers.pop(timer.id).id))

    for item in items:
        if item["kind"] == "sent":
            entries.append(Entry("event", name=item["name"], data=item["data"]))
        elif item["op"] == "compensate":
            entries.append(Entry("undone", item["branch"]))
        else:
            fire_elapsed_sleeps(item["ended"] + _EARLY_MS, item["branch"], item["began"])
            entry = _outcome(item)
            if entry.kind == "timer":
                timers[entry.id] = entry
            elif entry.type == "event":
                timers.pop(_previous_step_id(entry.id), None)
                if entry.data != "[]":
                    events[entry.name] = json.dumps(json.loads(entry.data)[0])
                    entries.append(Entry("event", name=entry.name, data=events[entry.name]))
            entries.append(entry._replace(seen=len(entries)))
    fire_elapsed_sleeps(converted["at"] + (_CLOCK_SKEW_MS if is_aborting else 0))
    return Legacy(entries, [*timers.values()], events, has_run=converted["start"] > 0)


def _outcome(item: Mapping[str, Any]) -> Entry:
    entry = Entry("done", item["branch"], item["kind"], item["name"], undo=item["undo"], data=item["data"])
    if item["status"] == "failed":
        return entry._replace(kind="refused", unsure=int(item["unsure"]))
    if entry.type in ("sleep", "timer"):
        deadline = max(1, json.loads(entry.data))
        return entry._replace(kind="timer", data="", deadline=deadline, began=item["began"])
    return entry


def _follows(step_id: str, earlier: str) -> bool:
    """Return whether a step follows `earlier` in the same branch, or is in a branch started after it."""
    *branch, number = earlier.split(".")
    parts = step_id.split(".") if step_id else []
    return (
        len(parts) > len(branch) and parts[: len(branch)] == branch and int(parts[len(branch)]) > int(number)
    )


def _previous_step_id(step_id: str) -> str:
    branch, dot, number = step_id.rpartition(".")
    return f"{branch}{dot}{int(number) - 1:02}"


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

    def _index_entry(self, position: int, entry: Entry, requested_at: int) -> None:
        is_converted = position < self._offset
        super()._index_entry(position, entry, entry.seen if is_converted else requested_at)
        if is_converted and (entry.kind == "fired" or entry.type == "timer"):
            self._has_result.add(entry.id)

    @property
    def is_fresh(self) -> bool:
        return not self._has_run and super().is_fresh

    def has_passed_call(self, gid: str, next_place: Place, outer: Sequence[Place], scope: Scope) -> bool:
        return self._has_run or super().has_passed_call(gid, next_place, outer, scope)

    def _may_have_run_unrecorded(self, step_id: str) -> bool:
        return self._frontier.may_have_run(step_id)

    def _schedule_close(self, scope: Scope) -> None:
        if self.position < self._offset:  # the closure has no record, and later entries may depend on it
            self._close(scope)
        else:
            super()._schedule_close(scope)

    def _deliver(self, entry: Entry) -> None:
        if self.position >= self._offset and entry.kind in ("done", "refused", "failed", "fired", "wait"):
            self._frontier.note(entry.id)
        super()._deliver(entry)

    def _cancel(self, operation: Operation) -> None:
        super()._cancel(operation)
        if operation.entry.type == "sleep" and operation.id in self._has_result and not operation.is_running:
            # The end of a converted sleep may come after an entry that waits for this scope.
            self._resolve(operation, operation.entry)

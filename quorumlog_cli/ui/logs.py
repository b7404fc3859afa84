"""Tracks the recent entries of each node's log, and lays them out side by side as table rows.

Runs of internal (bookkeeping) entries and of the background load's writes are *folded* into a single row.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Collection, Mapping, MutableSequence, Sequence
from itertools import pairwise
from typing import Final, Literal, NamedTuple

from quorumlog_cli.ui.states import Entry, Json, NodeState

LOAD_PREFIX: Final = "ui-load/"

SPANS_MAX: Final = 256
"""The number of spans kept per log, so that memory does not grow with the load."""
REPLACED_MAX: Final = 64
ROWS_MAX: Final = 11
NODE_ROWS_MAX: Final = 3
"""The number of a node's last rows that are shown even if the other logs are far ahead."""


type Fate = Literal["committed", "replaced"]
type Fold = Literal["", "bookkeeping", "load"]
"""The kind of a folded run, or "" for an ordinary entry. A run that mixes both kinds counts as "load"."""


class Span(NamedTuple):
    """A single entry, or a folded run of consecutive entries from one term."""

    first: int
    last: int
    term: int
    text: str = ""
    fold: Fold = ""


class Configurations:
    """The committed configuration entries of all logs. They are shared so that an entry is classified the
    same way for every node, even for one that joined later and lacks the earlier entries."""

    def __init__(self) -> None:
        self._entries: dict[int, Entry] = {}

    def mark_if_repeated(self, entry: Entry) -> Entry:
        """Mark a configuration entry as bookkeeping if it reads like the previous one, as for new labels."""
        if not entry.text.startswith("config: "):
            return entry
        if entry.index not in self._entries:
            last = self._entries.get(
                max((index for index in self._entries if index < entry.index), default=0)
            )
            if len(self._entries) >= SPANS_MAX:
                del self._entries[min(self._entries)]
            self._entries[entry.index] = entry._replace(is_bookkeeping=bool(last and last.text == entry.text))
        return self._entries[entry.index]


class LogTail:
    """The observed part of one node's log. It has gaps where the log grew faster than it was sampled."""

    def __init__(self, configurations: Configurations) -> None:
        self.commit_index = 0
        """Entries up to this index never change, so only later entries are requested."""
        self.replaced: dict[int, Entry] = {}
        """Uncommitted entries that a later leader overwrote, by index."""
        self._committed: deque[Span] = deque(maxlen=SPANS_MAX)
        self._uncommitted: list[Entry] = []
        self._configurations = configurations

    def update(self, state: NodeState, entries: Sequence[Entry]) -> list[Entry]:
        """Merge the node's entries after `commit_index`. Return the entries that they replaced."""
        terms = {entry.index: entry.term for entry in entries}
        lost: list[Entry] = []
        for old in self._uncommitted:
            if lost or terms.get(old.index, old.term) != old.term:  # a conflict removes all that follows
                lost.append(old)
        self.replaced = dict([*self.replaced.items(), *((old.index, old) for old in lost)][-REPLACED_MAX:])
        for entry in entries:
            if self.commit_index < entry.index <= state.commit_index:
                _append(self._committed, self._configurations.mark_if_repeated(entry))
        self.commit_index = max(self.commit_index, state.commit_index)
        self._uncommitted = [entry for entry in entries if entry.index > self.commit_index]
        return lost

    def fate(self, index: int, term: int) -> Fate | None:
        """Return what has become of an entry; None if this log's committed part does not tell."""
        for span in self._committed:
            if span.first <= index <= span.last:
                return "committed" if span.term == term else "replaced"
            if span.last < index and span.term > term:  # the terms of a log never decrease
                return "replaced"
        return None

    def spans(self) -> list[Span]:
        spans = list(self._committed)
        for entry in self._uncommitted:
            _append(spans, entry)
        return spans


def _fold_reason(entry: Entry) -> Fold:
    if entry.is_bookkeeping:
        return "bookkeeping"
    return "load" if entry.text.startswith(f"put {LOAD_PREFIX}") else ""


def _append(spans: MutableSequence[Span], entry: Entry) -> None:
    if not (fold := _fold_reason(entry)):
        spans.append(Span(entry.index, entry.index, entry.term, entry.text))
    elif spans and (last := spans[-1]).fold and (last.last + 1, last.term) == (entry.index, entry.term):
        spans[-1] = last._replace(last=entry.index, fold=fold if fold == "load" else last.fold)
    else:
        spans.append(Span(entry.index, entry.index, entry.term, fold=fold))


def rows(
    states: Sequence[NodeState], tails: Mapping[str, LogTail], pinned: Collection[int] = ()
) -> list[Json]:
    """Return the last rows of the logs, and those with the `pinned` indexes. A row has a range of indexes,
    and a cell for each node."""
    spans = {state.name: tails[state.name].spans() for state in states}
    end = max((state.last_index for state in states), default=0) + 1
    starts = {
        end,
        *(index for state in states for index in _row_starts(spans[state.name], tails[state.name])),
    }
    for state in states:
        if state.first_index > 1:
            starts.update((1, state.first_index, state.snapshot_index + 1))
    bounds = sorted(index for index in starts if index <= end)
    ranges = [range(*pair) for pair in pairwise(bounds)]
    shown = {*range(len(ranges))[-ROWS_MAX:], *(bisect_right(bounds, index) - 1 for index in pinned)}
    for state in states:
        shown.update(range(bisect_right(bounds, state.last_index))[-NODE_ROWS_MAX:])
    return [
        {
            "first": indexes[0],
            "last": indexes[-1],
            "cells": [_cell(indexes, state, spans[state.name], tails[state.name]) for state in states],
        }
        for number, indexes in enumerate(ranges)
        if number in shown
    ]


def _row_starts(spans: Sequence[Span], tail: LogTail) -> set[int]:
    """Return the indexes at which this log starts a new row. A folded run at the end of the log does not end
    its row, since the run may continue in another node's log."""
    starts = {span.first for span in spans}
    starts.update(span.last + 1 for span in spans if not span.fold or span is not spans[-1])
    for index, old in tail.replaced.items():
        if not _fold_reason(old):
            starts.update((index, index + 1))
    return starts


def _cell(indexes: range, state: NodeState, spans: Sequence[Span], tail: LogTail) -> Json | None:
    """Return a node's cell for these indexes, or None if it has no entries there. Unsampled cells have no
    term."""
    last = min(indexes[-1], state.last_index)
    if last < indexes[0]:
        return None
    cell: Json = {
        "state": _entry_state(last, state),
        "count": last - indexes[0] + 1,
        "uncommitted": max(0, last - max(state.commit_index, indexes[0] - 1)),
    }
    position = bisect_left(spans, indexes[0], key=lambda span: span.last)
    if position < len(spans) and (span := spans[position]).first <= indexes[0]:
        cell |= {"term": span.term, "text": span.text, "fold": span.fold}
    if (old := tail.replaced.get(indexes[0])) is not None:
        cell["replaced"] = {"term": old.term, "text": old.text}
    return cell


def _entry_state(index: int, state: NodeState) -> str:
    if index < state.first_index:
        if index > state.applied_index:  # a snapshot is being installed
            return "committed"
        return "snapshot" if index <= state.snapshot_index else "compacted"
    if index <= state.commit_index:
        return "applied" if index <= state.applied_index else "committed"
    return "stored" if index <= state.stable_index else "received"

"""Checks that watches received every change of their keys, in order and once, and each revision as a whole.

What happened is known from the acknowledged writes and from all watches together. Each violation names the
two answers that contradict each other.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from kvstore.checking.changes import Change
from kvstore.checking.describe import change_text, data_text
from kvstore.checking.history import (
    Delete,
    DeleteResult,
    Events,
    Operation,
    Put,
    Request,
    Result,
    Txn,
    TxnResult,
    Watch,
    is_mutation,
)
from kvstore.checking.revision_checker import Violation


def changes_of(reply: Operation) -> tuple[Change, ...]:
    assert isinstance(reply.result, Events), "not a reply to a watch"
    return reply.result.changes


def by_watch(replies: Iterable[Operation]) -> list[list[Operation]]:
    """Return the replies of each watch."""
    found: dict[int, list[Operation]] = defaultdict(list)
    for reply in replies:
        found[reply.id].append(reply)
    return list(found.values())


def check_watches(
    replies: Sequence[Operation], operations: Sequence[Operation], written: set[bytes]
) -> list[Violation]:
    """Return what is wrong, at most one violation of each watch and kind: event-order, doubled-event,
    divided-revision, wrong-event, phantom, lost-event. `written`: all values that anybody wrote."""
    known = _Known(operations)
    violations: list[Violation] = []
    in_order: list[list[Operation]] = []
    for own in by_watch(replies):
        found = next(_order_violations(own), None) or next(_contradictions(own, known, written), None)
        if found is not None:
            violations.append(found)
        else:
            in_order.append(own)
    violations += (found for own in in_order if (found := known.first_missing(own)) is not None)
    return violations


def _order_violations(own: Sequence[Operation]) -> Iterator[Violation]:
    """Yield what is wrong with the replies of one watch alone."""
    received: dict[tuple[int, bytes], Operation] = {}
    newest = own[0]
    revision = 0
    for reply in own:
        for change in changes_of(reply):
            before = received.setdefault((change.revision, change.key), reply)
            if before is not reply:
                yield Violation("doubled-event", f"{change_text(change)} came twice", (before, reply))
            if change.revision < revision:
                text = f"{change_text(change)} came after revision {revision}"
                yield Violation("event-order", text, (newest, reply))
            if change.revision == revision and newest is not reply:
                text = f"revision {revision} came in two parts"
                yield Violation("divided-revision", text, (newest, reply))
            newest, revision = reply, change.revision


def _contradictions(own: Sequence[Operation], known: _Known, written: set[bytes]) -> Iterator[Violation]:
    """Record the events that a watch received, and yield those that contradict other evidence."""
    for reply in own:
        for change in changes_of(reply):
            other = known.contradiction(change, reply)
            if other is not None:
                yield Violation("wrong-event", f"{change_text(change)} is not what happened", (other, reply))
            if change.value is not None and change.value not in written:
                yield Violation("phantom", f"{change_text(change)}: nobody wrote that", (reply,))


class _Fact(NamedTuple):
    """A change that happened."""

    value: bytes | None
    source: Operation


class _Known:
    """All changes that are known from acknowledged writes and from watches."""

    def __init__(self, operations: Iterable[Operation]) -> None:
        self._by_key: dict[bytes, dict[int, _Fact]] = defaultdict(dict)
        self._whole: dict[int, tuple[Operation, frozenset[bytes]]] = {}
        """By revision: its write and its keys, if the response shows them all."""
        for operation in operations:
            if operation.outcome == "ok" and operation.is_applied_write and operation.result is not None:
                effects, is_whole = _effects(operation.request, operation.result)
                for key, value in effects.items():
                    self._by_key[key][operation.revision] = _Fact(value, operation)
                if is_whole:
                    self._whole[operation.revision] = operation, frozenset(effects)

    def contradiction(self, change: Change, reply: Operation) -> Operation | None:
        """Return the operation that contradicts `change`. If there is none, record the change and return
        None."""
        if change.revision in self._whole:
            writer, keys = self._whole[change.revision]
            if change.key not in keys:
                return writer
        fact = self._by_key[change.key].setdefault(change.revision, _Fact(change.value, reply))
        return fact.source if fact.value != change.value else None

    def first_missing(self, own: Sequence[Operation]) -> Violation | None:
        """Return the first change that a watch missed, although it received later ones."""
        watch = own[0].request
        assert isinstance(watch, Watch)
        received = {(change.revision, change.key) for reply in own for change in changes_of(reply)}
        missing = [
            (revision, key)
            for key in self._keys(watch)
            for revision in self._by_key[key]
            if watch.start_revision <= revision <= own[-1].revision and (revision, key) not in received
        ]
        if not missing:
            return None
        revision, key = min(missing)
        source = self._by_key[key][revision].source
        passed = next(reply for reply in own if reply.revision >= revision)
        what = "delete" if self._by_key[key][revision].value is None else "put"
        text = f"the {what} of {data_text(key)} at revision {revision} is missing"
        return Violation("lost-event", text, (source, passed))

    def _keys(self, watch: Watch) -> list[bytes]:
        if not watch.range_end:
            return [watch.key] if watch.key in self._by_key else []
        is_open = watch.range_end == b"\0"
        return [key for key in self._by_key if watch.key <= key and (is_open or key < watch.range_end)]


def _effects(request: Request, result: Result) -> tuple[dict[bytes, bytes | None], bool]:
    """Return the changes that the answer to a write shows, and whether these are all."""
    if isinstance(request, Put):
        return {request.key: request.value}, True
    if isinstance(request, Delete):
        assert isinstance(result, DeleteResult)
        if not request.range_end:
            return ({request.key: None} if result.deleted else {}), True
        return {kv.key: None for kv in result.prev}, len(result.prev) == result.deleted
    if not isinstance(request, Txn) or not isinstance(result, TxnResult):
        return {}, False
    changes: dict[bytes, bytes | None] = {}
    is_whole = True
    for op, part in zip(
        request.success if result.succeeded else request.failure, result.results, strict=True
    ):
        if is_mutation(op, part):
            more, is_known = _effects(op, part)
            is_whole = is_whole and is_known and not changes.keys() & more.keys()
            changes |= more
    return changes, is_whole

"""Checks that watches received every change to their keys exactly once, in order, and in whole revisions.

The actual changes are reconstructed from the acknowledged writes and all watches combined. Each violation
names the two responses that contradict each other.
"""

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


def reply_changes(reply: Operation) -> tuple[Change, ...]:
    assert isinstance(reply.result, Events), "not a reply to a watch"
    return reply.result.changes


def group_by_watch(replies: Iterable[Operation]) -> list[list[Operation]]:
    groups: dict[int, list[Operation]] = defaultdict(list)
    for reply in replies:
        groups[reply.id].append(reply)
    return list(groups.values())


def check_watches(
    replies: Sequence[Operation], operations: Sequence[Operation], written: set[bytes]
) -> list[Violation]:
    """Return at most one violation per watch: event-order, doubled-event, divided-revision, wrong-event,
    phantom or lost-event. `written` is the set of all values written by any client."""
    known = _KnownChanges(operations)
    violations: list[Violation] = []
    in_order: list[list[Operation]] = []
    for group in group_by_watch(replies):
        violation = next(_order_violations(group), None) or next(_contradictions(group, known, written), None)
        if violation is not None:
            violations.append(violation)
        else:
            in_order.append(group)
    violations += (violation for group in in_order if (violation := known.first_missing(group)) is not None)
    return violations


def _order_violations(replies: Sequence[Operation]) -> Iterator[Violation]:
    """Yield the violations that are evident from one watch's replies alone."""
    received: dict[tuple[int, bytes], Operation] = {}
    newest = replies[0]
    revision = 0
    for reply in replies:
        for change in reply_changes(reply):
            first_reply = received.setdefault((change.revision, change.key), reply)
            if first_reply is not reply:
                yield Violation(
                    "doubled-event", f"{change_text(change)} was delivered twice", (first_reply, reply)
                )
            if change.revision < revision:
                text = f"{change_text(change)} was delivered after revision {revision}"
                yield Violation("event-order", text, (newest, reply))
            if change.revision == revision and newest is not reply:
                text = f"revision {revision} was split across two responses"
                yield Violation("divided-revision", text, (newest, reply))
            newest, revision = reply, change.revision


def _contradictions(
    replies: Sequence[Operation], known: _KnownChanges, written: set[bytes]
) -> Iterator[Violation]:
    """Record the events that a watch received, and yield those that contradict other evidence."""
    for reply in replies:
        for change in reply_changes(reply):
            other = known.contradiction(change, reply)
            if other is not None:
                yield Violation(
                    "wrong-event", f"{change_text(change)} contradicts another response", (other, reply)
                )
            if change.value is not None and change.value not in written:
                yield Violation("phantom", f"{change_text(change)}: the value was never written", (reply,))


class _Fact(NamedTuple):
    """A change known to have happened, and the operation that shows it."""

    value: bytes | None
    source: Operation


class _KnownChanges:
    """All changes that are known from acknowledged writes and from watches."""

    def __init__(self, operations: Iterable[Operation]) -> None:
        self._by_key: dict[bytes, dict[int, _Fact]] = defaultdict(dict)
        self._complete_revisions: dict[int, tuple[Operation, frozenset[bytes]]] = {}
        """Maps a revision to its write and changed keys, if the response lists them all."""
        for operation in operations:
            if operation.outcome == "ok" and operation.is_applied_write and operation.result is not None:
                effects, is_complete = _effects(operation.request, operation.result)
                for key, value in effects.items():
                    self._by_key[key][operation.revision] = _Fact(value, operation)
                if is_complete:
                    self._complete_revisions[operation.revision] = operation, frozenset(effects)

    def contradiction(self, change: Change, reply: Operation) -> Operation | None:
        """Return the operation that contradicts `change`, or else record the change and return None."""
        if change.revision in self._complete_revisions:
            writer, keys = self._complete_revisions[change.revision]
            if change.key not in keys:
                return writer
        fact = self._by_key[change.key].setdefault(change.revision, _Fact(change.value, reply))
        return fact.source if fact.value != change.value else None

    def first_missing(self, replies: Sequence[Operation]) -> Violation | None:
        """Return the first change that a watch missed, although it received later ones."""
        watch = replies[0].request
        assert isinstance(watch, Watch)
        received = {(change.revision, change.key) for reply in replies for change in reply_changes(reply)}
        missing = [
            (revision, key)
            for key in self._watched_keys(watch)
            for revision in self._by_key[key]
            if watch.start_revision <= revision <= replies[-1].revision and (revision, key) not in received
        ]
        if not missing:
            return None
        revision, key = min(missing)
        source = self._by_key[key][revision].source
        passed = next(reply for reply in replies if reply.revision >= revision)
        kind = "delete" if self._by_key[key][revision].value is None else "put"
        text = f"the {kind} of {data_text(key)} at revision {revision} is missing"
        return Violation("lost-event", text, (source, passed))

    def _watched_keys(self, watch: Watch) -> list[bytes]:
        if not watch.range_end:
            return [watch.key] if watch.key in self._by_key else []
        is_open = watch.range_end == b"\0"
        return [key for key in self._by_key if watch.key <= key and (is_open or key < watch.range_end)]


def _effects(request: Request, result: Result) -> tuple[dict[bytes, bytes | None], bool]:
    """Return the changes that a write's response shows, and whether they are complete."""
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
    is_complete = True
    for op, part in zip(
        request.success if result.succeeded else request.failure, result.results, strict=True
    ):
        if is_mutation(op, part):
            more, is_known = _effects(op, part)
            is_complete = is_complete and is_known and not changes.keys() & more.keys()
            changes |= more
    return changes, is_complete

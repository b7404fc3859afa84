"""Reads a transaction from the store, and builds the writes that store its changes.

A transaction spans several keys (`coordinator.storage.keys`) with JSON values
(`coordinator.storage.encoding`). Each write replaces its `state` with a compare-and-swap on the revision that
was read. The same write updates the indexes.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from operator import attrgetter
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from coordinator.migrations.records import has_model_entry
from coordinator.storage.checked_kv import incomplete
from coordinator.storage.encoding import (
    V_CALL_LOG,
    V_GRPC,
    V_JOURNAL,
    V_PLAIN,
    V_WORKFLOW,
    attempt_from,
    branch_fields,
    branch_from,
    calls_fields,
    decode,
    decode_state,
    encode,
    encode_request,
    has_log,
    is_over,
    state_fields,
    tombstone_from,
    transaction_from,
)
from coordinator.storage.keys import (
    MODELS,
    MODELS_COMPLETE,
    REGISTRY,
    attempt_key,
    branch_key,
    call_key,
    gid_of,
    group,
    head_key,
    indexes,
    model_entry,
    request_key,
    result_key,
    state_key,
)
from coordinator.storage.kv import KV, Item, Write, prefix_end
from coordinator.transaction import (
    TWO_PHASE,
    Attempt,
    Branch,
    CallKey,
    Transaction,
)

LOG_SLACK_CALLS: Final = 100
"""Extra calls that a log may hold before compaction, so that short logs are not compacted constantly."""

type Calls = Mapping[str, Any]
"""The stored form of calls by name; None for a call that was withdrawn."""

ATTEMPTS_IN_STATE: Final = 8
"""This many timeline entries are stored in `state`, so most transactions need no separate timeline keys."""
ATTEMPTS_KEPT_FIRST: Final = 20
ATTEMPTS_KEPT_LAST: Final = 100
"""A long timeline keeps only its first and its last entries."""
STEPS_IN_STATE: Final = 64
"""A transaction with more steps is long. While it is unfinished, its calls are stored as a log."""

_OPS: Final = {"saga": {"action", "compensate"}, "msg": {"action"}, "workflow": set()} | {
    model: {*ops} for model, ops in TWO_PHASE.items()
}
"""The operations that every step of a model has."""
_number: Final = attrgetter("number")


class CallLog(NamedTuple):
    """The calls of a long transaction, as a log of their changes.

    A short transaction has all its calls in `state`, which each write replaces. With a thousand steps, that
    cost would be quadratic. So each write of a long transaction appends an entry with only the calls that
    have changed. When the log holds twice as many calls as the transaction, it is compacted: the next entry
    has all calls, and replaces the earlier ones.
    """

    last: int = 0
    """The number of the latest entry."""
    length: int = 0
    calls: Calls = MappingProxyType({})
    """The result of replaying all entries, perhaps without settled calls (`Transaction.settle`)."""

    def add(self, calls: Calls, transaction: Transaction) -> tuple[CallLog, Calls, bool]:
        """Compute the next entry from `calls`, the transaction's unsettled calls. Return the updated log, the
        entry, and whether the entry replaces all earlier ones."""
        entry = {name: call for name, call in calls.items() if self.calls.get(name) != call}
        for name in self.calls.keys() - calls.keys():
            if CallKey(*name.rsplit("/", 1)) not in transaction.calls:
                entry[name] = None
        length = self.length + len(entry)
        is_compaction = length > 2 * len(transaction.calls) + LOG_SLACK_CALLS
        if is_compaction:
            entry, length = calls_fields(transaction.calls.items()), len(transaction.calls)
        return CallLog(self.last + 1, length, calls), entry, is_compaction


def replay_log(last: int, entries: Iterable[Calls]) -> CallLog:
    calls: dict[str, Any] = {}
    length = 0
    for entry in entries:
        calls |= entry
        length += len(entry)
    return CallLog(last, length, {name: call for name, call in calls.items() if call is not None})


@dataclass(slots=True)
class Stored:
    """A transaction, and what is known about its stored form.

    To change it, modify `transaction`, apply the write that `update` returns, and call `written`.
    """

    transaction: Transaction
    revision: int = 0
    """The revision of the state, which the next write compares; 0 if the transaction is new."""
    indexes: Mapping[str, bytes] = field(default_factory=dict)
    results: frozenset[str] = frozenset()
    """The branches whose results are stored."""
    timeline: Sequence[Any] = ()
    """The part of the timeline that is in the state."""
    was_removed: bool = False
    """Whether only the outcome remains: in a tombstone or, if `indexes` is not empty, in a trimmed
    transaction (`coordinator.execution.trimming`)."""
    log: CallLog | None = None
    """The calls, if they are stored as a log."""
    head: Any = None
    """With a call log: the fields that seldom change, which then have a key of their own."""
    _stored_digest: str = field(init=False, repr=False, compare=False)
    """The digest of the stored request, which a message may replace
    (`coordinator.execution.message_attempts`)."""
    _pending: tuple[Mapping[str, bytes], Sequence[Any], CallLog | None, Any] = ({}, (), None, None)
    """The indexes, timeline, log and head that `written` adopts once the write from `update` is applied."""

    def __post_init__(self) -> None:
        self._stored_digest = self.transaction.digest

    def update(self, attempts: Iterable[Attempt] = (), *, executor: int = 0) -> Write:
        """Return the write that stores the transaction and adds `attempts` to its timeline. The write fails
        if the stored transaction has changed since it was read.

        An executor passes its fencing token as `executor`: the revision of the executor registry.
        """
        transaction = self.transaction
        gid = transaction.gid
        key = state_key(gid)
        timeline = [*self.timeline]
        puts: dict[str, bytes] = {}
        deletes = []
        for attempt in sorted(attempts, key=_number):
            if attempt.number <= ATTEMPTS_IN_STATE:
                timeline.append(attempt)
                continue
            puts[attempt_key(gid, attempt.number)] = encode(attempt)
            if (number := attempt.number - ATTEMPTS_KEPT_LAST) > ATTEMPTS_KEPT_FIRST:
                outdated = attempt_key(gid, number)
                if puts.pop(outdated, None) is None:  # delete it only if an earlier write stored it
                    deletes.append(outdated)
        log, head, deleted_ranges = None, None, []
        # Only an executor starts a call log. The write that finishes the transaction deletes the log.
        is_long = len(transaction.branches) > STEPS_IN_STATE and not transaction.status.is_final
        needs_log = is_long and bool(executor or self.log)
        state = state_fields(transaction, timeline, has_log=needs_log)
        if needs_log:
            log, entry, is_compaction = (self.log or CallLog()).add(state["calls"], transaction)
            head = {name: state.pop(name) for name in ("options", "timeline") if name in state}
            state |= {"v": max(state["v"], V_CALL_LOG), "calls": log.last}
            puts[call_key(gid, log.last)] = encode(entry)
            if head != self.head:
                puts[head_key(gid)] = encode(head)
            if is_compaction:
                deleted_ranges = [(call_key(gid, 0), call_key(gid, log.last))]
        elif self.log:
            deleted_ranges = [(call_key(gid, 0), call_key(gid, self.log.last + 1))]
            deletes.append(head_key(gid))
        puts[key] = encode(state)
        if not self.revision or transaction.digest != self._stored_digest:
            puts[request_key(gid)] = encode_request(transaction)
        old_indexes, new_indexes = self.indexes, indexes(transaction)
        for index, value in new_indexes.items():
            if old_indexes.get(index) != value:
                puts[index] = value
        for index in old_indexes:
            if index not in new_indexes:
                deletes.append(index)
        if transaction.results:
            for branch_id in sorted(transaction.results.keys() - self.results):
                puts[result_key(gid, branch_id)] = transaction.results[branch_id].encode()
        self._pending = new_indexes, timeline, log, head
        conditions = {key: self.revision, REGISTRY: executor} if executor else {key: self.revision}
        return Write(conditions, puts, deletes, deleted_ranges)

    def written(self, revision: int) -> None:
        """Record that the write from the last `update` was applied."""
        self.revision, self._stored_digest = revision, self.transaction.digest
        self.indexes, self.timeline, self.log, self.head = self._pending
        self.results = frozenset(self.transaction.results)
        if self.log:
            self.transaction.settle()


def branch_put(gid: str, branch: Branch) -> tuple[str, bytes]:
    """Return the key and value of a branch that is registered after its transaction began."""
    return branch_key(gid, branch.branch_id), encode(branch_fields(branch))


async def read(kv: KV, gid: str) -> Stored | None:
    """Read a transaction, or its tombstone, from this node's copy of the store.

    Raises UnknownVersion, Unreadable.
    """
    state_item = await kv.get(state_key(gid))
    if state_item is None:
        return None
    state = decode_state(gid, state_item)
    if _can_read_by_key(state):  # a range read is slower, and makes the store flush its delayed writes
        request = await kv.get(request_key(gid))  # any change to it also changes the state's revision
        branches = [await kv.get(branch_key(gid, branch_id)) for branch_id in state.get("branches", ())]
        if request is not None and all(branches):
            return _assemble_checked(kv, gid, state_item.revision, state, request, [*filter(None, branches)])
    items = await kv.range(group(gid) + "branch/", state_item.key + "\0")
    if not items or items[-1].key != state_item.key:
        return None
    *parts, state_item = items
    state = decode_state(gid, state_item)
    request = next((part for part in parts if part.key == request_key(gid)), None)
    return _assemble_checked(kv, gid, state_item.revision, state, request, parts)


def _can_read_by_key(state: Mapping[str, Any]) -> bool:
    """Return whether all of a transaction's keys can be derived from its state, without a range read."""
    if "passes_results" in state.get("options", ()):
        return False
    if state["model"] in TWO_PHASE:
        return "branches" in state and not has_log(state)
    return state["v"] in (V_PLAIN, V_WORKFLOW, V_JOURNAL, V_GRPC) and not has_log(state)


def derive_record_keys(gid: str, final_state: Mapping[str, Any], previous: Item | None) -> list[str] | None:
    """Return a transaction's keys other than its state; None if they can only be found with a range read.
    `final_state` is the decoded state being written, and `previous` is the stored state, which lists the
    branches."""
    if final_state["model"] == "workflow" or final_state["attempts"] > ATTEMPTS_IN_STATE:
        return None
    if "passes_results" in final_state.get("options", ()):
        return None
    if final_state["model"] not in TWO_PHASE:
        return [request_key(gid)]
    with suppress(LookupError, TypeError, ValueError):  # `previous` has not been validated
        if previous is not None:
            return [request_key(gid), *(branch_key(gid, each) for each in decode(previous.value)["branches"])]
    return None


async def timeline(kv: KV, gid: str) -> list[Attempt]:
    """Return the first and the last attempts of a transaction, from this node's local state."""
    state_item = await kv.get(state_key(gid))
    state = decode_state(gid, state_item) if state_item else {}
    if state and has_log(state) and (head := await kv.get(head_key(gid))):
        state |= decode(head.value)
    attempts = [attempt_from(fields) for fields in state.get("timeline", ())]
    if state.get("attempts", 0) > ATTEMPTS_IN_STATE:
        prefix = group(gid) + "attempt/"
        attempts += [attempt_from(decode(item.value)) for item in await kv.range(prefix, prefix_end(prefix))]
    return sorted(attempts, key=_number)


def _assemble_checked(
    kv: KV, gid: str, revision: int, state: dict[str, Any], request: Item | None, parts: Sequence[Item]
) -> Stored:
    """Return a transaction or its tombstone. Raises Unreadable if its records are inconsistent."""
    if request is None and "calls" not in state:
        return Stored(tombstone_from(gid, state), was_removed=True)
    if request is None and is_over(state):
        entries = indexes(transaction_from(gid, state, {}, [], {}))
        return Stored(tombstone_from(gid, state), revision, entries, was_removed=True)
    with suppress(LookupError, TypeError, ValueError):
        stored = request and _assemble(gid, revision, state, request, parts)
        if stored and _has_required_steps(stored.transaction):
            return stored
    raise incomplete(kv, gid, revision)


def _has_required_steps(transaction: Transaction) -> bool:
    """Return whether all branches and URLs that the model will look up exist."""
    branches, orders = transaction.branches, transaction.options.orders
    if orders and not all(0 <= each < len(branches) for step in orders for each in (step, *orders[step])):
        return False
    needed = _OPS[transaction.model]
    return all(branch.urls.keys() >= needed or "then" in branch.urls for branch in branches)


def _assemble(
    gid: str, revision: int, state: dict[str, Any], request_item: Item, parts: Sequence[Item]
) -> Stored:
    """Assemble a transaction. `parts` are all its items except the timeline, or empty if it can have only a
    state and a request."""
    request = decode(request_item.value)
    log = head = None
    if has_log(state):
        entries = (decode(item.value) for item in parts if item.key.startswith(group(gid) + "call/"))
        log = replay_log(state["calls"], entries)
        (head,) = (decode(item.value) for item in parts if item.key == head_key(gid))
        state |= {**head, "calls": log.calls}
    prefix, result_prefix = group(gid) + "branch/", group(gid) + "result/"
    registered = sorted((item for item in parts if item.key.startswith(prefix)), key=lambda i: i.revision)
    branches = [branch_from(fields) for fields in request["branches"]]
    branches += [branch_from(decode(item.value)) for item in registered]
    results = {gid_of(item.key): item.value.decode() for item in parts if item.key.startswith(result_prefix)}
    transaction = transaction_from(gid, state, request, branches, results)
    index_entries = indexes(transaction)
    if not has_model_entry(request):  # the next write adds it
        del index_entries[model_entry(transaction)]
    return Stored(
        transaction,
        revision,
        index_entries,
        frozenset(transaction.results),
        state.get("timeline", ()),
        log=log,
        head=head,
    )


async def is_model_index_complete(kv: KV) -> bool:
    """Return whether the index by model has all transactions (`coordinator.migrations.model_index`)."""
    marker = await kv.get(MODELS)
    return marker is not None and marker.value == MODELS_COMPLETE

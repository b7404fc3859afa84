"""Checks the recorded calls for linearizability, with `kvstore.checking.revision_checker`.

The checker must account for every revision, but the recorded clients are not the only writers. Three kinds of
changes are taken from the store's own history: the coordinator's writes, deletions by expired or revoked
leases, and writes to keys that no recorded call uses. Any other change must come from a recorded call, or the
check is inconclusive: another client's write cannot be told apart from a write that was applied twice.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Final

from kvstore.checking.describe import operation_text
from kvstore.checking.history import Effects, Kv, Operation, Put, Txn, apply, is_in_range, result_kvs, update
from kvstore.checking.revision_checker import (
    Undecided,
    Violation,
    check_revisions,
    missing_revisions,
    stale_reads,
)
from kvstore.client import Client, ClientError, HistoryCompacted, WatchEvent
from kvstore.key_ranges import RESERVED_PREFIX
from quorumlog_cli.history.messages import kv_from
from quorumlog_cli.testing.control import TIMEOUT_S
from quorumlog_cli.testing.recorder import RESERVED_RANGE_DELETE, Recorder

VIOLATIONS_SHOWN: Final = 3

type Changes = Mapping[int, Sequence[WatchEvent]]
"""The store's events by revision. The check needs those that no response accounts for."""


class NotLinearizable(AssertionError):
    """No sequential order of the recorded calls is consistent with their timing and their responses."""


class Inconclusive(AssertionError):
    """The history could not be checked, so it may or may not be linearizable."""

    def __str__(self) -> str:
        return f"cannot determine whether the history is linearizable: {super().__str__()}"


async def check(recorder: Recorder, client: Client) -> str | None:
    """Check the history. Return a description of any stale reads, which are allowed, or else None.

    Raises NotLinearizable or Inconclusive. `client` must be unopened, and authorized to read all keys.
    """
    final = Recorder()
    final.attach(client)
    try:
        async with client:
            await client.get_prefix("")  # only a later read reveals a lost write
            calls, final_reads = recorder.operations(), final.operations()
            for number, read in enumerate(final_reads, len(calls)):
                read.id = read.process = number
            changes = await read_changes(client, missing_revisions([*calls, *final_reads]))
            live_leases = set(await client.lease_list())
    except (ClientError, TimeoutError) as error:
        raise Inconclusive(f"cannot read the store: {str(error) or 'timeout'}") from None
    if recorder.omissions:
        raise Inconclusive(f"the checker does not support {', or '.join(sorted(recorder.omissions))}")
    if not any(call.outcome == "ok" for call in calls):
        raise Inconclusive("no call succeeded. Only `client()` and `async_client()` calls are recorded")
    await asyncio.to_thread(judge, calls, final_reads, changes, live_leases, recorder.start_revision)
    current = [call for call in calls if call.id not in recorder.historical_reads]
    return await asyncio.to_thread(describe_stale_reads, current, changes or {})


async def read_changes(client: Client, revisions: Sequence[int]) -> Changes | None:
    """Return the events of the ascending `revisions` that exist so far, or None if any was compacted."""
    current = (await client.range("any", count_only=True)).header.revision
    revisions = [revision for revision in revisions if revision <= current]
    events: dict[int, list[WatchEvent]] = defaultdict(list)
    if revisions:
        watch = client.watch_prefix("", start_revision=revisions[0], prev_kv=True)
        try:
            async with asyncio.timeout(TIMEOUT_S), aclosing(watch):
                async for event in watch:
                    events[event.revision].append(event)
                    if event.revision >= revisions[-1] and not event.has_more:
                        break
        except HistoryCompacted:
            return None
    return {revision: events[revision] for revision in revisions} if events.keys() >= {*revisions} else None


def judge(
    calls: Sequence[Operation],
    final_reads: Sequence[Operation],
    changes: Changes | None,
    live_leases: Collection[int],
    start_revision: int = 0,
) -> None:
    """Check the calls against the store's `changes`, which are None if they were compacted. Raises
    NotLinearizable or Inconclusive."""
    is_compacted, changes = changes is None, changes or {}
    calls = _fill_in_results(calls, changes)
    used, lease_ends = _UsedKeys(calls), _find_lease_ends(calls, changes, live_leases)
    external: dict[int, Effects] = {}
    records: dict[int, dict[bytes, bytes | None]] = {}
    for revision, events in changes.items():
        effects = _effects(events)
        if revision <= start_revision or revision in lease_ends or not any(key in used for key in effects):
            external[revision] = effects
        else:
            records[revision] = {key: kv.value if kv else None for key, kv in effects.items()}
    try:
        violations = check_revisions([*calls, *final_reads], records=records, external=external)
    except Undecided as error:
        raise Inconclusive(f"the search reached its limit: {error}") from None
    if not violations:
        return
    text = "\n".join(_describe(violation, calls[0].call_ns) for violation in violations[:VIOLATIONS_SHOWN])
    if is_compacted:
        raise Inconclusive(f"the store has compacted the revisions that might explain this:\n{text}")
    if violations[0].kind == "gap":
        raise Inconclusive(
            "either an unrecorded client wrote to the same keys, or a write was applied twice, or "
            f"a refused write was applied:\n{text}"
        )
    raise NotLinearizable(f"the history is not linearizable:\n{text}")


def describe_stale_reads(calls: Sequence[Operation], changes: Changes) -> str | None:
    """Describe the serializable reads that missed a change. Return None if there are none."""
    others = {revision: _effects(events) for revision, events in changes.items()}
    if not (reads := stale_reads(_fill_in_results(calls, changes), others)):
        return None
    lines = [f"    {operation_text(read, calls[0].call_ns)}" for read in reads[:VIOLATIONS_SHOWN]]
    count = "a serializable read was" if len(reads) == 1 else f"{len(reads)} serializable reads were"
    return "\n".join([f"{count} stale, which assert_linearizable allows:", *lines])


class _UsedKeys:
    """The keys that some call reads, compares or writes, except for the coordinator's."""

    def __init__(self, calls: Iterable[Operation]) -> None:
        self._keys: set[bytes] = set()
        self._ranges: set[tuple[bytes, bytes]] = set()
        for call in calls:
            txn = call.request
            for part in (*txn.compares, *txn.success, *txn.failure) if isinstance(txn, Txn) else (txn,):
                key, range_end = getattr(part, "key", b""), getattr(part, "range_end", b"")
                self._keys.add(key)
                if range_end:
                    self._ranges.add((key, range_end))

    def __contains__(self, key: bytes) -> bool:
        if key.startswith(RESERVED_PREFIX):
            return False
        return key in self._keys or any(is_in_range(key, *bounds) for bounds in self._ranges)


def _fill_in_results(calls: Sequence[Operation], changes: Changes) -> Sequence[Operation]:
    """Fill in the results of the writes whose error reported only the revision at which they applied.

    Such a write either created that revision, or ran later as a no-op. Replaying the history shows which is
    the case. The checker then verifies the result like any other, so it detects a write that did neither.
    """
    ok_calls = [call for call in calls if call.outcome == "ok"]
    pending: dict[int, list[Operation]] = defaultdict(list)
    for call in ok_calls:
        if call.result is None:
            pending[call.revision].append(call)
    writers = {call.revision: call for call in ok_calls if call.is_applied_write}
    completed = {call.id: call for call in calls}
    state: dict[bytes, Kv] = {}
    for revision in range(1, max(pending, default=0) + 1):
        if revision in writers:
            update(state, apply(state, writers[revision].request, revision)[1])
        elif revision in changes:
            actual = _effects(changes[revision])
            for call in pending[revision]:
                result, effects = apply(state, call.request, revision)
                if effects == actual and not _began_after_its_revision(call, ok_calls):
                    completed[call.id] = replace(call, result=result)
                    pending[revision].remove(call)
                    break
            update(state, actual)
        for call in pending[revision]:
            result, effects = apply(state, call.request, revision + 1)
            if any(key.startswith(RESERVED_PREFIX) for key in effects):
                raise Inconclusive(f"the checker does not support {RESERVED_RANGE_DELETE}")
            completed[call.id] = replace(call, result=result)
    return list(completed.values())


def _began_after_its_revision(call: Operation, ok_calls: Iterable[Operation]) -> bool:
    return any(
        other.revision >= call.revision and (other.return_ns or 0) < call.call_ns for other in ok_calls
    )


def _find_lease_ends(calls: Iterable[Operation], changes: Changes, live_leases: Collection[int]) -> set[int]:
    """Return the revisions at which a lease expired or was revoked. Such a revision only deletes keys of one
    lease, which no longer exists and which no later call saw."""
    last_seen: dict[int, int] = defaultdict(int)
    for call in calls:
        for part in (call.request, *result_kvs(call.result)):
            if isinstance(part, Put | Kv):
                last_seen[part.lease] = max(last_seen[part.lease], call.revision)
    ends: dict[int, int] = {}
    for revision, events in sorted(changes.items()):
        leases = {event.prev_kv.lease if event.kind == "DELETE" and event.prev_kv else 0 for event in events}
        lease = leases.pop() if len(leases) == 1 else 0
        if lease and lease not in live_leases and revision > last_seen[lease]:
            ends[lease] = revision  # a lease ends only once
    return set(ends.values())


def _effects(events: Iterable[WatchEvent]) -> Effects:
    return {event.kv.key: kv_from(event.kv) if event.kind == "PUT" else None for event in events}


def _describe(violation: Violation, origin_ns: int) -> str:
    calls = (f"    {operation_text(operation, origin_ns)}" for operation in violation.operations)
    return "\n".join((violation.text, *calls))

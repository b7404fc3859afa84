"""Checks the recorded calls for linearizability, with `kvstore.checking.revision_checker`.

The checker needs an explanation for each revision, but the recorded clients are not the only writers. So the
store's own history supplies three kinds of changes: those of the coordinator, the ends of leases, and those
to keys that no recorded call concerns. Any other change must come from a recorded call. If none explains it,
there is no verdict: another client's write looks just like a write that was applied twice.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import Final

from coordinator.storage.keys import PREFIX as COORDINATOR_PREFIX
from kvstore.checking.describe import operation_text
from kvstore.checking.history import Effects, Operation, Txn, is_in_range
from kvstore.checking.revision_checker import Undecided, Violation, check_revisions, missing_revisions
from kvstore.client import Client, ClientError, HistoryCompacted, WatchEvent
from quorumlog_cli.history.messages import kv_from
from quorumlog_cli.testing.control import TIMEOUT_S
from quorumlog_cli.testing.recorder import Recorder

VIOLATIONS_SHOWN: Final = 3


class NotLinearizable(AssertionError):
    """No order of the recorded calls agrees with their times and their responses."""


class Inconclusive(AssertionError):
    """The history could not be checked, so it may be right or wrong."""

    def __str__(self) -> str:
        return f"cannot judge whether the history is linearizable: {super().__str__()}"


async def check(recorder: Recorder, client: Client) -> None:
    """Raises NotLinearizable and Inconclusive. `client` is unopened, and may read all keys."""
    final = Recorder()
    final.attach(client)
    try:
        async with client:
            await client.get_prefix("")  # a lost write shows only if somebody reads afterwards
            calls, final_reads = recorder.operations(), final.operations()
            for number, read in enumerate(final_reads, len(calls)):
                read.id = read.process = number
            changes = await _changes(client, missing_revisions([*calls, *final_reads]))
    except (ClientError, TimeoutError) as error:
        raise Inconclusive(f"cannot read the store: {str(error) or 'timeout'}") from None
    if recorder.omissions:
        raise Inconclusive(f"the checker does not support {', or '.join(sorted(recorder.omissions))}")
    if not any(call.outcome == "ok" for call in calls):
        raise Inconclusive("no call succeeded. Only those of `client()` and `async_client()` are recorded")
    await asyncio.to_thread(_judge, calls, final_reads, changes)


async def _changes(client: Client, revisions: Sequence[int]) -> dict[int, list[WatchEvent]]:
    """Return the events of these ascending revisions; nothing if the first of them is compacted."""
    events: dict[int, list[WatchEvent]] = defaultdict(list)
    if revisions:
        watch = client.watch_prefix("", start_revision=revisions[0], prev_kv=True)
        with suppress(HistoryCompacted):
            async with asyncio.timeout(TIMEOUT_S), aclosing(watch):
                async for event in watch:
                    events[event.revision].append(event)
                    if event.revision >= revisions[-1] and not event.has_more:
                        break
    return {revision: events[revision] for revision in revisions if revision in events}


def _judge(
    calls: Sequence[Operation], final_reads: Sequence[Operation], changes: Mapping[int, Sequence[WatchEvent]]
) -> None:
    used = _UsedKeys(calls)
    external: dict[int, Effects] = {}
    records: dict[int, dict[bytes, bytes | None]] = {}
    for revision, events in changes.items():
        effects = {event.kv.key: kv_from(event.kv) if event.kind == "PUT" else None for event in events}
        if _is_lease_end(events) or not any(key in used for key in effects):
            external[revision] = effects
        else:
            records[revision] = {key: kv.value if kv else None for key, kv in effects.items()}
    try:
        violations = check_revisions([*calls, *final_reads], records=records, external=external)
    except Undecided as error:
        raise Inconclusive(f"the search reached its limit: {error}") from None
    if not violations:
        return
    text = "\n".join(_describe(each, calls[0].call_ns) for each in violations[:VIOLATIONS_SHOWN])
    if not changes.keys() >= set(missing_revisions([*calls, *final_reads])):
        raise Inconclusive(f"the store has compacted the revisions that might explain this:\n{text}")
    if violations[0].kind == "gap":
        raise Inconclusive(
            "either a client that is not recorded wrote to the same keys, or a write was applied twice, or "
            f"although it was refused:\n{text}"
        )
    raise NotLinearizable(f"the history is not linearizable:\n{text}")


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
        if key.startswith(COORDINATOR_PREFIX.encode()):
            return False
        return key in self._keys or any(is_in_range(key, *bounds) for bounds in self._ranges)


def _is_lease_end(events: Sequence[WatchEvent]) -> bool:
    return all(event.kind == "DELETE" and event.prev_kv and event.prev_kv.lease for event in events)


def _describe(violation: Violation, origin_ns: int) -> str:
    calls = (f"    {operation_text(operation, origin_ns)}" for operation in violation.operations)
    return "\n".join((violation.text, *calls))

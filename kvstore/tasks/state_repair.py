"""Repairs a member's damaged state with the help of the others (ADR 0045).

* A damaged value is fetched from any member that has it, verified, and replaced.
* If a command is blocked on a value that cannot be fetched, the state is rebuilt, provided that another
  member has compacted the value away or the local log is complete. In any other case a rebuild would not
  help, and the command keeps waiting.
* If a read needs a damaged value in a single-member cluster, the state is rebuilt if the log is complete.
* If the scrub finds a corrupt table, the state is rebuilt once a majority reports an intact state. Until
  then, this member keeps serving unless a request hits the corruption.
* If a snapshot does not fit next to the damaged state, that state is removed once a majority is intact.

To rebuild its state, the member exits and begins a new state at its next start, as after any corruption.
"""

import asyncio
import logging
from contextlib import suppress
from functools import partial
from typing import Final

from kvstore.errors import ApiError
from kvstore.snapshots import queries
from kvstore.storage.damage import POLL_S, ValueId
from kvstore.storage.errors import StateError
from kvstore.store import Store
from raft import Node, NodeId, QueryFailed

logger = logging.getLogger(__name__)

BATCH_VALUES_MAX: Final = 64
BATCH_BYTES_MAX: Final = 1024 * 1024
"""Limits per round, so that an urgent value does not wait long for the next round."""

QUERY_TIMEOUT_S: Final = 1.5
QUERY_BYTES_PER_S: Final = 128 * 1024
"""A query times out after `QUERY_TIMEOUT_S` plus the transfer time of its values at this rate."""

RETRY_S = 0.5
RETRY_S_MAX: Final = 10.0
"""Backoff after a round without progress."""

REBUILD_AFTER_S = 5.0
"""How long a command waits for a value before a rebuild is considered. A member that has the value may only
have been slow."""


class StateRepair:
    """The task that repairs a member's state. Create this as soon as the node has started: the replay of its
    log may already need a value."""

    def __init__(self, store: Store, node: Node) -> None:
        self._store = store
        self._node = node
        self._damage = store.damage
        self._woken = asyncio.Event()
        self._damage.wake_repair = partial(asyncio.get_running_loop().call_soon_threadsafe, self._woken.set)
        self._awaited: ValueId | None = None
        self._awaited_since_s = 0.0
        self._last_problem: str | None = None

    async def run(self) -> None:
        store, damage, retry_s = self._store, self._damage, RETRY_S
        repaired_count = damage.repaired
        try:
            while True:
                self._woken.clear()
                # the store has failed or closed, and has already reported it
                with suppress(ApiError, StateError):
                    if await self._repair_round():
                        retry_s = RETRY_S
                        await asyncio.sleep(POLL_S)
                        continue
                    if repaired_count != damage.repaired:
                        repaired_count = damage.repaired
                        store.finish_repairs()
                has_work = damage.values or damage.table_corruption or damage.blocks_snapshot
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._woken.wait(), retry_s if has_work else None)
                retry_s = min(2 * retry_s, RETRY_S_MAX) if has_work else RETRY_S
        finally:
            damage.wake_repair = None

    async def _repair_round(self) -> bool:
        """Run one repair round. Return whether another should follow immediately."""
        store, damage = self._store, self._damage
        if damage.table_corruption and await self._is_majority_intact() and damage.table_corruption:
            store.mark_corrupt(damage.table_corruption)
        if damage.blocks_snapshot and await self._is_majority_intact():
            logger.warning("removing the damaged state to make room for a snapshot: a majority is intact")
            await asyncio.to_thread(store.remove_damaged)
        batch = self._next_batch()
        missing = [value for value in batch if store.is_damaged(value)]
        for value in set(batch).difference(missing):
            damage.remove(value)
        missing, compacted_on_peers = await self._fetch(missing)
        for value in missing:
            damage.postpone(value)
        if damage.requested in missing and len(self._node.members) == 1 and self._has_complete_log():
            store.mark_corrupt("a request needs a damaged value, of which only the log has a copy")
        if damage.awaited is None:
            self._awaited = None
        elif damage.awaited in missing:
            self._rebuild_if_stuck(is_compacted_on_peer=damage.awaited in compacted_on_peers)
        return len(missing) < len(batch) or False in damage.values.values()

    def _next_batch(self) -> list[ValueId]:
        batch: list[ValueId] = []
        size_bytes = 0
        for value in self._damage.values:
            if len(batch) >= BATCH_VALUES_MAX or size_bytes >= BATCH_BYTES_MAX:
                break
            batch.append(value)
            size_bytes += len(value.key) + value.length
        return batch

    async def _fetch(self, values: list[ValueId]) -> tuple[list[ValueId], set[ValueId]]:
        """Repair `values` from the other members. Return those that remain corrupt, and those that a peer has
        compacted and so can supply only through a snapshot."""
        compacted: set[ValueId] = set()
        problems = []
        for member in self._reachable():
            if not values:
                break
            size_bytes = sum(len(value.key) + value.length for value in values)
            try:
                replies = await self._query_member(member, [*map(queries.value_query, values)], size_bytes)
            except QueryFailed as error:
                problems.append(str(error))
                continue
            missing = []
            for value, reply in zip(values, replies, strict=True):
                if not await self._replace(value, reply):
                    missing.append(value)
                if reply == queries.COMPACTED:
                    compacted.add(value)
            if repaired := len(values) - len(missing):
                logger.warning("damaged values repaired with copies from member %x: %d", member, repaired)
            problems.append(f"member {member:x} has no intact copy")
            values = missing
        self._report("; ".join(problems) or "no other member is connected", values)
        return values, compacted

    async def _replace(self, value: ValueId, reply: bytes) -> bool:
        stored = reply[len(queries.YES) :]
        if not (reply.startswith(queries.YES) and value.matches(stored)):
            return False
        while not self._store.replace_value(value, stored):  # noqa: ASYNC110  # a thread is flushing
            await asyncio.sleep(POLL_S)
        return True

    def _report(self, problem: str, values: list[ValueId]) -> None:
        if not self._damage.values:
            self._last_problem = None
        elif values and problem != self._last_problem:
            self._last_problem = problem
            logger.error("a damaged value cannot be repaired now: %s. See `quorumlog doctor`", problem)

    def _rebuild_if_stuck(self, *, is_compacted_on_peer: bool) -> None:
        awaited, now_s = self._damage.awaited, asyncio.get_running_loop().time()
        assert awaited is not None
        if awaited != self._awaited:
            self._awaited, self._awaited_since_s = awaited, now_s
            logger.error(
                "applying is blocked: the next write needs the value of revision %d", awaited.revision
            )
        can_rebuild = self._has_complete_log() or (is_compacted_on_peer and self._node.leader)
        if can_rebuild and now_s - self._awaited_since_s >= REBUILD_AFTER_S:
            self._store.mark_corrupt(f"a write needs the damaged value of revision {awaited.revision}")

    def _has_complete_log(self) -> bool:
        return self._node.status().first_index == 1 and not self._store.base

    async def _is_majority_intact(self) -> bool:
        """Whether the other voters that report an intact state are a majority of all voters."""
        voters = {node_id for node_id, member in self._node.members.items() if not member.is_learner}
        # A member that lost its state has an empty one, so require an index from which the local log can
        # continue.
        query, intact = queries.intact_query(max(self._node.status().first_index - 1, 1)), 0
        for member in voters.intersection(self._reachable()):
            with suppress(QueryFailed):
                intact += await self._query_member(member, [query]) == [queries.YES]
        return intact > len(voters) // 2

    def _reachable(self) -> list[NodeId]:
        """Return the other members that are connected, the leader first: it is the least likely to lag."""
        node = self._node
        connected = node.status().connected.intersection(node.members)
        return sorted(connected, key=lambda member: (member != node.leader, member))

    async def _query_member(self, member: NodeId, requests: list[bytes], size_bytes: int = 0) -> list[bytes]:
        timeout_s = QUERY_TIMEOUT_S + size_bytes / QUERY_BYTES_PER_S
        return await self._node.query_member(member, requests, timeout_s=timeout_s)

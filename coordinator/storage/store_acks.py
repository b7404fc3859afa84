"""Implements the ack barrier (`coordinator.acks`) on the Raft node of this process."""

from __future__ import annotations

import asyncio

from coordinator.acks import Ack, Verdict
from coordinator.storage.store_kv import write_timeout_s
from raft import Node, PolicyUnmet, RaftError, WaitPoint


class StoreAcks:
    """Callers in the same iteration of the event loop share one barrier of the node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._next: asyncio.Task[Ack | None] | None = None
        """The barrier that is about to begin. One that has begun may not cover what a caller has seen."""

    async def barrier(self) -> Ack | None:
        if not self._node.is_ack_policy_on:
            return None
        if self._next is None:
            self._next = asyncio.create_task(self._wait())
        return await asyncio.shield(self._next)

    async def _wait(self) -> Ack | None:
        self._next = None
        try:
            result = await self._node.ack_barrier(timeout_s=write_timeout_s(self._node))
        except PolicyUnmet as error:
            return self._unmet(error)
        except RaftError as error:
            return Ack(Verdict.UNKNOWN, detail=str(error))
        if result.state is None:  # the policy has been turned off
            return None
        if result.is_met:
            return Ack(Verdict.MET, result.acked, result.needed, result.state.value)
        detail = "only a majority is required until the missing members are back"
        return Ack(Verdict.DEGRADED, result.acked, result.needed, result.state.value, detail)

    def _unmet(self, error: PolicyUnmet) -> Ack | None:
        if error.state is None:
            return None
        ack = Ack(Verdict.UNMET, error.acked, error.needed, error.state.value, error.shortfall)
        if not error.is_known:
            return ack._replace(verdict=Verdict.UNKNOWN, detail="the leader changed, or this node stopped")
        wait_point = self._node.acks.settings.policy.wait_point
        return ack._replace(is_before_apply=wait_point is WaitPoint.BEFORE_APPLY)

"""Pending leadership transfers, and the callers that wait for them."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from raft.core.errors import RaftError, Stopping, TransferFailed
from raft.core.ready import SoftState
from raft.core.types import NO_NODE, NodeId, Term


class _Waiter(NamedTuple):
    future: asyncio.Future[None]
    target: NodeId
    term: Term


class TransferWaiters:
    """Waiting callers, each with the target it asked for. Owned by Group."""

    def __init__(self) -> None:
        self._waiting: list[_Waiter] = []

    def wait(self, target: NodeId, term: Term, loop: asyncio.AbstractEventLoop) -> asyncio.Future[None]:
        """Wait until `target` leads a later term than `term`, in which this node leads."""
        future: asyncio.Future[None] = loop.create_future()
        self._waiting.append(_Waiter(future, target, term))
        return future

    def answer_ended(self, state: SoftState, transfer_target: NodeId, own_id: NodeId) -> None:
        """Resolve the transfers that have ended, given the leader known here and the target of the transfer
        in progress."""
        if not self._waiting:
            return
        waiting, self._waiting = self._waiting, []
        for waiter in waiting:
            if waiter.future.done():
                continue
            if state.term > waiter.term and state.leader == waiter.target:
                waiter.future.set_result(None)
            elif error := _failure(waiter, state, transfer_target, own_id):
                waiter.future.set_exception(error)
            else:
                self._waiting.append(waiter)

    def fail_all(self, fault: BaseException | None = None) -> None:
        """Fail all pending transfers, because this node is stopping. `fault` is the fatal error, if any."""
        waiting, self._waiting = self._waiting, []
        for waiter in waiting:
            if not waiter.future.done():
                waiter.future.set_exception(Stopping.after(fault))


def _failure(waiter: _Waiter, state: SoftState, transfer_target: NodeId, own_id: NodeId) -> RaftError | None:
    """Return why a transfer failed; None if it is still in progress."""
    if state.term > waiter.term and state.leader != NO_NODE:
        whom = "this member leads again" if state.leader == own_id else f"{state.leader:x} leads now"
        return TransferFailed(f"leadership went elsewhere: {whom}")
    # Another transfer may have begun in the very turn that ended this one.
    if state.term == waiter.term and transfer_target != waiter.target:
        return TransferFailed(f"{waiter.target:x} did not take over within an election timeout")
    return None

"""Submits the calls of simulated clients to a node, and passes the responses back to the clients."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

from raft.core.acks.types import AckStage
from raft.core.errors import AcksMissing, NotLeader, Overloaded, ProposalTooLarge, RaftError, Stopping
from raft.core.ready import Role
from raft.semisync.requests import AckedResult, AckRequest, PolicyUnmet
from raft.testing.checkers.acknowledgements import AckChecker
from raft.testing.checkers.linearizability import Operation
from raft.testing.nodes.instrumented import Boxed
from raft.testing.nodes.state_machine import Origin
from raft.testing.world.event_loop import TICK_S
from raft.testing.world.interface import World

if TYPE_CHECKING:
    from raft.testing.actors.clients import Client
    from raft.testing.nodes.node import SimNode

ACK_REQUESTS_SHARE = 0.4
"""In runs with ack policies, the share of the writes that carry their own acknowledgement requirement."""


def draw_ack_request(world: World, random: Random) -> AckRequest | None:
    """Draw the acknowledgements that one write requests, if any."""
    if not world.profile.acks.change_ticks or random.random() >= ACK_REQUESTS_SHARE:
        return None
    return AckRequest(
        replicas=random.choice((0, 1, 1, 2)),
        stage=random.choice((None, None, AckStage.PERSISTED, AckStage.APPLIED)),
        timeout_ms=random.choice((None, 50, 500, 3000)),
    )


@dataclass(eq=False, slots=True)
class _Call:
    operation: Operation
    client: Client
    future: asyncio.Future[Any] | None = None
    """None until the call reaches the node."""
    ack_request: AckRequest | None = None


class ClientCalls:
    """The calls that are pending in one run of a node's process."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._open: dict[int, _Call] = {}
        self._acks = AckChecker(node.world)

    def begin(self, operation: Operation, client: Client, command: bytes) -> None:
        call = self._open[operation.number] = _Call(operation, client)
        self._node.loop.post(self._submit, call, command)

    def all_calls(self) -> list[tuple[Client, Operation]]:
        return [(call.client, call.operation) for call in self._open.values()]

    def give_up(self, operation: Operation) -> bool:
        """Forget a call whose client has timed out. Return whether it definitely had no effect."""
        call = self._open.pop(operation.number, None)
        if call is not None and call.future is not None:
            call.future.cancel()
            return operation.write is None
        return operation.write is None or call is not None

    def _submit(self, call: _Call, command: bytes) -> None:
        if call.operation.number not in self._open:
            return
        node, profile = self._node, self._node.world.profile
        # Half of the calls reach the node's deadline before the client times out.
        ticks = 10_000 if node.world.faults_stopped else profile.timeout_ticks * (0.25 + node.random.random())
        try:
            if call.operation.write is None:
                barrier = node.node.read_barrier(timeout_s=ticks * TICK_S)
                call.future = node.loop.create_task(barrier)
            else:
                call.ack_request = ack_request = draw_ack_request(node.world, node.random)
                if ack_request is None:
                    call.future = node.node.propose_nowait(command, timeout_s=ticks * TICK_S)
                else:
                    node.world.counts["writes_with_ack_requests"] += 1
                    call.future = node.node.propose_acked_nowait(
                        command, timeout_s=ticks * TICK_S, ack=ack_request
                    )
                call.operation.origin = Origin(node.core.run_id, node.driver.proposals._sequence)
        except RaftError as error:
            self._on_error(call, error)
        else:
            call.future.add_done_callback(partial(self._on_answer, call))

    def _on_answer(self, call: _Call, future: asyncio.Future[Any]) -> None:
        if future.cancelled() or self._node.loop.is_dead:
            return
        error = future.exception()
        if self._open.get(call.operation.number) is not call:
            return
        if isinstance(error, RaftError) and not isinstance(error, PolicyUnmet):
            self._on_error(call, error)
            return
        if error is not None and not isinstance(error, PolicyUnmet):
            raise error
        del self._open[call.operation.number]
        node, world = self._node, self._node.world
        if node.replaced_disks.history is not None:
            world.counts["answers_of_a_second_history"] += 1
            call.client.connection_lost(call.operation)
            return
        if call.operation.write is not None:
            answer = error or future.result()
            self._acks.check_answer(call.operation, call.ack_request, answer)
            boxed = answer.result if isinstance(answer, PolicyUnmet | AckedResult) else answer
            assert isinstance(boxed, Boxed)
            call.client.write_returned(call.operation, boxed.result)
            return
        if node.core.role is not Role.LEADER:
            world.counts["reads_served_by_followers"] += 1
        call.client.read_returned(call.operation, world.application.read(node.machine, call.operation.key))

    def _on_error(self, call: _Call, error: RaftError) -> None:
        del self._open[call.operation.number]
        self._node.world.counts["writes_refused_for_acks"] += isinstance(error, AcksMissing)
        if isinstance(error, AcksMissing | NotLeader | Overloaded | ProposalTooLarge | Stopping):
            call.client.refused(call.operation)
        else:
            call.client.connection_lost(call.operation)

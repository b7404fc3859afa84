"""The real coordinator without its executor. It stores transactions but calls no participants, so a test
can put a transaction into any state and find it unchanged."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest.mock import patch

from coordinator.api.bodies import read_transaction
from coordinator.api.fields import Fields
from coordinator.coordinator import Coordinator
from coordinator.execution.executor import Executor
from coordinator.participants.reports import Participant
from coordinator.storage import encoding, keys, records
from coordinator.storage.kv import Write
from coordinator.transaction import Attempt, Call, CallKey, Result, Status, Transaction
from tests.support.coordinator.world import Node, World

CREATED_UNIX_MS = 1_766_199_999_123
CLOCK_BEHIND_MS = 5_000
"""The fixed difference between Unix time and the coordinator's clock, which is behind."""
FAILING = Participant(
    "http://a.example:80", False, 1, 64, 5, 3, "connection refused", 1_767_225_600_000, 1_767_225_630_000
)
REPORTED = {"executor": ("n2", 7), "executors": ("n2", "n1"), "participants": (FAILING,)}
"""The part of the coordinator's state that only executors would supply."""


@asynccontextmanager
async def idle_coordinator(unix_ms: int = CREATED_UNIX_MS) -> AsyncIterator[Coordinator]:
    """Run a coordinator whose wall clock begins at `unix_ms`."""
    world = World()
    world.nodes = [node := Node(world, "n1")]
    node.wall_clock_ahead_ms = unix_ms - node.deps.unix_ms()
    coordinator, state = node.coordinator, node.coordinator.state
    coordinator.state = lambda: replace(state(), **REPORTED)
    coordinator.unix_ms = lambda at: at and at + CLOCK_BEHIND_MS
    with patch.object(Executor, "run", lambda _: asyncio.Event().wait()):
        await node.start()
    try:
        yield coordinator
    finally:
        await node.stop()


def submitted(body: dict, unix_ms: int = CREATED_UNIX_MS) -> Transaction:
    """Return the transaction that submitting this body at that time would create."""
    transaction = read_transaction(Fields(body, ""), lambda url: None)
    transaction.status = Status.SUBMITTED
    transaction.created_unix_ms = transaction.updated_unix_ms = unix_ms
    transaction.began = transaction.due = unix_ms - CLOCK_BEHIND_MS
    return transaction


def backing_off(transaction: Transaction) -> Transaction:
    """Let the first action of a transaction have timed out once. It is retried after 10 s."""
    call = Call(attempts=1, failures=1, retry_at=transaction.began + 10_000, last_result=Result.TIMEOUT)
    transaction.calls[CallKey("01", "action")] = call
    return transaction


async def store(coordinator: Coordinator, transaction: Transaction, timeline: Iterable[Attempt] = ()) -> None:
    """Store a new transaction, or replace the state of an existing one."""
    stored = await records.read(coordinator.kv, transaction.gid) or records.Stored(transaction)
    stored.transaction = transaction
    assert await coordinator.kv.write(stored.update(timeline))


async def pause(coordinator: Coordinator) -> None:
    """Mark the store as another cluster's, as after a restore."""
    foreign = encoding.encode({"version": encoding.VERSION, "cluster": "another"})
    await coordinator.kv.write(Write(puts={keys.FORMAT: foreign}))

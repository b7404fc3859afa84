"""Simulated members: raft.Node with the store, and what `quorumlog serve` runs beside it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any, Final

from kvstore import (
    ApiContext,
    ApiError,
    ApiSettings,
    LeaseExpiry,
    Store,
    allow_put_batches,
    build_methods,
    publish_member,
)
from kvstore.mvcc.hashing import hash_all
from kvstore.server import Method, answer, answer_bidi
from kvstore.server.grpc_server import IGNORED_METADATA
from kvstore.slices import run_at_once
from kvstore.storage.errors import StateFailed
from raft import Command, SnapshotMachine, SnapshotSource, StateMachine, Stopping
from raft.core.types import Entry, NodeId
from raft.testing import Violation
from raft.testing.nodes.runtime_node import RuntimeNode
from tests.kvstore.simulation.connections import Call
from tests.support.kvstore.replicas import LocalCall

FLUSH_BYTES: Final = 4000
"""Small, so that logs are cut soon, and members that were away need snapshots."""

SETTINGS: Final = ApiSettings(election_timeout_s=1.0)
"""Allows short leases."""


class _Store(Store):
    def apply(self, commands: Sequence[Command], applied_index: int) -> Sequence[object]:
        """Delay batches, as under a real node. The simulator does not call `apply_sliced`."""
        return run_at_once(self._apply_group(commands, applied_index))


class Stores:
    """An Application (raft/testing/world/interface.py): a store on each member."""

    is_durable = True

    def __init__(self, root: Path) -> None:
        self._root = root
        self._paths: dict[NodeId, Path] = {}
        self._open: dict[NodeId, Store] = {}
        self._hashes: dict[int, tuple[int, int]] = {}
        """By applied index: the hash of the first state that was seen there, and its revision."""

    def open_machine(self, node_id: NodeId) -> StateMachine:
        path = self._paths.setdefault(node_id, self._root / f"{node_id}-1")
        store = self._open[node_id] = _Store(str(path), flush_bytes=FLUSH_BYTES)
        return store

    def crashed(self, node_id: NodeId) -> None:
        """Close what the process had open, without the flush of a regular end."""
        store = self._open.pop(node_id, None)
        if store is not None:
            store._failure = store._failure or StateFailed(str(self._paths[node_id]), "killed")
            store.close()

    def lose_state(self, node_id: NodeId) -> None:
        if old := self._paths.get(node_id):
            name, _, number = old.name.partition("-")
            self._paths[node_id] = self._root / f"{name}-{int(number) + 1}"

    def check_state(self, node_id: NodeId, machine: StateMachine, what: str) -> None:
        assert isinstance(machine, Store)
        view = machine._view()
        found = run_at_once(hash_all(view)), machine.revision
        view.close()
        if self._hashes.setdefault(machine.applied_index, found) != found:
            detail = f"node {node_id}: {what} differs from another member's at {machine.applied_index}"
            raise Violation("state_follows_the_log", detail)

    def check_applied(
        self, node_id: NodeId, machine: StateMachine, entries: Sequence[Entry], results: Sequence[object]
    ) -> None:
        """Do nothing: the judge compares all that clients were told."""

    def open_snapshot(self, node_id: NodeId, machine: SnapshotMachine) -> SnapshotSource:
        return machine.open_snapshot()

    def read(self, machine: StateMachine, key: int) -> int:
        raise AssertionError("these clients ask the services")

    def close(self) -> None:
        for node_id in list(self._open):
            self.crashed(node_id)


class _DirectCall:
    """Fits kvstore.server.calls.DirectCall."""

    def __init__(self, call: Call, fall_back: Callable[[Call], None]) -> None:
        self._call = call
        self._fall_back = fall_back
        self._cancelled: Callable[[], None] = lambda: None
        self.is_over = False

    def time_left_s(self) -> None:
        return None

    def metadata(self, key: str) -> str | None:
        return dict(self._call.metadata).get(key)

    def answer(self, reply: bytes, trailers: object = ()) -> None:
        self._end(self._call.answer, reply)

    def fail(self, failure: ApiError) -> None:
        self._end(self._call.end, failure)

    def fall_back(self, waited_s: float) -> None:
        self._end(self._fall_back, self._call)

    def when_cancelled(self, callback: Callable[[], None]) -> None:
        self._cancelled = callback

    def cancel(self) -> None:
        """The client has gone."""
        self._end(self._cancelled)

    def _end(self, act: Callable[..., object], *arguments: Any) -> None:
        if not self.is_over:
            self.is_over = True
            act(*arguments)


class Member(RuntimeNode):
    def _begin_life(self) -> None:
        super()._begin_life()
        self._calls: dict[Call, None] = {}

    def _serve(self) -> None:
        store: Any = self.machine
        replica: Any = self.node
        context = ApiContext(store, replica, SETTINGS)
        self._methods = build_methods(context)
        store.start()
        expiry = LeaseExpiry(context, now_s=self.world.now_s, sleep=asyncio.sleep)  # type: ignore[attr-defined]
        self.loop.create_task(expiry.run())
        self.loop.create_task(self._publish(context))

    async def _publish(self, context: ApiContext) -> None:
        with suppress(Stopping, ApiError):
            await publish_member(context, f"n{self.node_id}", ())
            await allow_put_batches(context)

    def _end_process(self) -> None:
        super()._end_process()
        for call in self._calls:
            call.lost()
        self._calls.clear()

    # Calls of clients

    def take(self, call: Call) -> None:
        self._calls[call] = None
        self.loop.post(self._begin, call)

    def cancel(self, call: Call) -> None:
        self._calls.pop(call, None)
        if call.task is not None:
            call.task.cancel()

    def _begin(self, call: Call) -> None:
        if call in self._calls and not self._answers_directly(call):
            self._answer_in_task(call)

    def _answer_in_task(self, call: Call) -> None:
        call.task = self.loop.create_task(self._answer(call))

    def _answers_directly(self, call: Call) -> bool:
        """Do as the gRPC server does with simple requests."""
        direct = getattr(self._methods[call.path], "direct", None)
        if direct is None or any(key not in IGNORED_METADATA for key, _ in call.metadata):
            return False
        call.task = _DirectCall(call, self._answer_in_task)
        return bool(direct(call.request_bytes, call.task))

    async def _answer(self, call: Call) -> None:
        try:
            async with aclosing(self._replies(call)) as replies:
                async for reply in replies:
                    await call.tell(reply)
        except ApiError as error:
            call.end(error)
        finally:
            self._calls.pop(call, None)

    async def _replies(self, call: Call) -> AsyncGenerator[bytes, None]:
        method = self._methods[call.path]
        if isinstance(method, Method):
            yield await answer(method, LocalCall(call.request_bytes, call.metadata))
            return

        async def requests() -> AsyncGenerator[bytes, None]:
            yield call.request_bytes

        async with aclosing(answer_bidi(method, requests(), LocalCall(metadata=call.metadata))) as replies:
            async for reply in replies:
                yield reply

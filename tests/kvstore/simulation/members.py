"""Simulated members: raft.Node with the store, and what `quorumlog serve` runs beside it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from kvstore import (
    ApiContext,
    ApiError,
    ApiSettings,
    LeaseExpiry,
    Store,
    adopt_newest_format,
    allow_put_batches,
    build_methods,
    publish_member,
)
from kvstore.mvcc.hashing import hash_all
from kvstore.slices import run_at_once
from kvstore.storage.errors import StateFailed
from raft import Command, SnapshotMachine, SnapshotSource, StateMachine, Stopping
from raft.core.types import Entry, NodeId
from raft.testing import Violation
from raft.testing.runtime.node import RuntimeNode
from raft.testing.world.clock import TICK, Time
from tests.support.kvstore.channel import Server

FLUSH_BYTES: Final = 4000
"""Small, so that logs are cut soon, and members that were away need snapshots."""

LATENCY: Final[Time] = TICK // 50
"""Between a client and a member, in each direction."""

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


class Member(RuntimeNode):
    server: Server | None = None
    """None while the member is down."""

    def _serve(self) -> None:
        store: Any = self.machine
        replica: Any = self.node
        context = ApiContext(store, replica, SETTINGS)
        send = partial(self.world.clock.call_later, LATENCY)
        self.server = Server(
            build_methods(context), self.world.counts, to_server=partial(send, self.loop.post), to_client=send
        )
        store.start()
        expiry = LeaseExpiry(context, now_s=self.world.now_s, sleep=asyncio.sleep)  # type: ignore[attr-defined]
        self.loop.create_task(expiry.run())
        self.loop.create_task(self._publish(context))

    async def _publish(self, context: ApiContext) -> None:
        with suppress(Stopping, ApiError):
            await publish_member(context, f"n{self.node_id}", ())
            await adopt_newest_format(context)
            await allow_put_batches(context)

    def _end_process(self) -> None:
        super()._end_process()
        if self.server is not None:
            self.server.kill()
            self.server = None

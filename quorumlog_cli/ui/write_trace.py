"""Measures when each node stored a write, by polling the leader while the write is in flight.

Times are relative to when the write was sent. They are upper bounds, since each event is observed after it
happens. Nothing is reported for a write whose entry is indistinguishable from another client's.
"""

import asyncio
import math
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

from quorumlog_cli.cluster.node import Node
from quorumlog_cli.ui.states import Entry, Json, Replication, observe
from quorumlog_server.faults.client import AskError

INTERVAL_S_MIN: Final = 0.002
INTERVAL_SHARE: Final = 0.05
"""The poll interval as a fraction of the time elapsed. A five-second write needs about 120 samples."""
AMBIGUOUS_S: Final = 0.05
"""An equal entry that appears within this time of the first could be the traced write. A later one is not."""
LEADER_LAG_S_MAX: Final = 2.0
"""How long to keep polling after the acknowledgement: a follower may see a commit before the leader does."""


class WriteTrace:
    def __init__(self, leader: Node, nodes: Sequence[Node], description: str) -> None:
        """Prepare to trace the write whose log entry will have this `description`."""
        self._leader = leader
        self._nodes = nodes
        self._description = description
        self._last_index = sys.maxsize
        self._start_s = 0.0
        self._entries: set[Entry] = set()
        self._first_seen_s = math.inf
        self._samples: list[tuple[float, int, Replication]] = []
        """Tuples of elapsed time, the leader's term, and replication progress."""

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Trace the write that the body makes."""
        await self._sample()
        self._start_s = time.monotonic()
        polling = asyncio.create_task(self._poll())
        try:
            yield
            await self._wait_for_majority()
        finally:
            polling.cancel()
            await asyncio.wait([polling])
            await self._sample()

    async def _wait_for_majority(self) -> None:
        end_s = time.monotonic() + LEADER_LAG_S_MAX
        await self._sample()
        while time.monotonic() < end_s:
            if (trace := self.result()) is None or trace["majority_ms"] is not None:
                return
            await asyncio.sleep(INTERVAL_S_MIN)

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(max(INTERVAL_S_MIN, (time.monotonic() - self._start_s) * INTERVAL_SHARE))
            await self._sample()

    async def _sample(self) -> None:
        with suppress(AskError):  # on failure, only the write's own response is shown
            report = await observe(self._leader, self._nodes, self._last_index)
            self._last_index = report.state.last_index
            if time.monotonic() < self._first_seen_s + AMBIGUOUS_S:
                self._entries.update(entry for entry in report.entries if entry.text == self._description)
            if self._entries:
                self._first_seen_s = min(self._first_seen_s, time.monotonic())
            if (replication := report.state.replication) is not None:
                self._samples.append((time.monotonic() - self._start_s, report.state.term, replication))

    def result(self) -> Json | None:
        if len(self._entries) != 1:
            return None
        [entry] = self._entries

        def first_ms(get_index: Callable[[Replication], int | None]) -> int | None:
            for elapsed_s, term, replication in self._samples:
                if term == entry.term and (get_index(replication) or 0) >= entry.index:
                    return math.ceil(elapsed_s * 1000)
            return None

        def stored_ms(node: Node) -> int | None:
            return first_ms(lambda replication: replication.persisted.get(node.name))

        return {
            "index": entry.index,
            "term": entry.term,
            "stored_ms": {node.name: ms for node in self._nodes if (ms := stored_ms(node)) is not None},
            "majority_ms": first_ms(lambda replication: replication.majority_index),
            "policy_ms": first_ms(lambda replication: replication.policy_index),
        }

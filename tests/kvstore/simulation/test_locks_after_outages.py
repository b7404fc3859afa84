"""After an outage nobody waits for a dead holder, and a living one never has company."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from unittest import mock

import pytest

from kvstore.client import Client, LeaseLost
from raft import Node
from raft.testing import Result
from tests.kvstore.simulation import world
from tests.soak.watch_and_lock_clients import TTLS_S, Worker, Writer

NAME = b"locks/0"

SEED = 952
"""About one seed in twenty has the right outage. If nodes change their order of events, look for another."""


class Candidate(Worker):
    """Holds the lock through outages, as long as it can, or dies."""

    async def work(self, client: Client) -> None:
        with suppress(LeaseLost):
            async with client.lock(NAME, ttl_s=self.random.choice(TTLS_S)) as lock:
                inside = self.told.inside
                if NAME in inside:
                    self.told.problems.append(f"{lock.token} has the lock, and {inside[NAME]} too")
                inside[NAME] = lock.token
                self.told.counts["locks taken"] += 1
                try:
                    await asyncio.sleep(self.random.uniform(0, 15))
                finally:
                    if inside.get(NAME) == lock.token:
                        del inside[NAME]
                if self.random.random() < 0.5:
                    lock.abandon()  # as if its process had been killed


def run() -> Result:
    """A run in which a leader may end the lock of a living holder."""
    with mock.patch.object(world, "CLIENTS", (Writer, *[Candidate] * 4)):
        return world.run_store_seed(SEED, steps=2000)


def test_a_living_holder_has_no_company() -> None:
    result = run()
    assert not result.violation, result.detail


@pytest.mark.slow
def test_ending_its_lease_too_early_is_found() -> None:
    with mock.patch.object(Node, "quiet_s", 1e9):
        assert "has the lock, and" in run().detail

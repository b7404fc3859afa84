"""With the settings in deploy/ and a steady load, the store stops growing after a week and a day."""

import asyncio
import random
import re
from collections import deque
from pathlib import Path
from uuid import UUID

import pytest

from coordinator.storage import keys
from coordinator.transaction import Status
from kvstore.tasks.auto_compaction import PeriodicPolicy
from quorumlog_server.member.parts import TRANSACTIONS_COMPACTION
from tests.coordinator.workflows.worker_requests import DONE, append, begin
from tests.support import ROOT
from tests.support.coordinator import world as world_module
from tests.support.coordinator.world import World, saga, virtually
from tests.support.members import config_for

DAY_S = 86_400
PAIRS_A_DAY = 12
"""Of a saga and a workflow."""


def deployed_flags() -> list[str]:
    manifest = (ROOT / "deploy" / "kubernetes.yaml").read_text()
    listening = "--listen-coordinator-urls=http://127.0.0.1:1"  # it is never started
    pattern = r"^ +- (--(?:auto-compaction-\w+|coordinator-[\w-]*retention)=\S+)"
    return [listening, *re.findall(pattern, manifest, re.M)]


class History:
    """The old versions that a store keeps, and compacts by the real policy."""

    def __init__(self, world: World, retention_s: int) -> None:
        self._disk, self._policy, self._now_s = world.disk, PeriodicPolicy(retention_s, 0), 0.0
        self._sizes: dict[str, int] = {}
        self._old: deque[tuple[int, int]] = deque()
        """The revision that has replaced each version, and its size."""
        world.disk.followers.append((keys.PREFIX, self._receive, ()))

    def _receive(self, changes) -> None:
        for key, value, revision in changes:
            self._old.append((revision, self._sizes.pop(key, 0)))
            if value is not None:
                self._sizes[key] = len(key) + len(value)

    def pass_time(self, seconds: float) -> None:
        policy = self._policy
        for _ in range(round(seconds / policy.interval_s)):
            policy.sample(self._disk.revision)
            self._now_s += policy.interval_s
            if revision := policy.target_revision(self._now_s, self._disk.revision):
                while self._old and self._old[0][0] <= revision:
                    self._old.popleft()
                policy.record_compaction(self._now_s, revision)

    @property
    def size_bytes(self) -> int:
        return sum(self._sizes.values()) + sum(size for _, size in self._old)


@pytest.mark.slow
@virtually
async def test_keys_and_bytes_are_level_from_the_second_week_on(monkeypatch, tmp_path: Path) -> None:
    config, source = config_for(tmp_path, *deployed_flags()), random.Random(1)
    compaction = config.auto_compaction or TRANSACTIONS_COMPACTION
    assert compaction.mode == "periodic" and not config.is_history_kept
    monkeypatch.setattr(world_module, "RETENTION_S", config.coordinator.retention_s)
    monkeypatch.setattr(world_module, "ID_RETENTION_S", config.coordinator.id_retention_s)
    counts, sizes = [], []
    async with World() as world:
        history, node = History(world, compaction.retention), world.living
        for _ in range(365):
            for _ in range(PAIRS_A_DAY):
                first, second = (str(UUID(int=source.getrandbits(128))) for _ in range(2))
                await world.client.submit(saga(first, steps=3))
                await append(
                    world, await begin(world, gid=second), entries=[DONE], status=Status.SUCCEED, text="7"
                )
                await world.finished(first)
            await asyncio.sleep(5)
            node.clock_ahead_s += DAY_S
            node.wall_clock_ahead_ms += DAY_S * 1000
            history.pass_time(DAY_S)
            counts.append(len(world.disk.items))
            sizes.append(history.size_bytes)
            await asyncio.sleep(10)
    for measured in (counts, sizes):
        assert measured[1] < measured[9], "ids are remembered"
        assert max(measured[9:]) <= 1.1 * min(measured[9:]), measured

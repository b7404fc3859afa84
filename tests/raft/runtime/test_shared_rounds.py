"""Patient commands of several members share a round through the log, and none waits for long."""

import asyncio
import threading
from pathlib import Path

import pytest

from raft.core.messages import Propose
from raft.runtime import node as node_module
from raft.runtime.proposals import shared_rounds
from raft.runtime.proposals.shared_rounds import BATCH_DELAY_S_MAX, HELD_MAX, SharedRounds
from tests.support.raft.cluster import Cluster, until
from tests.support.virtual_loop import run_virtually


class Leader:
    """Does with forwarded batches what the driver does. Times are milliseconds."""

    def __init__(self) -> None:
        self._rounds = SharedRounds(self._turn)
        self._results: dict[int, asyncio.Future[None]] = {}
        self._forwarded = iter(range(1, 1 << 30))
        self.rounds: list[tuple[int, list[int]]] = []
        """When each began, and whose batches it had."""

    async def propose(self, member: int, at: int, patience: int) -> None:
        await asyncio.sleep(at / 1000)
        request_id = next(self._forwarded)
        result = self._results[request_id] = asyncio.get_running_loop().create_future()
        self._rounds.hold(Propose(member, 9, 1, request_id, 7, [b"x"], patience * 1000))
        self._turn()
        await result

    def _turn(self) -> None:
        if self._rounds.present and not self._rounds.is_waiting:
            batches = self._rounds.begin()
            now = round(asyncio.get_running_loop().time() * 1000)
            self.rounds.append((now, [batch.sender for batch in batches]))
            for batch in batches:
                self._results.pop(batch.request_id).set_result(None)


def rounds_of(*batches: tuple[int, int, int]) -> list[tuple[int, list[int]]]:
    """Return the rounds for batches, each given as member, time and maximum delay."""

    async def main() -> list[tuple[int, list[int]]]:
        leader = Leader()
        await asyncio.gather(*(leader.propose(*batch) for batch in batches))
        return leader.rounds

    return run_virtually(main())


def test_a_member_that_proposes_alone_never_waits() -> None:
    assert rounds_of((1, 0, 10), (1, 5, 10), (1, 6, 10)) == [(0, [1]), (5, [1]), (6, [1])]


def test_a_batch_waits_for_the_members_of_the_last_round() -> None:
    rounds = rounds_of((1, 0, 10), (2, 3, 10), (1, 8, 10), (1, 14, 10), (3, 15, 10), (2, 16, 10))
    assert rounds == [(0, [1]), (8, [2, 1]), (16, [1, 3, 2])]


def test_the_first_delay_that_expires_begins_the_round() -> None:
    assert rounds_of((1, 0, 10), (2, 1, 20), (3, 2, 5))[1] == (7, [2, 3])


def test_a_batch_without_a_delay_takes_the_others_along() -> None:
    assert rounds_of((1, 0, 10), (2, 1, 10), (2, 3, 0))[1] == (3, [2, 2])


def test_no_sender_can_make_others_wait_for_long() -> None:
    assert rounds_of((1, 0, 10), (2, 1, 60_000))[1] == (1 + BATCH_DELAY_S_MAX * 1000, [2])


def test_few_batches_are_held() -> None:
    assert rounds_of((1, 0, 10), *[(2, 1, 10)] * HELD_MAX)[1] == (1, [2] * HELD_MAX)


def test_nobody_waits_for_a_member_that_proposed_long_ago() -> None:
    assert rounds_of((1, 0, 10), (2, 500, 10))[1] == (500, [2])


def test_members_that_miss_each_other_at_first_find_together() -> None:
    """Each needs 40 ms for its next batch. The second one is 20 ms behind, and none waits for more than 6."""

    async def main() -> list[tuple[int, list[int]]]:
        leader = Leader()

        async def work(member: int, first: int) -> None:
            for at in [first, *[40] * 9]:
                await leader.propose(member, at, 6)

        await asyncio.gather(work(1, 0), work(2, 20))
        return leader.rounds

    assert [sorted(members) for _, members in run_virtually(main())[-4:-1]] == [[1, 2]] * 3


# On nodes -------------------------------------------------------------------------------------------


@pytest.fixture
def hour_s(monkeypatch: pytest.MonkeyPatch) -> float:
    """A batching delay that never expires."""
    monkeypatch.setattr(node_module, "BATCH_DELAY_S_MAX", 3600.0)
    monkeypatch.setattr(shared_rounds, "BATCH_DELAY_S_MAX", 3600.0)
    monkeypatch.setattr(shared_rounds, "IDLE_RESET_S", 3600.0)
    return 3600.0


async def held_for_the_third(cluster: Cluster, hour_s: float) -> list[asyncio.Future[object]]:
    """Let node 3 propose. Return the results of nodes 1, which leads, and 2, which then wait for it."""
    assert await cluster.leader() == 1
    await cluster.nodes[3].propose(b"add x 1", timeout_s=60, patience_s=hour_s)
    results = [cluster.nodes[i].propose_nowait(b"add x 1", timeout_s=60, patience_s=hour_s) for i in (1, 2)]
    await until(lambda: cluster.nodes[1]._driver._inbox._rounds.present == {1, 2}, "both are held")
    return results


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("memory", [True, False], ids=["memory", "grpc"])
async def test_commands_of_three_nodes_share_one_write(tmp_path: Path, hour_s: float, memory: bool) -> None:
    async with Cluster(tmp_path, memory=memory, election_timeout_ticks=250) as cluster:
        await cluster.met()
        cluster.stand(1)
        results = await held_for_the_third(cluster, hour_s)
        stats = cluster.nodes[1]._driver.stats
        writes = stats.log_writes
        results.append(cluster.nodes[3].propose_nowait(b"add x 1", timeout_s=60, patience_s=hour_s))
        assert sorted(await asyncio.gather(*results)) == [2, 3, 4]
        assert stats.log_writes == writes + 1


async def test_what_a_former_leader_has_held_is_applied_once(tmp_path: Path, hour_s: float) -> None:
    async with Cluster(tmp_path, election_timeout_ticks=250) as cluster:
        results = await held_for_the_third(cluster, hour_s)
        await cluster.nodes[1].transfer_leadership(3, timeout_s=60)
        assert sorted(await asyncio.gather(*results)) == [2, 3]
        await cluster.applied_everywhere()
        assert [machine.sums for machine in cluster.machines.values()] == [{"x": 3}] * 3


async def test_patient_commands_gather_during_a_write_like_all_others(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        node = cluster.nodes[await cluster.leader()]
        await node.propose(b"add x 1", timeout_s=60)
        disk_goes_on = threading.Event()
        node._parts.log_worker.submit(disk_goes_on.wait, lambda *_: None)
        stats = node._driver.stats
        batches, results = stats.proposal_batches, []
        for _ in range(4):
            results.append(node.propose_nowait(b"add x 1", timeout_s=60, patience_s=0.01))
            await asyncio.sleep(0)
        disk_goes_on.set()
        await asyncio.gather(*results)
        assert stats.proposal_batches == batches + 2


@pytest.mark.parametrize("patience_s", [-1.0, 1.0, float("nan")])
async def test_a_wrong_patience_is_refused(tmp_path: Path, patience_s: float) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        with pytest.raises(ValueError, match="patience_s must be from 0 to"):
            await cluster.nodes[1].propose(b"add x 1", patience_s=patience_s)

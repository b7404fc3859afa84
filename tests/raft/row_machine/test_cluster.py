"""Ready-made machines in a cluster: readers of the log, slow flushes, and faults of the disk."""

import asyncio

import pytest

import raft
from raft.core.messages import StateReport
from raft.replicas import outcomes
from raft.row_machine import replica
from tests.raft.row_machine.machines import ledger
from tests.raft.runtime.virtual_cluster import VirtualJobs
from tests.support.raft.cluster import until
from tests.support.raft.machines import DictMachine

BOTH = pytest.mark.parametrize("make", [raft.RowMachine, lambda apply: raft.JsonMachine(apply, {})])


def cluster_of(tmp_path, make, canary=ledger, **settings):
    cluster = VirtualJobs(tmp_path, **settings)
    cluster.make_machine = lambda node_id: make(canary if node_id == 2 else ledger)
    return cluster


async def read_log(cluster, node_id):
    await cluster.read(node_id)
    return [
        c async for c in cluster.nodes[node_id].committed(through=cluster.machines[node_id].applied_index)
    ]


@pytest.mark.sampled(cases=1)
@BOTH
def test_a_reader_learns_which_commands_were_refused(tmp_path, make):
    async def scenario(cluster):
        commands = [["open", 0, 2], ["move", 0, 1, 60], ["move", 0, 1, 60], ["close", 9], b"no JSON"]
        await asyncio.gather(*map(cluster.nodes[1].propose, commands), return_exceptions=True)
        assert [c.is_refused for c in await read_log(cluster, 3)] == [False, False, True, True, True]

    cluster_of(tmp_path, make).run(scenario)


@pytest.mark.sampled(cases=1)
@BOTH
def test_old_outcomes_are_right_or_raise(tmp_path, make, monkeypatch):
    monkeypatch.setattr(outcomes, "LISTED_FAILURES_MAX", 8)
    monkeypatch.setattr(outcomes, "FAILURES_PER_TRIM", 4)

    def answer(command):
        try:
            return command.is_refused
        except raft.OutcomeUnknown:
            return None

    async def scenario(cluster):
        for _ in range(10):
            calls = map(cluster.nodes[1].propose, [["open", 0, 1], ["bad"], ["bad"]])
            await asyncio.gather(*calls, return_exceptions=True)
        answers = [answer(command) for command in await read_log(cluster, 3)]
        unknown = 0 if make is raft.RowMachine else 18
        assert answers == [None] * unknown + ([False, True, True] * 10)[unknown:]

    cluster_of(tmp_path, make).run(scenario)


@pytest.mark.sampled(cases=1)
@BOTH
def test_a_reader_at_a_canary_never_hears_of_a_success_that_is_not_decided(tmp_path, make):
    async def scenario(cluster):
        await cluster.read(2)
        cluster.drops = lambda message: isinstance(message, StateReport) and message.to == 2
        reading = asyncio.ensure_future(anext(cluster.nodes[2].committed()))
        with pytest.raises(raft.Refused):
            await cluster.write(1, "steal")
        await asyncio.sleep(1)
        assert cluster.machines[2].state and not reading.done()
        with pytest.raises(raft.OutcomeUnknown, match="have not decided"):
            bool((await reading).is_refused)

    cluster_of(tmp_path, make, canary=lambda rows, _: rows.update(stolen=True)).run(scenario)


def test_a_machine_of_ones_own_does_not_know(tmp_path):
    async def scenario(cluster):
        await cluster.nodes[1].propose(b"set a 1")
        with pytest.raises(raft.OutcomeUnknown, match="only a RowMachine or a JsonMachine"):
            bool((await anext(cluster.nodes[1].committed())).is_refused)

    cluster_of(tmp_path, lambda _: DictMachine()).run(scenario)


def test_the_leader_sends_decisions_at_once_only_where_somebody_waits(tmp_path):
    async def scenario(cluster):
        await cluster.write(2, "open", 0, 1)
        await asyncio.sleep(3)
        receivers, clock = [], asyncio.get_running_loop().time
        cluster.drops = lambda m: isinstance(m, StateReport) and m.sender == 1 and receivers.append(m.to)
        for _ in range(10):
            begin_s = clock()
            await cluster.nodes[2].propose(["open", 0, 1])
            assert clock() - begin_s < 0.1  # two round trips
        assert receivers.count(3) < 5 and 10 <= receivers.count(2) < 16
        begin_s = clock()
        await cluster.read(3)
        assert clock() - begin_s < 0.05

    cluster_of(tmp_path, raft.RowMachine, tick_interval_s=0.5, election_timeout_ticks=4).run(scenario)


def test_commands_wait_for_a_flush_only_when_the_disk_is_behind(tmp_path, monkeypatch):
    monkeypatch.setattr(replica, "UNSAVED_BYTES_MAX", 10_000)

    async def scenario(cluster):
        node, held = cluster.nodes[1], []
        applier = node._components.applier
        with monkeypatch.context() as patch:
            patch.setattr(applier._flush_worker, "submit", lambda *job: held.append(job))
            for first, end in ((0, 10), (10, 11), (11, 20)):
                await cluster.write(1, "open", first, end)
            call = node.propose_nowait(["open", 20, 21])
            await asyncio.sleep(1)
            assert len(held) == 1 and not call.done()
        applier._flush_worker.submit(*held[0])
        await call

    cluster_of(tmp_path, raft.RowMachine).run(scenario)


@pytest.mark.slow
def test_a_member_with_a_full_disk_stops_and_the_others_go_on(tmp_path):
    async def scenario(cluster):
        cluster.machines[3]._replica.database.query("PRAGMA max_page_count = 15")
        with pytest.raises(raft.OutcomeUnknown, match="disk is full"):
            await cluster.write(3, "open", 0, 1000)
        with pytest.raises(raft.StorageError, match="disk is full"):
            await cluster.nodes[3].wait_stopped()
        await cluster.write(1, "close", 0)
        await cluster.stop(3)
        await cluster.start(3)
        assert len(await cluster.read(3)) == 999

    cluster_of(tmp_path, raft.RowMachine).run(scenario)


@pytest.mark.slow
def test_a_member_whose_rows_differ_is_overruled_and_rebuilt(tmp_path):
    async def scenario(cluster):
        await cluster.write(1, "open", 0, 2)
        assert "a different digest" in await cluster.problem(2)
        await cluster.stop(2)
        cluster.make_machine = lambda _: raft.RowMachine(ledger)
        node = await cluster.start(2)
        await until(lambda: node.stats.snapshots_installed, "it is rebuilt")
        assert await cluster.read(2) == await cluster.read(1)

    cluster_of(tmp_path, raft.RowMachine, canary=lambda *_: None).run(scenario)
    assert list(tmp_path.glob("n2/state/diverged-*/rows.db"))
    offline = raft.RowMachine(ledger)
    raft.replay_log(raft.inspect_directory(str(tmp_path / "n1")), offline)
    assert len(offline.state) == 2

"""Ready-made machines in a cluster: readers of the log, slow flushes, and faults of the disk."""

import asyncio
import shutil
from contextlib import closing
from functools import partial
from http import HTTPMethod

import pytest

import raft
from raft.core.messages import StateReport
from raft.metrics import NodeCollector
from raft.replicas import outcomes
from raft.row_machine import machine
from raft.runtime.json_commands import encode_command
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


@pytest.mark.parametrize("command", [["open", {7: 2}], {"lines": [({None: 1},)]}, {1.5: 0}, {True: 0}])
def test_a_key_that_json_would_change_is_not_proposed(command):
    with pytest.raises(TypeError, match="keys must be str"):
        encode_command(command)


def test_a_key_may_be_any_kind_of_string():
    assert encode_command({HTTPMethod.GET: ["{"], "7": {}}) == b'{"GET":["{"],"7":{}}'


def test_a_gauge_shows_a_member_that_does_not_serve(tmp_path):
    async def scenario(cluster):
        collectors = [NodeCollector(cluster.nodes[node_id]) for node_id in (1, 2, 3)]

        def serving():
            families = [family for collector in collectors for family in collector.collect()]
            return [family.samples[0].value for family in families if family.name == "quorumlog_serving"]

        assert serving() == [1, 1, 1]
        await cluster.write(1, "open", 0, 1)
        await cluster.problem(3)
        assert serving() == [1, 1, 0]
        await cluster.stop(2)
        assert serving() == [1, 0, 0]

    cluster = VirtualJobs(tmp_path)
    cluster.make_machine = lambda node_id: raft.RowMachine(ledger, version=1 if node_id == 3 else 2)
    cluster.run(scenario)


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
    monkeypatch.setattr(machine, "CACHE_BYTES_MIN", 0)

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

    cluster_of(tmp_path, partial(raft.RowMachine, cache_bytes=8000)).run(scenario)


@pytest.mark.slow
@BOTH
def test_a_replay_enforces_every_refusal_since_the_last_flush(tmp_path, make):
    """The disk hangs during more refusals than a vote lists. Then a program that accepts them replays
    them."""

    async def scenario(cluster):
        node, held = cluster.nodes[1], []
        await cluster.write(1, "open", 0, 1)
        worker = node._components.applier._flush_worker
        worker.submit = lambda *job: held.append(job)
        calls = [node.propose_nowait(["steal"], timeout_s=30) for _ in range(5000)]
        await asyncio.sleep(5)
        shutil.copytree(tmp_path / "n1", tmp_path / "killed")
        applied_index = cluster.machines[1].applied_index
        del worker.submit
        worker.submit(*held[0])
        assert {type(error) for error in await asyncio.gather(*calls, return_exceptions=True)} == {
            raft.Refused
        }

        def lenient(rows, command):
            return rows.update(stolen=True) if command == ["steal"] else ledger(rows, command)

        with closing(make(lenient)) as restarted:
            restarted.use_directory(str(tmp_path / "killed/state"))
            restarted.follow_log()
            restarted.apply_switch()
            entries = [node.log_entry(i) for i in range(restarted.applied_index + 1, applied_index + 1)]
            commands = [raft.Command(each.index, each.term, each.command) for each in entries if each.command]
            restarted.apply(commands, applied_index)
            assert len(commands) > 3000 and list(restarted.state) == ["account/0000000"]

    cluster_of(tmp_path, make, size=1).run(scenario)


@pytest.mark.slow
def test_a_member_with_a_full_disk_stops_and_the_others_go_on(tmp_path):
    async def scenario(cluster):
        cluster.machines[3]._replica.database.write("PRAGMA max_page_count = 15")
        await cluster.write(3, "open", 0, 1000)
        cluster.nodes[3]._components.applier.flush()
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

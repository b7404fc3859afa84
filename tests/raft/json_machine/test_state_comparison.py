"""Members that run a JsonMachine never differ silently, and a minority overrules nobody."""

import asyncio
import json
from pathlib import Path

import pytest

import raft
from raft.core.messages import StateReport
from raft.json_machine.images import Image
from raft.replicas.encoding import encode_state
from raft.replicas.outcomes import Outcomes
from tests.raft.runtime.job_cluster import Jobs, new, old
from tests.raft.runtime.virtual_cluster import VirtualJobs
from tests.support.raft.cluster import until
from tests.support.raft.machines import DictMachine

SECOND = {"version": 2, "command_version": lambda command: 2 if command[0] == "urgent" else 1}


def ignores_unknown(jobs: list, command: list) -> None:
    if command[0] == "add":
        jobs.append(command[1])


def refuses_all(jobs: list, command: list) -> None:
    raise raft.Refused("a bug")


async def rebuilt(cluster: Jobs, node_id: int) -> list:
    node = cluster.nodes[node_id]
    await until(lambda: node.stats.snapshots_installed and not node.status().state_problem, "it is rebuilt")
    return await cluster.read(node_id)


async def kill_all(cluster: VirtualJobs) -> None:
    """Stop all members so that they replay their whole logs."""
    for node in cluster.nodes.values():
        node._driver.on_fatal(raft.RaftError("killed"))
    for node_id in list(cluster.nodes):
        await cluster.stop(node_id)
        (cluster.directory / f"n{node_id}/state/state.json").unlink(missing_ok=True)


async def compared(cluster: Jobs) -> None:
    """Wait until all members have exchanged digests of everything that is committed."""
    index = max(node.status().commit_index for node in cluster.nodes.values())

    def has_all(node: raft.Node) -> bool:
        peers = node._components.state_check._peers.values()
        return sum(peer.report.digest_index >= index for peer in peers) == len(cluster.nodes) - 1

    await until(lambda: all(map(has_all, cluster.nodes.values())), "digests are exchanged")


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("canary", [1, 2], ids=["leader", "follower"])
def test_a_canary_is_overruled_and_keeps_its_state_aside(tmp_path: Path, canary: int, caplog) -> None:
    async def scenario(cluster: Jobs) -> None:
        await cluster.restart(canary, new)
        await cluster.lead(1)
        await cluster.write(canary, "add", "mow")
        cluster.drops = lambda message: isinstance(message, StateReport) and message.to == canary
        call = asyncio.create_task(cluster.nodes[canary].propose(["urgent", "fire"], timeout_s=30))
        await until(lambda: "fire" in cluster.machines[canary].state, "the canary has applied it")
        read = asyncio.create_task(cluster.read(canary))
        assert await cluster.read(3) == ["mow"] and not call.done() and not read.done()
        cluster.drops = lambda _: False
        with pytest.raises(raft.Refused):
            await call
        with pytest.raises(raft.StateDiverged):
            await read
        assert await rebuilt(cluster, canary) == ["mow"]

    VirtualJobs(tmp_path).run(scenario)
    [kept] = tmp_path.glob("*/state/diverged-*")
    assert json.loads(kept.read_text().splitlines()[1]) == ["fire", "mow"] and str(kept) in caplog.text


@VirtualJobs.scenario()
async def test_a_canary_that_fails_never_reports_a_refusal(cluster: Jobs) -> None:
    await cluster.restart(2, refuses_all)
    with pytest.raises(raft.OutcomeUnknown):
        await cluster.write(2, "add", "mow")
    assert await cluster.read(1) == await rebuilt(cluster, 2) == ["mow"]


@VirtualJobs.scenario()
async def test_a_canary_whose_state_cannot_be_hashed_is_rebuilt(cluster: Jobs) -> None:
    await cluster.restart(2, lambda jobs, _: jobs.append(object()) or KeyError())
    await cluster.write(1, "add", "mow")
    assert await rebuilt(cluster, 2) == ["mow"]


@pytest.mark.slow
@VirtualJobs.scenario(disk_s=0.05)
async def test_a_vote_is_synced_although_it_is_being_saved_all_the_time(cluster: Jobs) -> None:
    await cluster.read(1)
    files, syncs = cluster.machines[1]._replica.files, []
    files.write_vote = lambda _, **options: syncs.append(options["syncs"])
    calls = []
    for _ in range(300):
        calls.append(cluster.nodes[1].propose_nowait(["add", 1]))
        await asyncio.sleep(0.01)
    assert 2 <= sum(syncs) < len(syncs) / 2
    await asyncio.gather(*calls)


@VirtualJobs.scenario()
async def test_without_a_majority_for_an_outcome_callers_wait(cluster: Jobs) -> None:
    await cluster.restart(2, new)
    await cluster.stop(3)
    call = asyncio.create_task(cluster.write(2, "urgent", "fire"))
    assert "neither has a majority" in await cluster.problem(1)
    with pytest.raises(raft.NoQuorum, match="neither has a majority"):
        await cluster.nodes[1].read_barrier(timeout_s=2)
    assert cluster.nodes[1].status().mismatched == {2}
    await cluster.restart(3, new)
    await call
    assert await rebuilt(cluster, 1) == ["fire"]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("upgraded", [(3,), (2, 3)])
def test_members_with_equal_states_keep_serving(tmp_path: Path, upgraded: tuple) -> None:
    async def scenario(cluster: Jobs) -> None:
        for node_id in upgraded:
            await cluster.restart(node_id, new, **SECOND)
        for job in "abc":
            await asyncio.gather(cluster.write(1, "urgent", job), return_exceptions=True)
            await cluster.write(1, "add", job)
        assert [await cluster.read(i) for i in (1, 2, 3)] == [list("abc")] * 3
        assert not any(node.stats.snapshots_installed for node in cluster.nodes.values())

    cluster = VirtualJobs(tmp_path)
    cluster.make_machine = lambda _: raft.JsonMachine(ignores_unknown, [], version=1)
    cluster.run(scenario)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("has_votes", [True, False], ids=["", "incomplete votes"])
def test_a_replay_keeps_a_command_that_is_newer_than_its_proposer(tmp_path: Path, has_votes: bool) -> None:
    async def scenario(cluster: VirtualJobs) -> None:
        await cluster.write(1, "urgent", "fire")
        await kill_all(cluster)
        for node_id in (1, 2, 3):
            if not has_votes:
                (tmp_path / f"n{node_id}/state/failures.json").unlink()
                (tmp_path / f"n{node_id}/state/voted").unlink()
            await cluster.restart(node_id, new, **SECOND)
        assert [await cluster.read(i) for i in (1, 2, 3)] == [["fire"]] * 3

    cluster = VirtualJobs(tmp_path)
    cluster.make_machine = lambda _: raft.JsonMachine(new, [], version=1)
    cluster.run(scenario)


@pytest.mark.slow
@VirtualJobs.scenario()
async def test_a_refusal_stays_one_when_all_replay_it_with_a_newer_program(cluster: VirtualJobs) -> None:
    with pytest.raises(raft.Refused):
        await cluster.write(1, "urgent", "fire")
    await compared(cluster)
    await kill_all(cluster)
    for node_id in (1, 2, 3):
        await cluster.restart(node_id, new)
    assert [await cluster.read(i) for i in (1, 2, 3)] == [[]] * 3


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("size", [1, 3])
def test_a_rollback_that_cannot_replay_a_command_does_not_serve(tmp_path: Path, size: int) -> None:
    async def scenario(cluster: VirtualJobs) -> None:
        await cluster.write(1, "urgent", "fire")
        await compared(cluster)
        await kill_all(cluster)
        for node_id in cluster.members:
            await cluster.restart(node_id, old)
        with pytest.raises(raft.StateDiverged, match="the program that first applied the command"):
            await cluster.read(1)
        await cluster.restart(1, new)
        assert await cluster.read(1) == ["fire"]
        if size > 1:
            await cluster.restart(2, new)
            assert await rebuilt(cluster, size) == ["fire"]

    cluster = VirtualJobs(tmp_path, size=size)
    cluster.make_machine = lambda _: raft.JsonMachine(new, [])
    cluster.run(scenario)


def test_voters_with_another_kind_of_state_machine_hold_nobody_up(tmp_path: Path) -> None:
    async def scenario(cluster: Jobs) -> None:
        await cluster.write(1, "add", "mow")
        assert await cluster.read(1) == ["mow"]

    class Witness(DictMachine):
        def apply(self, commands, applied_index):
            super().apply([], applied_index)
            return [None] * len(commands)

    cluster = VirtualJobs(tmp_path)
    cluster.make_machine = lambda node_id: raft.JsonMachine(old, []) if node_id == 1 else Witness()
    cluster.run(scenario)


@pytest.mark.slow
@VirtualJobs.scenario(version=1)
async def test_an_operator_can_keep_a_diverged_state(cluster: Jobs) -> None:
    await cluster.write(1, "add", "mow")
    cluster.machines[3].state.append("stray")
    await cluster.write(1, "add", "wash")
    await cluster.problem(3)
    await cluster.stop(3)
    for name in ("rebuild.json", "failures.json"):
        (cluster.directory / "n3/state" / name).unlink()
    await cluster.restart(3, old, version=1)
    (cluster.directory / "n3/state/trusted").touch()
    cluster.drops = lambda message: isinstance(message, StateReport) and message.next_digest_index > 0
    assert "wash" in await cluster.read(3) and not cluster.nodes[3].stats.snapshots_installed


@pytest.mark.slow
@pytest.mark.parametrize("version", [None, 1])
@pytest.mark.parametrize("size", [2, 3])
def test_a_member_whose_digest_differs_serves_no_read(
    tmp_path: Path, size: int, version: int | None, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(cluster: Jobs) -> None:
        right = cluster.nodes[2]
        await cluster.write(1, "add", "mow")
        cluster.machines[1].state.append("stray")
        await until(lambda: cluster.nodes[1].status().mismatched, "it knows")
        for node_id in (1, 2) if size == 2 else (1,):
            with pytest.raises(raft.StateDiverged):
                await cluster.read(node_id)
        if size == 2:
            await cluster.stop(1)
            (tmp_path / "n1/state/state.json").unlink()
        else:
            assert "a different digest" in await cluster.problem(1) and await cluster.read(2) == ["mow"]
            await until(lambda: right.leader in (2, 3), "it has handed over")
        await cluster.restart(1, old, version=version)
        await until(lambda: not right.status().mismatched, "the mismatch is gone")
        await compared(cluster)
        assert "do not match" in caplog.text and await cluster.read(1) == await cluster.read(2) == ["mow"]

    VirtualJobs(tmp_path, size=size, version=version).run(scenario)


@pytest.mark.slow
@VirtualJobs.scenario()
async def test_a_minority_that_keeps_its_state_stops_no_reads_of_the_others(cluster: Jobs) -> None:
    cluster.nodes[3]._components.state_check._diverge = lambda *_, **__: None  # like release 0.12.0
    await cluster.write(1, "add", "mow")
    cluster.machines[3].state.append("stray")
    await compared(cluster)
    assert await cluster.read(1) == ["mow"]
    await cluster.stop(2)
    await cluster.problem(1)
    assert await cluster.read(1) == ["mow"]


@pytest.mark.slow
def test_a_constant_in_the_state_is_no_mismatch_after_a_restart(tmp_path: Path) -> None:
    roles = ["reader"]

    def add_user(users: list, _: list) -> None:
        users.append({"roles": roles})

    async def scenario(cluster: Jobs) -> None:
        await cluster.write(3, "add")
        await cluster.restart(3, add_user)
        await cluster.write(3, "add")
        await compared(cluster)
        assert not any(node.status().mismatched for node in cluster.nodes.values())

    cluster = VirtualJobs(tmp_path)
    cluster.make_machine = lambda _: raft.JsonMachine(add_user, [])
    cluster.run(scenario)


@pytest.mark.slow
@VirtualJobs.scenario(version=1)
async def test_an_idle_member_is_rebuilt_from_a_state_of_an_older_release(cluster: Jobs) -> None:
    await cluster.write(1, "add", "mow")
    await cluster.applied_everywhere()
    for node_id, machine in cluster.machines.items():
        state = encode_state(["stray" if node_id == 3 else "mow"])
        index = machine.applied_index
        machine._replica.use(Image(Outcomes(index, index, index), state))
    assert "a different digest" in await cluster.problem(3)
    await cluster.restart(3, old, version=1)
    assert await cluster.read(3) == ["mow"]


@pytest.mark.slow
@VirtualJobs.scenario(version=1)
async def test_members_that_are_written_to_all_the_time_hash_at_the_same_index(cluster: Jobs) -> None:
    async def write() -> None:
        while True:
            await asyncio.gather(*(cluster.nodes[2].propose(["add", job]) for job in "abc"))

    await cluster.read(2)
    writers = asyncio.gather(write(), write())
    await compared(cluster)
    writers.cancel()
    await asyncio.gather(writers, return_exceptions=True)
    await compared(cluster)
    assert not any(node.status().mismatched for node in cluster.nodes.values())


@VirtualJobs.scenario()
async def test_a_program_without_a_version_is_upgraded_member_by_member(cluster: Jobs) -> None:
    for node_id in (1, 2, 3):
        await cluster.restart(node_id, new, version=1, command_version=lambda c: int(c[0] == "urgent"))
        await cluster.write(node_id, "add", node_id)
        assert [await cluster.read(i) for i in (1, 2, 3)] == [[1, 2, 3][:node_id]] * 3


@VirtualJobs.scenario(disk_s=0.02)
async def test_a_reader_of_the_log_is_only_sent_to_a_state_that_it_can_follow_from(cluster: Jobs) -> None:
    await cluster.read(3)
    await cluster.stop(3)
    await cluster.write(1, "add", "mow")
    for node_id in (1, 2):
        await cluster.read(node_id)
        await cluster.nodes[node_id].compact_log()
    await cluster.restart(3, old)
    node, machine = cluster.nodes[3], cluster.machines[3]
    await until(lambda: node.status().first_index > 1, "the snapshot is being installed")
    assert not machine.state
    with pytest.raises(raft.Compacted):
        await anext(node.committed(machine.applied_index))
    following = anext(node.committed(machine.applied_index))
    await cluster.write(1, "add", "wash")
    assert (await following).data == b'["add","wash"]'


@pytest.mark.parametrize("version", [1, pytest.param(None, marks=pytest.mark.slow)])
async def test_older_members_wait_for_their_upgrade(tmp_path: Path, version: int | None) -> None:
    async with Jobs(tmp_path, version=version) as cluster:
        await cluster.write(1, "add", "mow")
        await cluster.restart(1, new, version=2)
        await cluster.write(1, "urgent", "fire")
        with pytest.raises(raft.UpgradeRequired, match="needs version 2"):
            await cluster.read(2)
        await cluster.restart(2, new, version=2)
        assert await cluster.read(2) == ["fire", "mow"]
        assert not cluster.nodes[2].stats.snapshots_installed
        with pytest.raises(raft.UpgradeRequired):
            await cluster.restart(2, old, version=version)


@pytest.mark.slow
async def test_an_older_member_refuses_a_newer_snapshot(tmp_path: Path) -> None:
    async with Jobs(tmp_path, version=1, log_segment_bytes=4096, log_bytes_max=8192) as cluster:
        await cluster.write(3, "add", "mow")
        for i in (1, 2):
            await cluster.restart(i, new, version=2)
        await cluster.stop(3)
        while min(node.status().first_index for node in cluster.nodes.values()) < 30:
            await cluster.write(1, "urgent", "x" * 1000)
        await cluster.restart(3, old, version=1)
        assert "needs version 2" in await cluster.problem(3)
        await cluster.restart(3, new, version=2)
        assert await cluster.read(3) == await cluster.read(1)


@pytest.mark.slow
async def test_with_command_versions_old_and_new_members_serve_together(tmp_path: Path) -> None:
    async with Jobs(tmp_path, version=1) as cluster:
        await cluster.read(1)
        await cluster.restart(1, new, **SECOND)
        await cluster.write(1, "add", "mow")
        with pytest.raises(raft.Refused):
            await cluster.write(2, "urgent", "fire")
        await compared(cluster)
        assert [await cluster.read(i) for i in (1, 2, 3)] == [["mow"]] * 3
    offline = raft.JsonMachine(new, [], **SECOND)
    raft.replay_log(raft.inspect_directory(str(tmp_path / "n1")), offline)
    assert offline.state == ["mow"]

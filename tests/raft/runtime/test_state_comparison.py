"""Members that run a JsonMachine never differ silently."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import raft
from raft.runtime.json_machine import replica_of
from raft.runtime.json_state.encoding import encode_state
from raft.runtime.json_state.failures import FAILURES_KEPT_MAX, Difference, Failures
from raft.runtime.json_state.files import Image, Rebuild
from tests.raft.runtime.job_cluster import Jobs, new, old
from tests.raft.runtime.virtual_cluster import VirtualJobs
from tests.support.raft.cluster import until

SECOND = {"version": 2, "command_version": lambda command: 2 if command[0] == "urgent" else 1}


def failures(*indexes: int, origin: int = 0) -> Failures:
    record = Failures(origin, origin)
    for index in indexes:
        record.add(index)
    return Failures.decode(record.encode())


def test_the_first_difference_decides() -> None:
    one, other = failures(2, 5), failures(2, 6, 7)
    assert one.first_difference(other, 4) is None
    assert one.first_difference(other, 9) == Difference(5, failed_here=True)
    assert other.first_difference(one, 9) == Difference(5, failed_here=False)
    assert one.first_difference(failures(5, origin=3), 9) is None


def test_old_failures_are_compared_by_their_number() -> None:
    many = range(10, 20 + FAILURES_KEPT_MAX)
    assert failures(*many).first_difference(failures(*many[:-5]), many[-6]) is None
    assert failures(*many).first_difference(failures(10), 10) is None
    assert failures(1, *many).first_difference(failures(*many), many[-1]) == Difference(19, True, False)


def test_a_diverged_member_accepts_only_a_state_that_has_the_command() -> None:
    rebuild, state = Rebuild("", applied_index=7, failed_index=5), encode_state([])
    assert rebuild.accepts(Image(7, state, 0, failures(2).encode()))
    assert not rebuild.accepts(Image(7, state, 0, failures(5).encode()))
    assert not rebuild.accepts(Image(4, state, 0, failures().encode()))
    assert not rebuild.accepts(Image(9, state)), "an older release does not say"


async def compared(cluster: Jobs) -> None:
    """Wait until all members have exchanged digests of everything that is committed."""
    index = max(node.status().commit_index for node in cluster.nodes.values())

    def has_all(node: raft.Node) -> bool:
        peers = node._driver.comparison._peers.values()
        return sum(peer.report.digest_index >= index for peer in peers) == len(cluster.nodes) - 1

    await until(lambda: all(map(has_all, cluster.nodes.values())), "digests are exchanged")


async def test_a_majority_that_raised_stops_serving_and_is_rebuilt(tmp_path: Path) -> None:
    async with Jobs(tmp_path, tick_interval_s=0.01, election_timeout_ticks=20) as cluster:
        await cluster.write(1, "add", "mow")
        await cluster.restart(1, new)
        await cluster.read(1)
        calls = [cluster.nodes[1].propose([kind, "fire"], timeout_s=60) for kind in ("urgent", "first")]
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert results[0] is None and type(results[1]) is raft.Refused  # only here, as a consequence
        for i in (2, 3):
            assert "raised an exception here, but succeeded at member 1" in await cluster.problem(i)
        node = cluster.nodes[2]
        for call in (node.read_barrier(), node.propose(["add", "x"]), anext(node.committed())):
            with pytest.raises(raft.StateDiverged):
                await call
        await cluster.write(1, "add", "wash")
        await cluster.restart(2, new)
        assert await cluster.read(2) == ["fire", "mow", "wash"]
        assert not cluster.nodes[2].status().state_problem
        assert not (tmp_path / "n2/state/rebuild.json").exists()


@pytest.mark.slow
async def test_a_member_that_was_upgraded_before_it_found_out_rebuilds_at_once(tmp_path: Path) -> None:
    async with Jobs(tmp_path) as cluster:
        await cluster.write(1, "add", "mow")
        await cluster.restart(1, new)
        cluster.nodes[2]._driver.comparison = None
        await cluster.write(1, "urgent", "fire")
        assert await cluster.read(2) == ["mow"]
        await cluster.restart(2, new)
        await until(lambda: cluster.nodes[2].stats.snapshots_installed, "it is rebuilt")
        assert await cluster.read(2) == ["fire", "mow"]


@pytest.mark.slow
async def test_an_operator_can_keep_a_diverged_state(tmp_path: Path) -> None:
    async with Jobs(tmp_path) as cluster:
        await cluster.write(1, "add", "mow")
        await cluster.restart(1, new)
        await cluster.write(1, "urgent", "fire")
        await asyncio.gather(cluster.problem(2), cluster.problem(3))
        await cluster.stop(1)
        for i in (2, 3):
            await cluster.stop(i)
            (tmp_path / f"n{i}/state/rebuild.json").unlink()
            await cluster.restart(i, old)
        assert await cluster.read(2) == await cluster.read(3) == ["mow"]


@pytest.mark.slow
async def test_a_shared_refusal_stays_one_when_a_newer_program_replays_it(tmp_path: Path) -> None:
    async with Jobs(tmp_path) as cluster:
        with pytest.raises(raft.Refused):
            await cluster.write(1, "urgent", "fire")
        await until((tmp_path / "n2/state/failures.json").exists, "the failure is saved")
        await cluster.stop(2)
        (tmp_path / "n2/state/state.json").unlink()  # as if it had been killed before a flush
        await cluster.restart(2, new)
        await compared(cluster)
        assert [await cluster.read(i) for i in (1, 2, 3)] == [[], [], []]


@pytest.mark.slow
@pytest.mark.parametrize(("size", "version", "wrong"), [(3, None, 1), (3, 1, 1), (2, 1, 2)])
async def test_a_digest_mismatch_stops_only_a_versioned_member(
    tmp_path: Path, size: int, version: int | None, wrong: int, caplog: pytest.LogCaptureFixture
) -> None:
    async with Jobs(tmp_path, size, version) as cluster:
        right = cluster.nodes[3 - wrong]
        await cluster.write(wrong, "add", "mow")
        cluster.machines[wrong].state.append("stray")
        await until(lambda: right.status().mismatched == {wrong}, "the mismatch is shown")
        assert "do not match" in caplog.text and await cluster.read(right.node_id) == ["mow"]
        if version is None:
            await until(lambda: cluster.nodes[1].status().mismatched == {2, 3}, "it knows too")
            assert await cluster.read(wrong) == ["mow", "stray"]
            return
        assert "its digest" in await cluster.problem(wrong)
        await cluster.restart(wrong, old, version=version)
        assert await cluster.read(wrong) == ["mow"]
        await until(lambda: not right.status().mismatched, "the mismatch is gone")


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
def test_a_diverged_leader_hands_over_to_a_member_that_can_send_snapshots(tmp_path: Path) -> None:
    async def scenario(cluster: Jobs) -> None:
        await cluster.restart(2, new)
        await cluster.stop(3)
        while min(node.status().first_index for node in cluster.nodes.values()) < 10:
            await cluster.write(1, "add", "x" * 1000)
        await cluster.write(2, "urgent", "fire")
        await cluster.problem(1)
        await cluster.restart(3, new)
        assert await cluster.read(3) == await cluster.read(2)
        assert await cluster.leader() == 2

    VirtualJobs(tmp_path, log_segment_bytes=4096, log_bytes_max=8192).run(scenario)


@pytest.mark.slow
def test_an_idle_member_is_rebuilt_from_a_state_of_an_older_release(tmp_path: Path) -> None:
    async def scenario(cluster: Jobs) -> None:
        await cluster.write(1, "add", "mow")
        await cluster.applied_everywhere()
        for node_id, machine in cluster.machines.items():
            state = encode_state(["stray" if node_id == 3 else "mow"])
            replica_of(machine).use(Image(machine.applied_index, state))
        assert "its digest" in await cluster.problem(3)
        await cluster.restart(3, old, version=1)
        assert await cluster.read(3) == ["mow"]

    VirtualJobs(tmp_path, version=1).run(scenario)


def test_a_digest_is_taken_at_its_index_however_commands_are_grouped() -> None:
    machine = raft.JsonMachine(old, [])
    replica_of(machine).request_digest(2)
    machine.apply([raft.Command(index, 1, b'["add", %d]' % index) for index in (1, 2, 3)], 4)
    assert replica_of(machine).last_digest == (2, raft.JsonMachine(old, [1, 2]).digest())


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

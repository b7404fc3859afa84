"""How long a write takes to each member's disk, to its commit, and into the state machine."""

from collections.abc import Mapping
from pathlib import Path

from raft.core.acks.policy import AckView
from raft.core.messages import MemberAcks
from raft.core.types import Membership
from raft.runtime.write_times import SAMPLE_INTERVAL_S, SAMPLE_TIMEOUT_S, WriteTimes
from tests.support.clock import Clock
from tests.support.raft.cluster import Cluster, until


def view(persisted: Mapping[int, int], *, term: int = 3, silent: int = 0) -> AckView:
    members = {i: MemberAcks(i, index, 0, i != silent) for i, index in persisted.items()}
    return AckView(term, 1, Membership(voters=frozenset(members)), members)


def taken_s(times: WriteTimes) -> dict[int, float]:
    return {i: round(one.total_s, 6) for i, one in times.members.items()}


def test_each_stage_is_timed() -> None:
    clock = Clock(100.0)
    times = WriteTimes(clock)
    assert times.due_s <= clock.now_s
    times.begin(view({1: 6, 2: 6, 3: 6}), 7)
    assert times.is_sampling
    for passed_s, persisted, committed, applied in (
        (0.01, {1: 7, 2: 6, 3: 6}, 6, 6),
        (0.02, {1: 9, 2: 8, 3: 6}, 8, 6),
        (0.04, {1: 9, 2: 9, 3: 6}, 9, 8),
        (0.08, {1: 9, 2: 9, 3: 7}, 9, 9),
    ):
        assert times.is_sampling
        clock.now_s += passed_s
        times.update(view(persisted), committed, applied)
    assert not times.is_sampling and times.due_s > clock.now_s
    assert taken_s(times) == {1: 0.01, 2: 0.03, 3: 0.15}
    assert (round(times.committed.total_s, 6), round(times.applied.total_s, 6)) == (0.03, 0.04)
    clock.now_s += SAMPLE_INTERVAL_S
    assert times.due_s <= clock.now_s


def test_a_silent_member_does_not_count_as_slow() -> None:
    clock = Clock(100.0)
    times = WriteTimes(clock)
    times.begin(view({1: 6, 2: 6, 3: 6}), 7)
    clock.now_s += SAMPLE_TIMEOUT_S
    times.update(view({1: 7, 2: 6, 3: 6}, silent=3), 6, 6)
    assert not times.is_sampling
    assert taken_s(times) == {1: SAMPLE_TIMEOUT_S, 2: SAMPLE_TIMEOUT_S}
    assert not times.committed.total_s


def test_another_term_begins_anew() -> None:
    clock = Clock(100.0)
    times = WriteTimes(clock)
    times.begin(view({1: 6, 2: 6}), 7)
    times.update(view({1: 7, 2: 6}), 6, 6)
    times.update(view({1: 9, 2: 9}, term=4), 9, 9)
    assert not times.is_sampling and times.members.keys() == {1}
    times.begin(view({1: 9, 2: 9}, term=5), 10)
    assert not times.members


async def test_a_leader_knows_how_long_each_member_takes(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = cluster.nodes[await cluster.leader()]
        await leader.propose(b"add x 1", timeout_s=20)
        await until(lambda: len(leader.write_times.members) == 3, "all have it")
        await until(lambda: sum(leader.write_times.applied.counts) > 0, "it is applied")
        assert leader.status().member_delays_s.keys() == cluster.nodes.keys() - {leader.node_id}
        followers = [node for node in cluster.nodes.values() if node is not leader]
        assert all(not node.status().member_delays_s for node in followers)

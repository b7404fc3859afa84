"""When a member that has just started may vote."""

from pathlib import Path

from raft.core.raft import Raft
from raft.core.raw_node import RawNode
from raft.core.types import HardState, Membership
from raft.runtime.config import NodeConfig
from raft.runtime.membership.first_vote import WAIT_AFTER_COPY_S, FirstVote
from raft.runtime.membership.members import initial_membership
from raft.storage.directory import DataDirectory, InitialMember
from raft.storage.memory_disk import MemoryDisk
from tests.raft.core.helpers.node import FixedTimeout, MemoryLog, terms_log
from tests.support.raft.cluster import Cluster, until

TICKS = 10


def starts(
    size: int = 3,
    *,
    has_log: bool,
    founds_by_majority: bool = False,
    is_copied: bool = False,
    membership=None,
):
    """Return the core of member 1 of `size` at its start, and its FirstVote."""
    members = {i: InitialMember(f"n{i}", (f"http://n{i}:2380",)) for i in range(1, size + 1)}
    settings = {"node_id": 1, "cluster_id": 9, "members": members}
    directory = DataDirectory.open("/n", disk=MemoryDisk(), **settings)
    directory.begin_start(1)
    directory.starts.is_copied = is_copied
    config = NodeConfig(
        data_dir="/n", election_timeout_ticks=TICKS, founds_by_majority=founds_by_majority, **settings
    )
    core = Raft(
        config.core_config(1),
        log=MemoryLog(terms_log(1) if has_log else []),
        hard_state=HardState(int(has_log)),
        membership=membership or initial_membership(members),
        applied_index=0,
        random=FixedTimeout(),
    )
    return core, FirstVote(config, RawNode(core), directory)


def ticks_held(core: Raft, vote: FirstVote, connected: frozenset[int] = frozenset()) -> int:
    for tick in range(1000):
        if not core.holds_votes:
            return tick
        vote.tick(connected)
    return 1000


def test_a_new_cluster_waits_for_all_its_members():
    core, vote = starts(has_log=False)
    assert vote.missing == ("n2", "n3")
    assert ticks_held(core, vote, frozenset({2})) == 1000
    assert vote.missing == ("n3",)
    # They need not be there at the same time.
    assert ticks_held(core, vote, frozenset({3})) == 1 and vote.missing == ()


def test_a_new_cluster_may_be_allowed_to_begin_with_a_majority():
    core, vote = starts(has_log=False, founds_by_majority=True)
    assert vote.missing == () and ticks_held(core, vote) == TICKS


def test_a_cluster_of_one_begins_at_once():
    core, _ = starts(1, has_log=False)
    assert not core.holds_votes


def test_a_restarted_member_waits_for_others_but_not_for_long():
    core, vote = starts(has_log=True)
    assert ticks_held(core, vote) == TICKS
    core, vote = starts(has_log=True)
    assert vote.missing == () and ticks_held(core, vote, frozenset({2, 3})) == 1


def test_in_a_joint_configuration_it_also_waits_for_the_outgoing_voters():
    """One of them may be the only member that has seen a later start."""
    joint = Membership(frozenset({1, 2}), voters_outgoing=frozenset({1, 2, 3}))
    core, vote = starts(has_log=True, membership=joint)
    assert ticks_held(core, vote, frozenset({2})) == TICKS


def test_a_voter_alone_doubts_a_copied_directory():
    core, vote = starts(1, has_log=True, is_copied=True)
    assert ticks_held(core, vote) == WAIT_AFTER_COPY_S / 0.05
    assert not vote._directory.starts.is_copied
    core, _ = starts(1, has_log=True)
    assert not core.holds_votes


def test_a_member_told_of_an_unknown_start_is_recovering():
    core, vote = starts(has_log=True)
    vote.check_reported_start(0)
    vote.check_reported_start(vote.own)
    assert not core.is_recovering
    vote.check_reported_start(5 << 32 | 1)
    assert core.is_recovering


def test_starts_of_members_are_remembered_and_no_others():
    _, vote = starts(has_log=True)
    vote.remember(2, 55)
    vote.remember(9, 55)
    assert vote.last_known_start(2) == 55 and vote.last_known_start(9) == 0


def test_the_leaders_finding_of_an_older_disk_is_durable():
    _, vote = starts(has_log=True)
    vote.disk_rolled_back()
    assert vote._directory.starts.is_rolled_back
    vote.recovered()
    assert not vote._directory.starts.is_rolled_back


async def test_a_new_cluster_does_not_begin_with_two_of_three_members(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    try:
        first, second = await cluster.start(1), await cluster.start(2)
        await until(lambda: first.status().missing == second.status().missing == ("n3",), "they have met")
        assert first.term == second.term == 0
        await cluster.start(3)
        await cluster.leader()
        await until(lambda: first.status().missing == (), "it has begun")
    finally:
        await cluster.__aexit__()

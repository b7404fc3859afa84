"""Random steps over cores whose members change (helpers/chaos_members.py), and planted bugs that they must
find."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raft.core import leader
from raft.core.changes import apply_change, leave_joint
from raft.core.configurations import Configurations
from raft.core.raft import Raft
from raft.core.types import LogIndex, Membership, MembershipChange, SnapshotMeta
from tests.raft.core.helpers.chaos_members import MEMBER_OPERATIONS, MEMBER_WEIGHTS, MemberChaos
from tests.raft.core.helpers.node import MemoryLog, Node
from tests.support.seeds import SEEDS_MAX, run_until_enough

STEPS = st.lists(
    st.tuples(st.sampled_from(MEMBER_OPERATIONS), st.integers(0, 2**20)), min_size=30, max_size=200
)


@given(st.sampled_from([1, 3]), st.integers(0, 1000), st.booleans(), STEPS)
@settings(suppress_health_check=list(HealthCheck))
def test_safety_during_random_steps_and_progress_afterwards(
    first: int, seed: int, careful: bool, steps: list[tuple[str, int]]
) -> None:
    chaos = MemberChaos(first, 5, seed, pre_vote=careful, check_quorum=careful)
    for operation, number in steps:
        chaos.act(operation, number)
    chaos.calm()


def long_run(seed: int, case: int) -> dict[str, int]:
    chaos = MemberChaos(1 + case % 3, 7, seed, pre_vote=case % 2, check_quorum=case % 4 < 2)
    return {**chaos.run_long(seed, MEMBER_WEIGHTS), "changes": chaos.changes}


@pytest.mark.parametrize("case", range(12))
def test_long_runs(case: int) -> None:
    run_until_enough(lambda seed: long_run(seed, case), case, commits=50, changes=3, leaders=4)


# Planted bugs

Plant = Callable[[pytest.MonkeyPatch], None]


def without_outgoing(membership: Membership) -> Membership:
    return Membership(membership.voters)


def commits_by_the_new_half_alone(patch: pytest.MonkeyPatch) -> None:
    original = leader.Leadership.quorum_commit_index

    def quorum_commit_index(self: leader.Leadership) -> LogIndex:
        membership, self._membership = self._membership, without_outgoing(self._membership)
        index = original(self)
        self._membership = membership
        return index

    patch.setattr(leader.Leadership, "quorum_commit_index", quorum_commit_index)


def elects_by_the_new_half_alone(patch: pytest.MonkeyPatch) -> None:
    original = Membership.has_quorum
    patch.setattr(Membership, "has_quorum", lambda m, members: original(without_outgoing(m), members))


def a_removed_leader_counts_itself(patch: pytest.MonkeyPatch) -> None:
    def quorum_commit_index(self: leader.Leadership) -> LogIndex:
        membership, own = self._membership, self._config.node_id
        acked = {member: self.progress[member].match_index for member in self._members}
        counted = Membership(membership.voters | {own}, voters_outgoing=membership.voters_outgoing)
        index = counted.quorum_index({**acked, own: self._log.stable_index})
        is_ours = index > self._log.commit_index and self._log.term(index) == self.term
        return index if is_ours else self._log.commit_index

    patch.setattr(leader.Leadership, "quorum_commit_index", quorum_commit_index)


def keeps_a_configuration_whose_entry_is_gone(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Configurations, "truncate", lambda self, first: False)


def forgets_the_configuration_at_a_restart(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MemoryLog, "memberships", lambda self: [])


def sends_the_newest_configuration_with_a_snapshot(patch: pytest.MonkeyPatch) -> None:
    def snapshot(self: Node) -> SnapshotMeta:
        index = self.core.applied_index
        return SnapshotMeta(index, self.core.log.term(index), self.core.membership.effective)

    patch.setattr(Node, "snapshot", snapshot)


def changes_all_at_once(patch: pytest.MonkeyPatch) -> None:
    def change(self: Raft, wish: MembershipChange) -> LogIndex:
        new = apply_change(self.configurations.newest.membership, wish, 2)
        return self.append_membership(leave_joint(new) if new.is_joint else new)

    patch.setattr(Raft, "_change", change)


@pytest.mark.parametrize(
    "plant",
    [
        commits_by_the_new_half_alone,
        elects_by_the_new_half_alone,
        a_removed_leader_counts_itself,
        keeps_a_configuration_whose_entry_is_gone,
        forgets_the_configuration_at_a_restart,
        sends_the_newest_configuration_with_a_snapshot,
        changes_all_at_once,
    ],
)
def test_planted_bugs_are_found(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        for seed in range(SEEDS_MAX):
            long_run(seed, case=seed)

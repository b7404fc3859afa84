"""A copy is no second opinion, a learner stops no voter, and a majority with equal states serves."""

import asyncio
import itertools
from contextlib import suppress
from pathlib import Path

import pytest

import raft
from raft.core.messages import StateReport
from raft.replicas import comparison
from raft.replicas.digest_history import DigestHistory
from raft.replicas.outcomes import Outcomes
from raft.replicas.votes import Vote, copy_unanimous, reconcile
from raft.runtime.membership.joining import catch_up, membership_barrier
from tests.raft.runtime.job_cluster import Jobs, new, old
from tests.raft.runtime.virtual_cluster import VirtualJobs
from tests.support.raft.cluster import until, url

slow = pytest.mark.slow

THREE = raft.Membership(voters=frozenset({1, 2, 3}))
ORIGINAL, COPY = DigestHistory(is_copy=False), DigestHistory()


def forgetful(jobs: list, command: list) -> None:
    old(list(jobs), command)


def tolerant(jobs: list, command: list) -> None:
    with suppress(raft.Refused):
        old(jobs, command)


CLOCK = itertools.count()


def stamped(jobs: list, command: list) -> None:
    jobs.append([command[1], next(CLOCK)])


def unstamped(jobs: list, command: list) -> None:
    """The fix of `stamped`, which also overwrites its timestamps."""
    jobs[:] = [*([job, 0] for job, _ in jobs), [command[1], 0]]


class Growing(VirtualJobs):
    def config(self, node_id: int, **settings) -> raft.NodeConfig:
        return super().config(node_id, peer_urls=(url(node_id),), **settings)

    async def add_learner(self, node_id: int, apply, **options) -> None:
        await self.nodes[1].add_member(node_id, [url(node_id)], is_learner=True, timeout_s=30)
        path = str(self.directory / f"n{node_id}")
        raft.DataDirectory.open(
            path, cluster_id=77, node_id=node_id, members=self.members, is_joining=True
        ).close()
        await self.restart(node_id, apply, **options)


async def split(cluster: Jobs, version: int | None = 1) -> None:
    """With member 3 down, member 2 acknowledges a command that the leader, member 1, forgets."""
    await cluster.restart(1, forgetful, version=version)
    await cluster.lead(1)
    await cluster.stop(3)
    await cluster.write(2, "add", "fire")


async def copy_unnoticed(cluster: Jobs, version: int | None = 1) -> None:
    """Member 2 stops before the digests are compared, and member 3 gets the state of member 1."""
    await split(cluster, version)
    await cluster.stop(2)
    await cluster.nodes[1].compact_log()
    await cluster.restart(3, old, version=version)
    assert await cluster.read(3) == []


def test_a_copy_counts_against_the_members_that_it_has_matched() -> None:
    partly = COPY.after_round(3, {1: ORIGINAL}, set(), THREE)
    assert partly.counts_against(1) and not partly.counts_against(2)
    assert partly.after_round(3, {2: ORIGINAL}, set(), THREE) == ORIGINAL


def test_a_dispute_lasts_until_an_independent_majority_settles_it() -> None:
    disputed = ORIGINAL.after_round(1, {}, {2, 9}, THREE)
    assert disputed.disputers == {2}
    assert disputed.after_round(1, {3: COPY}, set(), THREE) == disputed
    assert disputed.after_round(1, {3: ORIGINAL}, set(), THREE) == ORIGINAL
    assert disputed.after_round(1, {2: COPY}, set(), THREE) == ORIGINAL


def test_a_copied_vote_takes_no_side() -> None:
    assert copy_unanimous(Vote(), [Outcomes(9), Outcomes(9, failures=(5,))]) == Vote(Outcomes(4))
    assert copy_unanimous(Vote(), [Outcomes(9), Outcomes(6)]) == Vote(Outcomes(6))


def test_only_one_side_yields_and_only_as_far_as_the_states_were_compared() -> None:
    one, other = Vote(Outcomes(9, failures=(5, 8)), 2), Vote(Outcomes(9, failures=(3, 9)), 2)
    assert reconcile(one, other.outcomes, 7) == Vote(Outcomes(9, failures=(3, 8)), 2)
    assert reconcile(other, one.outcomes, 7) == other and reconcile(one, other.outcomes, 2) == one


@pytest.mark.slow
@Growing.scenario(version=1)
async def test_a_new_member_waits_until_the_operator_has_chosen_a_side(cluster: Growing) -> None:
    await split(cluster)
    await cluster.add_learner(4, old, version=1)
    assert "not sent to other" in await cluster.problem(1) and "member 1" in await cluster.problem(2)
    await until(lambda: cluster.nodes[1].stats.snapshots_failed, "it has withheld its state")
    assert cluster.machines[4].is_lost
    await cluster.stop(1)
    (cluster.directory / "n1/state/state.json").unlink()
    await cluster.restart(1, old, version=1)
    assert [await cluster.read(i) for i in (1, 2, 4)] == [["fire"]] * 3


@pytest.mark.slow
@pytest.mark.parametrize("compacts", [True, pytest.param(False, marks=slow)])
def test_the_advice_for_a_program_that_reads_the_clock_works(tmp_path: Path, compacts: bool) -> None:
    async def scenario(cluster: Growing) -> None:
        leader, trusted = cluster.nodes[1], tmp_path / "n1/state/trusted"
        await cluster.write(1, "add", "fire")
        problem = await cluster.problem(1)
        assert "not deterministic" in problem and "clock" in problem and str(trusted) in problem
        await cluster.stop(3)
        await leader.remove_member(3)
        if compacts:
            await leader.compact_log()
        await cluster.add_learner(4, stamped, version=1)
        await until(lambda: leader.stats.snapshots_failed > 1, "it has withheld its state")
        assert cluster.machines[4].is_lost

        trusted.touch()
        await cluster.nodes[2].propose(["add", "mow"])
        await until(lambda: len(cluster.machines[4].state) == 2, "it has got the state")
        assert [job for job, _ in await cluster.read(1)] == ["fire", "mow"]
        await catch_up(cluster.nodes[4], is_learner=False, due_s=asyncio.get_running_loop().time() + 30)
        with pytest.raises(raft.StateDiverged, match="not deterministic"):
            await cluster.read(2)

        for node_id in (4, 2, 1):
            await cluster.restart(node_id, unstamped, version=2)
        await cluster.problem(1)
        await cluster.nodes[1].propose(["add", "wash"], timeout_s=30)
        await until(lambda: not any(n.status().state_problem for n in cluster.nodes.values()), "all agree")
        await cluster.add_learner(5, unstamped, version=2)
        assert await cluster.read(5) == [["fire", 0], ["mow", 0], ["wash", 0]] and not trusted.exists()

    cluster = Growing(tmp_path)
    cluster.make_machine = lambda _: raft.JsonMachine(stamped, [], version=1)
    cluster.run(scenario)


@pytest.mark.slow
@Growing.scenario(version=1)
async def test_only_the_trusted_side_is_sent_and_a_canary_inherits_no_trust(cluster: Growing) -> None:
    (cluster.directory / "n1/state/trusted").touch()
    await split(cluster)
    await cluster.add_learner(4, old, version=1)
    await until(lambda: cluster.nodes[1].stats.snapshots_failed, "it has withheld its state")
    for node_id in (2, 4):
        (cluster.directory / f"n{node_id}/state/trusted").touch()
    assert await cluster.read(4) == ["fire"]
    assert not (cluster.directory / "n4/state/trusted").exists()
    await cluster.problem(4)
    assert await cluster.read(4) == ["fire"], "it has the state of a trusted member"


@slow
@VirtualJobs.scenario(version=1)
async def test_a_dispute_outlasts_a_restart_and_the_absence_of_the_other_side(cluster: Jobs) -> None:
    await split(cluster)
    await cluster.problem(1)
    await cluster.nodes[1].compact_log()
    await cluster.stop(2)
    for node_id in (1, 3):
        await cluster.restart(node_id, old, version=1)
    await until(lambda: cluster.nodes[1].stats.snapshots_failed > 2, "it has withheld its state")
    assert not cluster.nodes[3].stats.snapshots_installed


@pytest.mark.slow
@pytest.mark.parametrize("version", [1, pytest.param(None, marks=slow)])
def test_a_copy_overrules_neither_by_its_digest_nor_by_its_outcomes(tmp_path: Path, version) -> None:
    async def scenario(cluster: Jobs) -> None:
        await copy_unnoticed(cluster, version)
        for node_id in (1, 3, 2):
            await cluster.restart(node_id, old, version=version)
        await until(lambda: cluster.nodes[2].status().mismatched == {1, 3}, "digests are compared")
        with pytest.raises(raft.StateDiverged, match="no majority of independent states confirms it"):
            await cluster.read(2)
        await cluster.write(1, "first", "mow")
        await until(lambda: "so it is kept" in cluster.nodes[2].status().state_problem, "it tells")
        assert cluster.machines[2].state == ["fire"] and not cluster.machines[2].is_lost

    VirtualJobs(tmp_path, version=version).run(scenario)


@slow
@Growing.scenario(version=1)
async def test_a_learner_that_is_promoted_is_still_a_copy(cluster: Growing) -> None:
    await split(cluster)
    cluster.drops = lambda m: isinstance(m, StateReport) and 2 in (m.sender, m.to)
    await cluster.add_learner(4, old, version=1)
    await until(lambda: not cluster.machines[4].is_lost, "it has a state")
    cluster.drops = lambda _: False
    await cluster.nodes[1].remove_member(3)
    await membership_barrier(cluster.nodes[4], 30)
    await cluster.nodes[1].promote_member(4)
    await until(lambda: "member 1, 4" in cluster.nodes[2].status().state_problem, "it tells")
    assert cluster.machines[2].state == ["fire"] and not cluster.machines[2].is_lost


@slow
def test_a_state_that_lags_too_far_to_be_compared_is_kept(tmp_path: Path) -> None:
    async def scenario(cluster: Jobs) -> None:
        await copy_unnoticed(cluster)
        await cluster.restart(1, old, version=1)
        await cluster.write(1, "add", "mow")
        for node_id in (1, 3):
            await cluster.read(node_id)
            await cluster.nodes[node_id].compact_log()
        await cluster.restart(2, old, version=1)
        await cluster.read(2)

    VirtualJobs(tmp_path, version=1).run(scenario)
    [kept] = tmp_path.glob("n2/state/replaced-*")
    assert kept.read_text().endswith('["fire"]')


@slow
@Growing.scenario(size=1, version=1)
async def test_members_that_have_joined_overrule_a_later_canary(cluster: Growing) -> None:
    for node_id in (2, 3):
        await cluster.add_learner(node_id, old, version=1)
        await cluster.read(node_id)
        await cluster.nodes[1].promote_member(node_id)
    await until(lambda: not cluster.machines[3]._replica.history.is_copy, "it was compared")
    await split(cluster)
    await cluster.restart(3, old, version=1)
    await until(lambda: cluster.machines[1].is_lost, "the canary is overruled")
    await cluster.restart(1, old, version=1)
    assert await cluster.read(1) == ["fire"]


@Growing.scenario(version=1)
async def test_a_learner_proposes_only_what_a_majority_can_apply(cluster: Growing) -> None:
    await cluster.add_learner(4, new, version=2)
    for node_id in (1, 2):
        for _ in ("before it has heard from the voters", "and after"):
            with pytest.raises(raft.ProposalDropped, match="too new for the voters"):
                await cluster.nodes[4].propose(["add", "mow"], timeout_s=30)
        assert await cluster.read(3) == []
        await cluster.restart(node_id, new, version=2)
        await cluster.restart(4, new, version=2)
    await cluster.nodes[4].propose(["urgent", "fire"], timeout_s=30)


@pytest.mark.parametrize(
    ("size", "canary", "rolls_back"),
    [
        (3, 2, True),
        *(pytest.param(*case, marks=slow) for case in [(3, 1, False), (5, 2, False), (4, 1, True)]),
    ],
)
def test_a_majority_with_equal_states_serves(
    tmp_path: Path, size: int, canary: int, rolls_back: bool
) -> None:
    async def scenario(cluster: Jobs) -> None:
        await cluster.restart(canary, old)
        await cluster.lead(1)
        for node_id in range(size // 2 + 2, size + 1):
            await cluster.stop(node_id)
        with pytest.raises(raft.OutcomeUnknown, match="timed out" if rolls_back else "the same state"):
            await cluster.nodes[3 - canary].propose(["unknown"], timeout_s=0.5 if rolls_back else 30)
        if rolls_back:
            await cluster.restart(canary, tolerant)
        await cluster.write(1, "add", "mow")
        await cluster.restart(size, tolerant)
        for node_id, node in cluster.nodes.items():
            assert await cluster.read(node_id) == ["mow"] and not node.stats.snapshots_installed

    cluster = VirtualJobs(tmp_path, size=size)
    cluster.make_machine = lambda _: raft.JsonMachine(tolerant, [])
    cluster.run(scenario)


@slow
@VirtualJobs.scenario()
async def test_a_voter_that_had_decided_otherwise_rejoins_the_reconciled_ones(cluster: Jobs) -> None:
    for node_id in (1, 3):
        await cluster.restart(node_id, tolerant)
    await cluster.lead(1)
    await cluster.read(3)
    cluster.drops = lambda message: isinstance(message, StateReport) and message.sender == 3
    await cluster.write(3, "unknown")
    await cluster.stop(3)
    cluster.drops = lambda _: False
    await cluster.write(1, "add", "mow")
    await cluster.stop(2)
    await cluster.restart(3, tolerant)
    await cluster.write(3, "add", "wash")
    assert await cluster.read(1) == await cluster.read(3) == ["mow", "wash"]


@slow
def test_the_backoff_starts_over_after_a_quiet_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: Jobs) -> None:
        await cluster.restart(2, new)
        node, backoffs = cluster.nodes[2], []
        for quiet_s in (0, 0, 6):
            await asyncio.sleep(quiet_s)
            await cluster.read(2)
            with pytest.raises(raft.Refused):
                await cluster.write(2, "urgent", "fire")
            await until(lambda: node.stats.snapshots_installed > len(backoffs), "it is rebuilt")
            backoffs.append(node._components.state_check._backoff_periods)
        assert backoffs == [1, 3, 1]

    monkeypatch.setattr(comparison, "BACKOFF_PERIODS_MAX", 5)
    VirtualJobs(tmp_path).run(scenario)

"""Reboots beside spares never lower what a cluster survives. The leader's rules run on configurations."""

from contextlib import suppress
from dataclasses import replace
from itertools import combinations, count
from random import Random

import pytest

from raft.core.acks.types import AckPolicy, AckRequirement, AckSettings, LabelRule
from raft.core.changes import apply_change, leave_joint, unsatisfiable_reasons
from raft.core.errors import ChangeRefused
from raft.core.types import Membership, MembershipChange
from raft.runtime.membership import evictions, spares
from raft.runtime.membership.join_rules import Liveness, admission_with_target, id_with_name, removal
from raft.runtime.membership.joining import NotYet
from raft.runtime.membership.members import decode_details, encode_details
from raft.runtime.membership.tolerance import fault_tolerance
from raft.transport.interface import JoinRequest

POLICIES = (
    AckRequirement(),
    AckRequirement(replicas=2),
    AckRequirement(rules=(LabelRule("zone", "", 2),)),
    AckRequirement(rules=(LabelRule("zone", "", 3),)),
    AckRequirement(rules=(LabelRule("zone", "b", 1),), counts_learners=True),
)


class Fleet:
    """Machines by number, with a letter for the zone of each, or "-" for none. First come the voters, then
    those that were evicted."""

    def __init__(self, voters: str, evicted: str = "", required=POLICIES[0], label="zone") -> None:
        self.zones, self.target, self.label = voters + evicted, len(voters), label
        self.ids = [id_with_name(1 << 40, f"n{m}") for m in range(len(self.zones))]
        self.suspected, self.dead, self.incarnations = set(), [], count(100)
        ids = self.ids[: self.target]
        self.config = Membership(
            voters=frozenset(ids),
            details=tuple((i, encode_details([f"http://n{m}:1"], i)) for m, i in enumerate(ids)),
            labels=tuple((i, self.labels(m)) for m, i in enumerate(ids)),
            ack=AckSettings(AckPolicy(required)),
            removed=tuple(each for i in self.ids[self.target :] for each in (evictions.marker(i, i), i)),
        )

    def labels(self, machine: int):
        return () if self.zones[machine] == "-" else ((self.label, self.zones[machine]),)

    def voters(self) -> list[int]:
        return [m for m, i in enumerate(self.ids) if i in self.config.voters]

    def layout(self) -> str:
        return "".join(sorted(self.zones[m] for m in self.voters()))

    def launch(self, zone: str) -> None:
        self.zones += zone
        self.ids.append(0)

    def step(self, machine: int | None = None) -> None:
        """Let a machine ask for its admission or promotion, or else let the leader tick."""
        config = self.config
        suspected = config.members.intersection(self.ids[m] for m in self.suspected)
        dead = tuple(self.ids[m] for m in self.dead if self.ids[m] in config.members)
        liveness = Liveness(config.members - {*suspected, *dead}, suspected, dead)
        if machine in (*self.suspected, *self.dead) or not config.has_quorum(liveness.answering):
            return
        with suppress(NotYet, ChangeRefused):
            if machine is None:
                self.commit(removal(config, self.target, liveness))
            elif self.ids[machine] in config.learners:
                self.commit(MembershipChange(voters=frozenset({self.ids[machine]})))
            elif self.ids[machine] not in config.voters:
                urls = (f"http://n{machine}:1",)
                request = JoinRequest(7, f"n{machine}", urls, next(self.incarnations), self.labels(machine))
                self.commit(change := admission_with_target(request, config, {}, dead, self.target, liveness))
                [self.ids[machine]] = change.learners

    def commit(self, change: MembershipChange | None) -> None:
        if change is not None:
            new = apply_change(self.config, evictions.with_markers(change, self.config), 2)
            self.config = leave_joint(new) if new.is_joint else new
            assert len(self.config.voters) >= self.target

    def settle(self, *dead: int) -> str:
        """Run all other machines until nothing changes, and return the voters' zones."""
        self.suspected, self.dead = set(), list(dead)
        for _ in range(20):
            before = self.config
            for machine in (*range(len(self.ids)), None):
                self.step(machine)
            if self.config == before:
                return self.layout()
        pytest.fail("the votes keep moving")

    def survived(self) -> set:
        """Try every loss of members, and of a zone. Return (number or zone, what survives it)."""
        config, found = self.config, set()
        losses = {size: list(combinations(config.voters, size)) for size in range(4)}
        losses |= {zone: [[self.ids[m] for m in self.voters() if self.zones[m] == zone]] for zone in "abc"}
        for loss, cases in losses.items():
            left = [replace(config, voters=config.voters.difference(lost)) for lost in cases]
            if all(config.has_quorum(each.voters) for each in left):
                found.add((loss, "majority"))
                if not any(unsatisfiable_reasons(config.ack.policy.requirement, each) for each in left):
                    found.add((loss, "policy"))
        return found


@pytest.mark.parametrize("label", ["zone", "site"])
@pytest.mark.parametrize(
    ("voters", "spare", "rebooted", "meanwhile"),
    [("aabbc", "a", 4, "aaabb"), ("aab", "b", 0, "abb"), ("abc", "-", 2, "-ab"), ("abcde", "a", 4, "aabcd")],
)
def test_a_stand_in_gives_the_vote_back(voters, spare, rebooted, meanwhile, label) -> None:
    fleet = Fleet(voters, spare, label=label)
    assert [fleet.settle(), fleet.settle(rebooted), fleet.settle()] == [voters, meanwhile, voters]
    assert fleet.voters() == list(range(len(voters)))


@pytest.mark.sampled(cases=14)
@pytest.mark.parametrize("required", POLICIES[:3])
@pytest.mark.parametrize("is_evicted", [True, False])
@pytest.mark.parametrize(
    ("voters", "new", "rebooted"), [("aab", "b", 0), ("abc", "-", 2), ("aabbc", "a", 4), ("aaabb", "b", 0)]
)
def test_a_new_machine_of_another_zone_only_stands_in(voters, new, rebooted, is_evicted, required) -> None:
    fleet = Fleet(voters, required=required)
    fleet.dead = [rebooted]
    fleet.launch(new)
    fleet.step(len(voters))
    if is_evicted:
        assert len(fleet.settle(rebooted)) == len(voters) and rebooted not in fleet.voters()
    assert fleet.settle() == voters


@pytest.mark.parametrize(("label", "new"), [("zone", "c"), ("host", "d")])
def test_a_new_machine_of_the_same_zone_keeps_the_vote(label, new) -> None:
    fleet = Fleet("abc", label=label)
    fleet.launch(new)
    fleet.settle(2)
    fleet.settle()
    assert fleet.voters() == [0, 1, 3]


def test_the_successor_of_a_stand_in_gives_the_vote_back() -> None:
    fleet = Fleet("aab", "b")
    fleet.settle(0)
    fleet.launch("b")
    assert [fleet.settle(0, 3), fleet.settle(3)] == ["abb", "aab"]


def test_a_stand_in_gives_the_vote_only_to_a_machine_with_the_lent_labels() -> None:
    fleet = Fleet("bbc", "ca", POLICIES[-1])
    assert [fleet.settle(0, 4), fleet.settle(0), fleet.settle()] == ["bcc", "bcc", "bbc"]


def test_a_spare_with_equal_labels_keeps_the_vote() -> None:
    fleet = Fleet("abc", "c")
    fleet.settle(2)
    fleet.settle()
    assert fleet.voters() == [0, 1, 3]


def test_a_spare_leaves_if_the_voter_returns_while_it_catches_up() -> None:
    fleet = Fleet("aabbc", "a")
    fleet.dead = [4]
    fleet.step(5)
    assert fleet.config.learners and fleet.settle() == "aabbc"


def test_a_new_machine_displaces_only_a_stand_in() -> None:
    fleet = Fleet("aabbc", "a")
    fleet.settle(4)
    fleet.launch("c")
    assert fleet.settle(4) == "aabbc"
    fleet = Fleet("aab")
    fleet.launch("c")
    assert fleet.settle() == "aabc"


@pytest.mark.parametrize(("voters", "evicted"), [("aab", "c"), ("aaabb", "c"), ("aaaab", "bc")])
def test_a_spare_takes_no_vote_that_was_not_lent(voters, evicted) -> None:
    fleet = Fleet(voters, evicted)
    before = fleet.config
    fleet.settle()
    assert fleet.config == before


def test_a_stand_in_stays_if_the_cluster_survives_more_with_it() -> None:
    fleet = Fleet("aab", "c")
    assert fleet.settle(0) == fleet.settle() == "abc"


def test_a_machine_that_an_operator_removed_displaces_nobody() -> None:
    fleet = Fleet("abc", "a")
    fleet.settle(2)
    fleet.config = replace(fleet.config, removed=(fleet.ids[2],))
    assert fleet.settle() == "aab"


@pytest.mark.parametrize("silent", [1, 2])
def test_no_running_voter_goes_while_another_is_silent(silent) -> None:
    fleet = Fleet("abc", "a")
    fleet.settle(2)
    fleet.dead = []
    fleet.step(2)
    fleet.step(2)
    fleet.suspected = {silent}
    fleet.step()
    assert fleet.layout() == "aabc"


def test_a_spare_that_is_still_joining_does_not_count_for_the_policy() -> None:
    fleet = Fleet("bbc", "ab", POLICIES[-1])
    fleet.dead = [1]
    fleet.step(3)
    fleet.step(4)
    fleet.dead = []
    fleet.step(3)
    fleet.step()
    assert fleet.layout() == "bbc"


def test_notes_are_stored_beside_the_address() -> None:
    plain = encode_details(["http://n:1"], 5)
    noted = spares.with_status(plain, spares.SpareStatus(True, (("zone", "c"),)))
    assert noted.endswith(b',"is_provisional":true,"stands_in_for":[["zone","c"]]}')
    assert (
        decode_details(noted) == decode_details(plain)
        and spares.with_status(noted, spares.SpareStatus()) == plain
    )


def run_seed(seed: int) -> None:
    random = Random(seed)
    sizes = random.choice((3, 4, 5, 5, 7)), random.randint(1, 3)
    required = random.choice(POLICIES)
    fleet = Fleet(*("".join(random.choices("aabbc", k=size)) for size in sizes), required)
    if unsatisfiable_reasons(required, fleet.config):
        return
    first = fleet.survived()
    for what, tolerated in fault_tolerance(fleet.config)._asdict().items():
        assert (tolerated, what) in first and (tolerated + 1, what) not in first, f"seed {seed}"
    config = fleet.config
    fleet.settle()
    assert fleet.config == config, f"seed {seed}"
    for _ in range(200):
        machine, chance = random.randrange(len(fleet.ids)), random.random()
        if chance > 0.3:
            fleet.step(random.choice((machine, machine, None)))
        elif machine in fleet.dead:
            fleet.dead.remove(machine)
        elif machine in fleet.suspected:
            fleet.suspected.remove(machine)
            fleet.dead.append(machine)
        elif chance < 0.1:
            fleet.suspected.add(machine)
    assert len(fleet.settle()) == fleet.target and fleet.survived() >= first, f"seed {seed}"
    if not required.rules:
        fleet.settle(lost := random.choice(fleet.voters()))
        assert lost not in fleet.voters(), f"seed {seed}"


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(20), pytest.param(range(20, 500), marks=pytest.mark.slow)])
def test_after_any_reboots_the_cluster_survives_what_it_did(seeds) -> None:
    for seed in seeds:
        run_seed(seed)


def test_the_seeds_find_a_vote_that_is_not_given_back(monkeypatch) -> None:
    monkeypatch.setattr(spares, "succession", lambda *_: spares.SpareStatus())
    with pytest.raises(AssertionError):
        for seed in range(500):
            run_seed(seed)

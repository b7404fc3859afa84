"""Whether the policy is being met, and who is blamed if it is not."""

import pytest

from raft import AckPolicy, AckRequirement, AckSettings, AckStage, LabelRule, Membership
from raft.core.acks.policy import AckView
from raft.core.messages import MemberAcks
from raft.semisync.health import SAMPLE_TTL_S, AckMonitor

ZONES = {1: "a", 2: "a", 3: "a", 4: "dr", 5: "dr"}
ALL = AckRequirement(4)


def view(required=ALL, index=1, *, behind=(), absent=()):
    """Member 1 leads. Those `behind` lack the entry at `index`, and nobody has applied it."""
    labels = tuple((member, (("zone", zone),)) for member, zone in ZONES.items())
    membership = Membership(voters=frozenset(ZONES), labels=labels, ack=AckSettings(AckPolicy(required)))
    members = {i: MemberAcks(i, index - (i in behind), index - 1, i not in absent) for i in ZONES}
    return AckView(1, 1, membership, members)


def seen(monitor, now_s, now):
    monitor.observe(now, now_s)
    return monitor.health(now, now_s)


@pytest.mark.parametrize(
    ("replicas", "rule", "absent", "blamed"),
    [
        (3, None, {5}, set()),
        (3, None, {2, 5}, {2, 5}),
        (0, ("dr", 1), {2, 5}, set()),
        (0, ("dr", 2), {2, 5}, {5}),
        (0, ("", 2), {2, 4, 5}, {4, 5}),
    ],
)
def test_only_members_that_would_help_are_blamed(replicas, rule, absent, blamed):
    required = AckRequirement(replicas, (LabelRule("zone", *rule),) if rule else ())
    health = seen(AckMonitor(), 0, view(required, absent=absent))
    assert (health.is_met, health.absent, health.slow) == (not blamed, blamed, set())


def test_a_member_that_is_always_a_little_behind_is_timely():
    monitor = AckMonitor()
    assert all(seen(monitor, second, view(index=second, behind={5})).is_met for second in range(2, 20))


@pytest.mark.parametrize(("later_s", "index"), [(5, 3), (5 + SAMPLE_TTL_S, 2)])
def test_a_slow_member_is_remembered_until_the_next_write_or_for_a_while(later_s, index):
    monitor = AckMonitor()
    assert seen(monitor, 0, view(index=2, behind={5})).is_met
    assert seen(monitor, 3.5, view(index=2, behind={5})).slow == {5}
    assert seen(monitor, 4, view(index=2)).slow == {5}
    assert seen(monitor, later_s, view(index=index)).is_met


def test_a_member_that_returns_is_timely_once_it_has_caught_up():
    monitor = AckMonitor()
    assert seen(monitor, 0, view(index=2, behind={5}, absent={5})).absent == {5}
    assert seen(monitor, 60, view(index=2, behind={5})).slow == {5}
    assert seen(monitor, 61, view(index=2)).is_met


def test_the_stage_decides_what_a_member_must_have_done():
    monitor, unapplied = AckMonitor(), view(AckRequirement(1, stage=AckStage.APPLIED))
    assert [seen(monitor, now_s, unapplied).is_met for now_s in (0, 4)] == [True, False]


def test_nothing_is_claimed_before_the_members_have_answered_a_leader():
    for unknown in view()._replace(members={}), view(behind={5}), view(AckRequirement()):
        assert seen(AckMonitor(), 0, unknown).is_met is None

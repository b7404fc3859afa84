"""The line in which `quorumlog doctor` says which losses a cluster survives."""

from __future__ import annotations

import pytest

from kvstore.client import AckMember, AckRule, AckSettings, AckStatus, Header, Member
from quorumlog_cli.doctor.facts import Facts
from quorumlog_cli.doctor.tolerance import describe_tolerance
from tests.cli.observations import MEMBERS, seen

TWO_ZONES = (AckRule("zone", "", 2),)
SURVIVES, FAILS = "survives the loss of", "can fail with the loss of"


def line(zones: str, down=(), learners=(), **settings) -> str:
    """`zones` has a letter for each member, or "-". Only the leader answers the doctor."""
    labels = {i: () if zone == "-" else (("zone", zone),) for i, zone in enumerate(zones, 1)}
    reported = tuple(
        AckMember(i, f"n{i}", i in learners, i == 1, labels[i], True, i not in down, 1, 1, 0, 0, 0)
        for i in labels
    )
    acks = AckStatus(Header(7, 1, 1, 1), AckSettings(**settings), "sync", 1, reported, 1, True, 0, {})
    members = [Member(i, f"n{i}", (), (), i in learners) for i in labels]
    return describe_tolerance(Facts([seen(1)], members, acks=acks))


@pytest.mark.parametrize(
    ("zones", "expected"),
    [
        ("-", f"{FAILS} 1 member"),
        ("----", f"{SURVIVES} any 1 member"),
        ("aabbc", f"{SURVIVES} any 2 members or of any 1 zone"),
        ("aaabb", f"{SURVIVES} any 2 members or of zone b, but {FAILS} zone a"),
        ("ab-", f"{SURVIVES} any 1 member, but {FAILS} zone a or b; the zone of n3 is unknown"),
    ],
)
def test_the_majority(zones, expected) -> None:
    assert line(zones) == f"the majority {expected}"


@pytest.mark.parametrize(
    ("zones", "options", "expected"),
    [
        ("aabbc", {"rules": TWO_ZONES}, f"{SURVIVES} any 2 members or of any 1 zone"),
        ("aaabb", {"rules": TWO_ZONES}, f"{SURVIVES} any 1 member, but {FAILS} zone a or b"),
        ("aab", {"rules": TWO_ZONES, "down": [3]}, "lacks members already"),
        ("----", {"replicas": 2, "learners": [4]}, f"{FAILS} 1 member"),
        ("----", {"replicas": 2, "learners": [4], "counts_learners": True}, f"{SURVIVES} any 1 member"),
    ],
)
def test_the_ack_policy(zones, options, expected) -> None:
    assert line(zones, **options).endswith(f"; the ack policy {expected}")


def test_members_that_are_down_are_lost_already() -> None:
    expected = f"with n3 down, the majority {FAILS} 1 member"
    assert line("---", down=[3]) == describe_tolerance(Facts([seen(1), seen(2)], MEMBERS)) == expected


def test_nothing_is_promised_without_a_leader() -> None:
    assert not describe_tolerance(Facts([seen(i, leader=0) for i in (1, 2, 3)], MEMBERS))

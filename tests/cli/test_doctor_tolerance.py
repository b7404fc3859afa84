"""What `quorumlog doctor` says about the losses that a cluster survives."""

import json
import sys
from unittest.mock import AsyncMock

import pytest

from kvstore.client import AckMember, AckRule, AckSettings, AckStatus, Header, Member
from quorumlog_cli.doctor import cluster, examination
from quorumlog_cli.doctor.findings import Finding
from quorumlog_cli.doctor.observations import ClusterState
from quorumlog_cli.doctor.tolerance import describe_tolerance, find_tolerance
from quorumlog_cli.main import main
from tests.cli.observations import MEMBERS, seen

TWO_ZONES = (AckRule("zone", "", 2),)
SURVIVES, POLICY_SURVIVES = "the majority survives the loss of", "the ack policy survives the loss of"
STOPS, UNMET = "can stop the cluster", "can leave the ack policy unmet"


def facts(zones: str, down=(), learners=(), **settings) -> ClusterState:
    """`zones` has a letter for each member, or "-". Only the leader answers the doctor."""
    labels = {i: () if zone == "-" else (("zone", zone),) for i, zone in enumerate(zones, 1)}
    reported = tuple(
        AckMember(i, f"n{i}", i in learners, i == 1, labels[i], True, i not in down, 1, 1, 0, 0, 0)
        for i in labels
    )
    acks = AckStatus(Header(7, 1, 1, 1), AckSettings(**settings), "sync", 1, reported, 1, True, 0, {})
    members = [Member(i, f"n{i}", (), (), i in learners) for i in labels]
    return ClusterState([seen(1)], members, acks=acks)


def line(zones: str, **options) -> str:
    return describe_tolerance(find_tolerance(facts(zones, **options)))


@pytest.mark.parametrize(
    ("zones", "expected"),
    [
        ("-", f"losing one member {STOPS}"),
        ("----", f"{SURVIVES} any 1 member"),
        ("aabbc", f"{SURVIVES} any 2 members or of any 1 zone"),
        ("aaabb", f"{SURVIVES} any 2 members or of zone b, but losing zone a {STOPS}"),
        ("ab-", f"{SURVIVES} any 1 member, but losing zone a or b {STOPS}; the zone of n3 is unknown"),
    ],
)
def test_the_majority(zones, expected) -> None:
    assert line(zones) == expected


@pytest.mark.parametrize(
    ("zones", "options", "expected"),
    [
        ("aabbc", {"rules": TWO_ZONES}, f"{POLICY_SURVIVES} any 2 members or of any 1 zone"),
        ("aaabb", {"rules": TWO_ZONES}, f"{POLICY_SURVIVES} any 1 member, but losing zone a or b {UNMET}"),
        ("aab", {"rules": TWO_ZONES, "down": [3]}, "the ack policy already has too few members"),
        ("----", {"replicas": 2, "learners": [4]}, f"losing one member {UNMET}"),
        (
            "----",
            {"replicas": 2, "learners": [4], "counts_learners": True},
            f"{POLICY_SURVIVES} any 1 member",
        ),
    ],
)
def test_the_ack_policy(zones, options, expected) -> None:
    assert line(zones, **options).endswith(f"; {expected}")


def test_members_that_are_down_are_lost_already() -> None:
    expected = f"with n3 down, losing one more member {STOPS}"
    of_etcd = find_tolerance(ClusterState([seen(1), seen(2)], MEMBERS))
    assert line("---", down=[3]) == describe_tolerance(of_etcd) == expected


def test_nothing_is_promised_without_a_leader() -> None:
    assert find_tolerance(ClusterState([seen(i, leader=0) for i in (1, 2, 3)], MEMBERS)) is None


@pytest.mark.parametrize(
    ("zones", "options", "place"),
    [
        ("aab", {}, "a new zone"),
        ("aaabc", {}, "zone b"),
        ("aabc", {"learners": [4]}, "zone c"),
        ("aab", {"rules": (AckRule("zone", "a", 2),)}, None),
        *((zones, {}, None) for zones in ("a", "abc", "aabbc", "aa-", "---")),
    ],
)
def test_a_better_placement_is_advised(zones, options, place) -> None:
    expected = [f"to tolerate more failures, replace a voter in zone a by one in {place}"] if place else []
    assert find_tolerance(facts(zones, **options)).advice == expected


@pytest.fixture
def doctor(monkeypatch, capsys):
    """Runs the command on these facts and findings. Returns its status, its output and its errors."""

    def run(facts: ClusterState, *arguments: str, found=(), is_terminal=False):
        monkeypatch.setattr(examination, "examine", AsyncMock(return_value=facts))
        monkeypatch.setattr(cluster, "diagnose", lambda _: found)
        monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
        return main(["doctor", *arguments]), *capsys.readouterr()

    return run


def test_a_healthy_cluster_gets_remarks_only_on_a_terminal_or_on_request(doctor) -> None:
    four, well = facts("----"), "all is well\n"
    remarks = [f"{line('----')}\n", "4 voters tolerate no more failures than 3\n"]
    errors = "".join(f"quorumlog doctor: {each}" for each in remarks)
    assert doctor(four) == (0, well, "")
    assert doctor(four, is_terminal=True) == (0, well, errors)
    assert doctor(four, "--tolerance", is_terminal=True) == (0, "".join([well, *remarks]), "")
    assert doctor(four, found=[Finding("", "what", "advice", is_urgent=False)])[::2] == (0, "")
    assert doctor(four, found=[Finding("", "what", "advice")])[::2] == (1, errors)


def test_the_json_stays_a_list_unless_the_tolerance_is_requested(doctor) -> None:
    given = facts("aab", down=[2], rules=TWO_ZONES)
    assert doctor(given, "-o", "json", is_terminal=True) == (0, "[]\n", "")
    assert json.loads(doctor(given, "-o", "json", "--tolerance")[1]) == {
        "findings": [],
        "tolerance": {
            "down": ["n2"],
            "majority": {"members": 0, "zones": {"zone": {"a": False, "b": False}}},
            "ack_policy": {"members": 0, "zones": {"zone": {"a": False, "b": False}}},
            "unlabelled": {},
            "advice": ["to tolerate more failures, replace a voter in zone a by one in a new zone"],
        },
    }
    leaderless = ClusterState([seen(1, leader=0)], MEMBERS)
    assert json.loads(doctor(leaderless, "-o", "json", "--tolerance")[1])["tolerance"] is None


def test_a_directory_has_no_tolerance(doctor, tmp_path) -> None:
    assert doctor(facts("-"), str(tmp_path), "--tolerance")[:2] == (2, "")

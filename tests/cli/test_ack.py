"""`quorumlog ack` and the options of writes that request acknowledgements, as a user runs them: with our
API, with a fake log, and with a real etcd, which does not know them."""

import json
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

import raft
from kvstore.client import AckSettings, Client, RequestRefused
from kvstore.server import ApiSettings
from kvstore.tasks.publication import publish_member
from quorumlog_cli.commands.ack import explain_policy
from quorumlog_cli.console.ack_options import REPLICAS_MAX
from quorumlog_cli.console.exits import Exit
from quorumlog_cli.doctor.policies import diagnose_acks
from quorumlog_cli.main import main
from quorumlog_cli.ui.timeline import current_policy
from raft import AckedResult, AckState, PolicyUnmet, WriteFate
from raft.core.acks.policy import AckView
from raft.core.messages import MemberAcks
from raft.core.types import Membership
from raft.internal import ACK_REPLICAS_MAX, WAIT_BUCKETS_MS
from tests.cli.helpers import assert_one_line, ok, quorumlog
from tests.support.kvstore.replicas import LocalMember, LocalServer, LocalStatus

OWN = LocalStatus().node_id


@pytest.fixture
def server(tmp_path: Path) -> Iterator[LocalServer]:
    """A fake cluster of "one", which leads and answers, and B, from which nobody hears."""
    server = LocalServer(str(tmp_path / "state"), ApiSettings(allows_leader_ack=True))
    replica = server.replica
    replica.members = {
        OWN: LocalMember(("http://127.0.0.1:1",), 7),
        0xB: LocalMember(("http://127.0.0.1:2",), 8),
    }
    acks = {OWN: MemberAcks(OWN, 90, 0, True), 0xB: MemberAcks(0xB, 60, 0, False)}
    replica.acks = AckView(3, OWN, Membership(voters=frozenset(replica.members)), acks)
    server.run(publish_member(server.context, "one", [f"http://127.0.0.1:{server.port}"]))
    yield server
    server.stop()


@pytest.fixture
def endpoint(server: LocalServer) -> str:
    return f"127.0.0.1:{server.port}"


def test_the_policy_can_be_set_shown_and_removed(server: LocalServer, endpoint: str) -> None:
    said = ok(
        quorumlog(
            *("ack", "set", "--replicas", "1", "--require", "zone=dr:1", "--require", "zone:2"),
            *("--wait-timeout", "700ms", "--on-timeout", "degrade", "--no-wait-no-replica"),
            endpoints=endpoint,
        )
    )
    assert said.splitlines() == [
        "Each write waits for 1 replica besides the leader and the rule zone=dr:1 and the rule zone:2. A "
        "replica counts once it has the write on disk.",
        "After 700 ms, or at once if too few members are up, a majority is enough, until the policy has held "
        "for 5000 ms.",
        "The policy is not met now (state: sync).",
    ]
    server.replica.ack_stats.counters.yes_tx = 41
    server.replica.ack_stats.counters.wait_histogram[:] = [1] * len(
        server.replica.ack_stats.counters.wait_histogram
    )
    shown = ok(quorumlog("ack", "show", endpoints=endpoint))
    assert "met now: no" in shown and "yes_tx" in shown and "no_tx" not in shown
    lines = [line.split() for line in shown.splitlines()]
    assert ["abc", "one", "leader", "-", "yes", "90", "-", "0", "-", "-"] in lines
    assert ["b", "-", "follower", "-", "no", "60", "-", "0", "-", "-"] in lines
    buckets = [line[0] for line in lines if line and line[0].startswith("wait_histogram_")]
    assert buckets == [*(f"wait_histogram_le_{ms}ms" for ms in WAIT_BUCKETS_MS), "wait_histogram_more"]
    found = json.loads(ok(quorumlog("ack", "show", "-o", "json", endpoints=endpoint)))
    assert found["policy"]["rules"] == ["zone=dr:1", "zone:2"] and found["state"] == "sync"
    assert found["counters"][endpoint]["yes_tx"] == 41 and not found["members"][0]["is_heard"]
    assert ok(quorumlog("ack", "set", "--off", endpoints=endpoint)).startswith("The ack policy is off.")
    assert "the client gets an error" in ok(quorumlog("ack", "set", "--replicas", "1", endpoints=endpoint))
    assert "fail after 700 ms" in ok(quorumlog("ack", "show", endpoints=endpoint))


def test_a_policy_is_explained_in_sentences() -> None:
    usual = AckSettings(replicas=2, wait_timeout_ms=3000, wait_no_replica=True)
    assert list(explain_policy(usual, "sync", True)) == [
        "Each write waits for 2 replicas besides the leader. A replica counts once it has the write on disk.",
        "After 3000 ms, the client gets an error. That does not undo the write.",
        "The policy is met now (state: sync).",
    ]
    other = AckSettings(
        replicas=1, stage="applied", on_timeout="degrade", wait_timeout_ms=700, recover_hold_ms=5000
    )
    assert list(explain_policy(other, "degraded", None)) == [
        "Each write waits for 1 replica besides the leader. A replica counts once it has applied the write.",
        "After 700 ms, or at once if too few members are up, a majority is enough, until the policy has held "
        "for 5000 ms.",
        "The policy is set (state: degraded).",
    ]


def test_a_terminal_gets_sentences(
    endpoint: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys.stdout.buffer, "isatty", lambda: True)
    for command, begins in (
        ("set --replicas 1", "Each write waits for 1 replica"),
        ("show", "Each write waits for 1 replica"),
        ("show -o simple", "policy: 1 replicas, persisted"),
        ("set --off", "The ack policy is off."),
        ("show", "The ack policy is off."),
    ):
        assert main(["ack", *command.split(), "--endpoints", endpoint]) == 0
        assert capsys.readouterr().out.startswith(begins)


def test_a_policy_that_is_off_has_no_state_to_show(endpoint: str) -> None:
    policy, members, *_ = ok(quorumlog("ack", "show", endpoints=endpoint)).splitlines()
    assert policy == "policy: off: a majority is enough"
    assert members.startswith("ID ")


def test_a_policy_that_is_met_is_said_to_be_when_it_is_set(server: LocalServer, endpoint: str) -> None:
    server.replica.acks = server.replica.acks._replace(
        members={i: MemberAcks(i, 90, 0, True) for i in server.replica.members}
    )
    assert ok(quorumlog("ack", "set", "--replicas", "1", endpoints=endpoint)).endswith(
        "is met now (state: sync).\n"
    )
    found = json.loads(ok(quorumlog("ack", "set", "--replicas", "1", "-o", "json", endpoints=endpoint)))
    assert found["met"] is True
    # A member that does not know the state of the others reports nothing about it.
    server.replica.acks = server.replica.acks._replace(members={})
    assert ok(quorumlog("ack", "set", "--replicas", "1", endpoints=endpoint)).endswith(
        "is set (state: sync).\n"
    )


def test_applied_indexes_are_shown_only_during_a_request_for_them(server: LocalServer, endpoint: str) -> None:
    acks = {i: MemberAcks(i, 90, 80, True) for i in server.replica.members}
    server.replica.acks = server.replica.acks._replace(members=acks)

    def applied() -> tuple[str, object]:
        [line] = [
            line
            for line in ok(quorumlog("ack", "show", "-o", "simple", endpoints=endpoint)).splitlines()
            if line.startswith("b,")
        ]
        found = json.loads(ok(quorumlog("ack", "show", "-o", "json", endpoints=endpoint)))
        return line.split(", ")[6], found["members"][0]["applied_index"]

    ok(quorumlog("ack", "set", "--replicas", "1", endpoints=endpoint))
    assert applied() == ("-", None)
    ok(quorumlog("ack", "set", "--stage", "applied", endpoints=endpoint))
    assert applied() == ("80", 80)


def test_a_missing_leader_is_reported(server: LocalServer, endpoint: str) -> None:
    server.replica.leader = 0
    shown = quorumlog("ack", "show", endpoints=endpoint)
    assert_one_line(shown, Exit.UNAVAILABLE, f"quorumlog ack show: there is no leader on {endpoint}")
    assert "policy: off" in shown.text


async def test_a_number_outside_the_range_of_its_field_is_refused() -> None:
    async with Client("127.0.0.1:1") as client:
        with pytest.raises(RequestRefused, match="out of range"):
            await client.ack_set(AckSettings(replicas=5_000_000_000))


def test_the_most_replicas_are_those_of_the_library() -> None:
    assert REPLICAS_MAX == ACK_REPLICAS_MAX


def test_a_policy_above_the_number_of_members_is_refused(server: LocalServer, endpoint: str) -> None:
    server.replica.refusals = [raft.ChangeRefused(raft.ChangeRefusal.ACKS_IMPOSSIBLE)]
    refused = quorumlog("ack", "set", "--replicas", "5", endpoints=endpoint)
    assert_one_line(
        refused, Exit.REFUSED, "quorumlog ack set: refused", "cannot satisfy this ack policy", "5"
    )


@pytest.mark.parametrize(
    "arguments",
    [
        ("ack", "set"),
        ("ack", "set", "--require", "zone"),
        ("ack", "set", "--require", "zone=:1"),
        ("ack", "set", "--require", "zone:many"),
        ("ack", "set", "--off", "--replicas", "1"),
        ("ack", "labels", "one", "zone"),
        ("ack", "set", "--replicas", "256"),
        ("ack", "set", "--replicas", "5000000000"),
        ("ack", "set", "--wait-timeout", "25h"),
        ("ack", "labels", "one", "zone=a", "zone=b"),
        ("ack", "labels", "one", "zone=a,zone=b"),
        ("ack", "labels", "one", ","),
        ("ack", "labels", "one", "zone=a", "--none"),
        ("put", "k", "v", "--ack-replicas", "-1"),
        ("put", "k", "v", "--ack-replicas", "256"),
        ("put", "k", "v", "--ack-replicas", "0", "--ack-stage", "applied"),
        ("put", "k", "v", "--ack-replicas", "0", "--ack-timeout", "1s"),
        ("put", "k", "v", "--ack-timeout", "9s"),
        ("put", "k", "v", "--ack", "leader", "--ack-replicas", "1"),
        ("put", "k", "v", "--ack", "leader", "--prev-kv"),
        ("txn", "--then", "get k", "--ack-replicas", "1"),
    ],
)
def test_what_makes_no_sense_is_not_sent(
    arguments: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    try:
        status = main([*arguments, "--endpoints", "127.0.0.1:1"])
    except SystemExit as error:  # from argparse
        status = int(str(error))
    told = capsys.readouterr()
    assert (status, told.out) == (Exit.USAGE, "") and told.err.startswith("quorumlog ")
    assert len(told.err.splitlines()) == 1


def test_labels_are_replaced(server: LocalServer, endpoint: str) -> None:
    assert "zone=dr,rack=7" in ok(quorumlog("ack", "labels", "one", "zone=dr", "rack=7", endpoints=endpoint))
    assert server.replica.members[OWN].labels == (("rack", "7"), ("zone", "dr"))
    # A request without rules returns the existing ones and removes none.
    membership = replace(server.replica.acks.membership, labels=((OWN, (("rack", "7"), ("zone", "dr"))),))
    server.replica.acks = server.replica.acks._replace(membership=membership)
    assert (
        ok(quorumlog("ack", "labels", "one", endpoints=endpoint))
        == "member abc has the labels rack=7,zone=dr\n"
    )
    found = json.loads(ok(quorumlog("ack", "labels", "abc", "-o", "json", endpoints=endpoint)))
    assert found == {"ID": OWN, "labels": {"rack": "7", "zone": "dr"}}
    assert ok(quorumlog("ack", "labels", "b", endpoints=endpoint)) == "member b has the labels none\n"
    assert len(server.replica.changes) == 1
    assert "none" in ok(quorumlog("ack", "labels", "abc", "--none", endpoints=endpoint))
    assert server.replica.members[OWN].labels == ()
    ok(quorumlog("ack", "labels", "one", "rack=7,zone=dr", endpoints=endpoint))
    assert server.replica.members[OWN].labels == (("rack", "7"), ("zone", "dr"))


def test_a_write_says_by_whom_it_was_acknowledged(server: LocalServer, endpoint: str) -> None:
    asks = ("--ack-replicas", "1", "--ack-timeout", "2s")
    acknowledged = "acknowledged: 2 of 1 replicas, the ack policy is sync\n"
    assert ok(quorumlog("put", "k", "v", *asks, endpoints=endpoint)) == "OK\n" + acknowledged
    found = json.loads(ok(quorumlog("txn", "--then", "put k w", *asks, "-o", "json", endpoints=endpoint)))
    assert found["ack"] == {"met": "yes", "acked": 2, "needed": 1, "state": "sync"}
    server.replica.ack_outcome = AckedResult(None, 0, 3, False, 0, 1, AckState.DEGRADED)
    degraded = quorumlog("del", "k", *asks, endpoints=endpoint)
    assert (degraded.status, degraded.text) == (0, "1\n")
    assert "done, but the ack policy was not met: 0 of 1 replicas" in degraded.stderr
    server.replica.ack_outcome = PolicyUnmet(None, 0, acked=0, needed=1)
    unmet = quorumlog("put", "k", "x", *asks, endpoints=endpoint)
    assert_one_line(
        unmet, Exit.UNMET, "committed, ack policy unmet (acked 0 of 1, revision", "do not retry it"
    )
    assert quorumlog("get", "k", "--print-value-only", endpoints=endpoint).text == "x"
    for revision, command in ((6, ("put", "k", "y")), (7, ("txn", "--then", "put k z")), (8, ("del", "k"))):
        unmet = quorumlog(*command, *asks, "-o", "json", endpoints=endpoint)
        assert_one_line(unmet, Exit.UNMET, f"revision {revision}")
        found = json.loads(unmet.text)
        assert found["header"]["revision"] == revision
        assert found["ack"] == {"met": "no", "acked": 0, "needed": 1, "state": "off"}


def test_a_write_that_misses_the_policy_says_what_it_did(server: LocalServer, endpoint: str) -> None:
    def run(*words: str):
        return quorumlog(*words, endpoints=endpoint)

    server.replica.meets_policy_late = True
    server.replica.ack_outcome = PolicyUnmet(None, 0, acked=0, needed=1)
    claim = ("txn", "--compare", "version(seat) = 0", "--then", "put seat ann")
    won, lost = run(*claim, "--fail-if-false"), run(*claim, "--else", "get seat", "--fail-if-false")
    assert (won.status, won.text) == (Exit.UNMET, "SUCCESS\n\nOK\n")
    assert (lost.status, lost.text) == (Exit.NEGATIVE_UNMET, "FAILURE\n\nseat\nann\n")
    assert "nothing written" in lost.stderr and "applied" not in lost.stderr
    lost = run(*claim, "-o", "json")
    assert (lost.status, json.loads(lost.text)["succeeded"]) == (Exit.UNAVAILABLE, False)
    large = run(*claim, "--else", "put large " + "x" * 3000, "--else", "get large", "--fail-if-false")
    assert (large.status, large.text) == (Exit.NEGATIVE_UNMET, "FAILURE\n")
    missing = run("del", "missing", "-o", "json")
    assert (missing.status, json.loads(missing.text)["deleted"]) == (Exit.UNAVAILABLE, 0)


@pytest.mark.parametrize("text", ["61", "10000", "100000"])
def test_a_long_wait_timeout_needs_a_unit(endpoint: str, text: str) -> None:
    refused = quorumlog("ack", "set", "--wait-timeout", text, endpoints=endpoint)
    assert refused.status == Exit.USAGE and f"write {text}ms or {text}s" in refused.stderr
    ok(quorumlog("ack", "set", "--wait-timeout", text + "ms", endpoints=endpoint))


@pytest.mark.parametrize(
    ("on_timeout", "state", "shown", "effect"),
    [
        ("fail", "degraded", "unmet", "Every write fails"),
        ("degrade", "sync", "unmet", "Writes still wait"),
        ("degrade", "recovering", "unmet", "Writes still wait"),
        ("degrade", "degraded", "degraded", "Writes fall back to a majority"),
    ],
)
def test_degraded_means_that_a_majority_is_enough(on_timeout, state, shown, effect) -> None:
    settings = AckSettings(replicas=1, wait_point="before_apply", wait_timeout_ms=500, on_timeout=on_timeout)
    health = SimpleNamespace(is_met=False, blocked_by=["n3"], reason="n3 is down")
    [finding] = diagnose_acks(SimpleNamespace(settings=settings, state=state, health=health, recovery=None))
    assert finding.what.startswith(f"ack policy {shown}: n3 is down. {effect}")
    health.is_met = None
    findings = diagnose_acks(SimpleNamespace(settings=settings, state=state, health=health, recovery=None))
    assert any("refused" in each.what for each in findings) == (on_timeout == "fail")
    assert ("degraded" in " ".join(explain_policy(settings, state, False))) == (shown == "degraded")
    policy = {"state": state, "on_timeout": on_timeout, "is_met": False}
    assert current_policy([SimpleNamespace(commit_index=1, role="leader", policy=policy)])["state"] == shown


def test_a_write_without_an_ack_policy_says_so(server: LocalServer, endpoint: str) -> None:
    server.replica.ack_outcome = AckedResult(None, 0, 3, True, 0, 0, None)
    for asked in (("--ack-stage", "applied"), ("--ack-timeout", "1s"), ("--ack-replicas", "0")):
        told = quorumlog("put", "k", "v", *asked, endpoints=endpoint)
        assert told.text == "OK\n"
        assert_one_line(told, Exit.OK, "quorumlog put: done: a majority has it. Nothing more was asked for")


def test_a_leader_only_write_can_be_confirmed_later(server: LocalServer, endpoint: str) -> None:
    assert ok(quorumlog("put", "k", "v", "--ack", "leader", endpoints=endpoint)) == (
        "OK by the leader alone: term 3, index 77\n"
    )
    found = json.loads(ok(quorumlog("put", "k", "v", "--ack", "leader", "-o", "json", endpoints=endpoint)))
    assert found == {"ack": {"level": "leader", "term": 3, "index": 77}}
    server.replica.fates = {(3, 77): WriteFate.LOST, (3, 78): WriteFate.COMMITTED}
    lost = quorumlog("ack", "confirm", "3", "77", endpoints=endpoint)
    assert (lost.status, lost.text) == (Exit.NEGATIVE, "lost\n")
    assert ok(quorumlog("ack", "confirm", "3", "78", endpoints=endpoint)) == "committed\n"


def test_a_server_without_ack_support_is_recognized(etcd: str, key: str) -> None:
    told = quorumlog("put", key, "v", "--ack-replicas", "1", endpoints=etcd)
    assert_one_line(told, Exit.AFTERWARDS, "applied, but: the server reports no acknowledgements")
    assert quorumlog("get", key, "--print-value-only", endpoints=etcd).text == "v"
    assert_one_line(quorumlog("ack", "show", endpoints=etcd), Exit.REFUSED, "quorumlog ack show: refused")

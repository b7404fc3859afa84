"""The conclusions that `quorumlog doctor` draws from its observations."""

import asyncio
import json
import math
import re
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.client import Client, Header, Member
from kvstore.errors import ALARM_ACTIVATED, DISK_LOST, LOG_STALLED, MISSING, RECOVERING
from kvstore.server.requests.disk_admission import Shortage, describe_shortage
from kvstore.server.services.differences import Differences
from kvstore.server.services.maintenance import OUTPACED
from kvstore.storage.usage import Estimate
from kvstore.tasks.features import obstacle
from quorumlog_cli.doctor.cluster import diagnose
from quorumlog_cli.doctor.directory import diagnose as diagnose_directory
from quorumlog_cli.doctor.examination import _metric_totals
from quorumlog_cli.doctor.findings import Section
from quorumlog_cli.doctor.observations import ClusterState, FailingService, Observation
from quorumlog_server.settings.flags import ServeConfig
from raft import Inspection, Verdict, inspect_directory
from raft.storage.inspection import Finding as Fault
from raft.transport.handshake import OTHER_DISK
from tests.cli.helpers import quorumlog
from tests.cli.observations import MEMBERS, seen
from tests.support.endpoints import refusing_endpoint
from tests.support.members import config_for, running, served


def silent(member: int) -> Observation:
    return Observation(f"h{member}:2379", problem="connection refused")


def unreaching(member: int, other: int) -> Observation:
    """Return what a member without a leader says that cannot reach another one."""
    one = seen(member, leader=0)
    return replace(one, status=replace(one.status, unreached={other: "Connection refused"}))


WELL = ClusterState([seen(1), seen(2), seen(3)], MEMBERS)


async def start_and_stop(config: ServeConfig) -> None:
    async with running(config), Client(config.listen_client_urls) as client:
        await served(client)


def test_members_without_compiled_modules() -> None:
    slow, fast = ({"quorumlog_compiled_modules_missing": count} for count in (3, 0))
    [found] = diagnose(
        ClusterState([seen(1, metrics=slow), seen(2, metrics=fast), seen(3, metrics=slow)], MEMBERS)
    )
    assert (found.where, found.section, found.is_urgent) == ("n1, n3", Section.COMPILED, False)
    assert "libnghttp2-dev" in found.advice


def test_nothing_is_wrong() -> None:
    assert diagnose(WELL) == []


@pytest.mark.parametrize(
    ("facts", "where", "what", "advice"),
    [
        (
            ClusterState([silent(1)]),
            "",
            "no member answers at h1:2379: connection refused",
            "Other members may be",
        ),
        (
            ClusterState([silent(1), silent(2)]),
            "",
            "no member answers at h1:2379, h2:2379",
            "Start the members",
        ),
        (ClusterState([silent(1), silent(2)]), "", "no member answers", "others, name them with --endpoints"),
        (
            ClusterState(
                [Observation("h1:2379", problem="its certificate is refused: unknown"), silent(2), silent(3)]
            ),
            "",
            "h1:2379: its certificate is refused: unknown; h2:2379, h3:2379: connection refused",
            "--cacert",
        ),
        (
            ClusterState(
                [
                    Observation(
                        "h1:2379",
                        problem="the connection was closed immediately: no gRPC server, or TLS is required",
                    )
                ]
            ),
            "",
            "no gRPC server, or TLS is required",
            "https://",
        ),
        (
            ClusterState([seen(1), seen(2), silent(3)], MEMBERS),
            "n3",
            "connection refused",
            "member replace 3",
        ),
        (
            ClusterState([seen(1, release="0.7.0"), seen(2, release="0.7.0"), silent(3)], MEMBERS),
            "n3",
            "is running, since the other members can reach it",
            "received its state from the others",
        ),
        (
            ClusterState([seen(1, "etcdserver: no leader", leader=0), silent(2), silent(3)], MEMBERS),
            "",
            "1 of 3 voters answer, but not n2, n3",
            "force-new-cluster",
        ),
        (
            ClusterState([seen(i, leader=0) for i in (1, 2, 3)], MEMBERS),
            "",
            "no leader, though 3 of 3 voters answer",
            "election",
        ),
        (
            ClusterState([seen(1, leader=0)], MEMBERS[:1]),
            "",
            "the only member, is not the leader yet",
            "10 seconds",
        ),
        (
            ClusterState([unreaching(1, 2)], MEMBERS[:1]),
            "",
            "a second member that was added",
            "force-new-cluster",
        ),
        (
            ClusterState([seen(1, leader=0), seen(2, RECOVERING, leader=0), silent(3)], MEMBERS),
            "",
            "2 of 3 voters answer (n2 without a vote), but not n3",
            "Start the missing members",
        ),
        (
            ClusterState([seen(1, leader=0), *(seen(i, RECOVERING, leader=0) for i in (2, 3))], MEMBERS),
            "",
            "n2, n3 lost durable data",
            "continue with n1 alone",
        ),
        (ClusterState([seen(1), seen(2), seen(3, leader=0)], MEMBERS), "n3", "sees no leader", "network"),
        (
            ClusterState([seen(1), seen(2), seen(3), seen(9)], MEMBERS),
            "h9:2379",
            "no longer a member of this",
            "Stop it",
        ),
        (
            ClusterState([seen(1), seen(2), Observation("h3:2379", problem="no answer within 2 s")], MEMBERS),
            "n3",
            "no answer within 2 s",
            "paused",
        ),
        (
            ClusterState(
                [seen(1), seen(2), Observation("h3:2379", problem="its certificate is refused: it expired")],
                MEMBERS,
            ),
            "n3",
            "its certificate is refused",
            "It is running",
        ),
        (
            ClusterState([seen(1), seen(2), seen(3)], (*MEMBERS[:2], replace(MEMBERS[2], is_learner=True))),
            "n3",
            "has no vote",
            "member promote 3",
        ),
        (
            ClusterState(
                [seen(1), seen(2), seen(3)], (*MEMBERS[:2], replace(MEMBERS[2], name="", is_learner=True))
            ),
            "3",
            "has no vote",
            "member promote 3",
        ),
        (
            replace(WELL, members=(*MEMBERS, Member(4, "", ("http://h4:2380",), (), False))),
            "4",
            "never been started",
            "member remove 4",
        ),
        (
            ClusterState([seen(1), seen(2, "log stalled: it hangs"), seen(3)], MEMBERS),
            "n2",
            "log stalled",
            "disk",
        ),
        (
            ClusterState([seen(1, "n2: no space for new writes: its disk is nearly full")], MEMBERS[:2]),
            "n2",
            "nearly full",
            "Remove other files",
        ),
        (
            ClusterState([seen(1, "n2: no space"), seen(2), seen(3)], MEMBERS),
            "n2",
            "no space",
            "quorumlog compact",
        ),
        (
            ClusterState([seen(1), seen(2), seen(3, applied=1)], MEMBERS),
            "n3",
            "99,999 entries behind",
            "in a minute",
        ),
        (
            ClusterState([seen(1, metrics={"process_open_fds": 900, "process_max_fds": 1000})], MEMBERS[:1]),
            "n1",
            "900 of 1,000 files",
            "ss -tnp",
        ),
        (
            ClusterState([seen(1, metrics={"quorumlog_moved": 1})], MEMBERS[:1]),
            "n1",
            "no longer at http://h1:2380",
            "member update 1",
        ),
        (
            ClusterState(
                [seen(1), seen(2, certificates_left_s={"clients": 5 * 86400, "other members": 2e6})],
                MEMBERS[:2],
            ),
            "n2",
            "its certificate for clients expires in 5 days",
            "Replace the files",
        ),
        (
            ClusterState([seen(1, certificates_left_s={"other members": -1})], MEMBERS[:1]),
            "n1",
            "its certificate for other members has expired",
            "Replace the files",
        ),
        (
            ClusterState([seen(1, clock_ahead_s=-1.0), seen(2, clock_ahead_s=59.0)], MEMBERS[:2]),
            "n2",
            "60 s ahead of that of n1",
            "Synchronize",
        ),
        (
            ClusterState([seen(1), seen(2, release="1.1")], MEMBERS[:2]),
            "",
            "different versions: n1 etcd, n2 1.1",
            "upgrade",
        ),
        (replace(WELL, attention=3), "", "3 distributed transactions need attention", "tx list --attention"),
        (
            ClusterState(
                [seen(1, metrics={"quorumlog_transactions_attention": 41})], MEMBERS[:1], attention=3
            ),
            "",
            "41 distributed transactions need attention",
            "tx list --attention",
        ),
        (
            replace(WELL, failing=[FailingService("http://pay:80/in", 420, 40, "HTTP 404")]),
            "http://pay:80/in",
            "HTTP 404. It has been failing for 7 minutes, and 40 transactions are waiting",
            "tx retry",
        ),
        (replace(WELL, is_paused=True), "", "came from a backup", "tx resume"),
    ],
)
def test_what_is_wrong_and_what_to_do(facts: ClusterState, where: str, what: str, advice: str) -> None:
    found = next(finding for finding in diagnose(facts) if what in finding.what)
    assert found.where == where
    assert advice in found.advice


@pytest.mark.parametrize(
    ("reason", "advice"),
    [
        (
            "h2:2380: the connection was closed; this member's own certificate is refused: it expired",
            "Give n1, n3",
        ),
        ("h2:2380: certificate has expired", "Give n2 a certificate"),
        ("h2:2380: no TLS there", "https"),
        ("h2:2380: the other side closed the connection", "https"),
        ("h2:2380: refused: this is member 3, not 2", "how the name resolves"),
        ("h2:2380: refused: this member belongs to cluster 5, not 6", "another member"),
        ("h2:2380: Temporary failure in name resolution", "DNS"),
        ("h2:2380: Connection refused", "listen-peer-urls"),
        ("h2:2380: no answer to the handshake", "firewall"),
        ("the link is cut by an injected fault", "For a local cluster: quorumlog cluster heal."),
        ("the link is cut by an injected fault", "quorumlog fault heal --data-dir DIR"),
    ],
)
def test_a_link_that_fails_in_one_direction(reason: str, advice: str) -> None:
    """Members that are down have a finding of their own."""
    answered = [seen(2)]
    for member in (1, 3):
        one = seen(member)
        assert one.status is not None
        answered.append(replace(one, status=replace(one.status, unreached={2: reason, 9: reason})))
    (found,) = diagnose(ClusterState(answered, MEMBERS))
    assert (found.where, found.what) == ("n1, n3", f"cannot reach n2: {reason}")
    assert advice in found.advice


@pytest.mark.parametrize(
    ("line", "section"),
    [
        (LOG_STALLED, Section.DISK_HANGS),
        (DISK_LOST, Section.MEMBER_LOST),
        (RECOVERING, Section.RECOVERING),
        ("ack policy recovering", Section.ACKS),
        ("ack policy degraded", Section.ACKS),
        ("slow disk: syncing the log takes 2 s", Section.SLOW),
        ("slow member recovering-2: writes reach its disk after 2 s", Section.SLOW),
        (f"recovering-2: {OUTPACED}", Section.LOW_BANDWIDTH),
        ("recovering-2: no space for new writes", Section.NO_SPACE),
        ("8378625e483b2a95: no space for new writes", Section.NO_SPACE),
        (f"recovering-2: {Differences(frozenset({2}), frozenset()).describe(2)}", Section.DIFFERS),
        (f"recovering-2: {Differences(frozenset(), frozenset({2})).describe(2)}", Section.DIFFERS),
    ],
)
def test_a_status_line_is_recognized_by_its_beginning(line: str, section: Section) -> None:
    """A word that appears later in the line, or in the name of a member, must not select the advice."""
    members = (MEMBERS[0], replace(MEMBERS[1], name="recovering-2"))
    (found,) = diagnose(ClusterState([seen(1, line), seen(2)], members))
    assert found.section == section


def test_a_full_disk_gets_other_advice_than_a_full_quota() -> None:
    line = f"n1: no space for new writes: {describe_shortage(Shortage.DISK)}"
    (found,) = diagnose(ClusterState([seen(1, line)], MEMBERS[:1]))
    assert found.advice.startswith("Remove other files")


def test_the_state_of_the_ack_policy_is_one_finding_about_the_cluster() -> None:
    (found,) = diagnose(ClusterState([seen(i, "ack policy recovering") for i in (1, 2, 3)], MEMBERS))
    assert (found.where, found.what) == ("", "ack policy recovering")
    assert "--recover-hold" in found.advice


def test_a_recovering_ack_policy_costs_no_member_its_vote() -> None:
    """Otherwise an ordinary election looks like a lost majority, and the advice is force-new-cluster."""
    found = diagnose(ClusterState([seen(i, "ack policy recovering", leader=0) for i in (1, 2, 3)], MEMBERS))
    assert "3 of 3 voters answer" in found[0].what
    assert not [one for one in found if "force-new-cluster" in one.advice]


def test_all_members_have_moved() -> None:
    """Without a leader, nobody can correct their addresses."""
    moved = [seen(i, leader=0, metrics={"quorumlog_moved": 1}) for i in (1, 2, 3)]
    assert all(
        "old address" in found.advice for found in diagnose(ClusterState(moved, MEMBERS)) if found.where
    )


def test_a_member_that_lost_its_directory_is_replaced() -> None:
    """Its process may have ended, or wait for a cluster that never begins. The others know why."""
    other = seen(1)
    assert other.status is not None
    other = replace(other, status=replace(other.status, unreached={3: OTHER_DISK}))
    for emptied in (silent(3), seen(3, RECOVERING, MISSING + "n2", leader=0)):
        (found,) = diagnose(ClusterState([other, seen(2), emptied], MEMBERS))
        assert found.where == "n3" and "a different data directory" in found.what
        assert "quorumlog member replace 3 n3 --peer-urls http://h3:2380" in found.advice


def test_a_new_cluster_does_not_look_like_one_without_a_majority() -> None:
    """The missing members never started, or they run. In both cases, no member may continue alone."""
    facts = ClusterState(
        [seen(1, "etcdserver: no leader", MISSING + "n3", leader=0), silent(2), silent(3)], MEMBERS
    )
    (found,) = diagnose(facts)
    assert (found.where, found.section) == ("n1", Section.NOT_BEGUN)


def test_members_of_a_new_cluster_were_given_different_lists() -> None:
    """For instance, with a typing error in one --initial-cluster. Each list makes another cluster id."""
    first, other = (seen(i, "etcdserver: no leader", MISSING + "x", leader=0) for i in (1, 2))
    reason = "h2:2380: refused: this member belongs to cluster 8, not 7"
    first = replace(first, status=replace(first.status, unreached={2: reason}))
    other = replace(other, status=replace(other.status, header=Header(8, 2, 1, 1)))
    (together,) = diagnose(ClusterState([first, other]))
    assert "2 different clusters to form: h1:2379; h2:2379" in together.what
    (alone,) = diagnose(ClusterState([first]))
    assert reason in alone.what
    for found in together, alone:
        assert "Compare --initial-cluster" in found.advice and found.section == Section.NOT_BEGUN


@pytest.mark.parametrize(
    ("leader", "what", "advice"),
    [
        (2, "has no data", "member replace"),
        (
            0,
            "but an old one with no leader is running at h2:2379",
            "restore h2:2379 too",
        ),
    ],
)
def test_some_wait_for_a_cluster_and_others_have_one(leader: int, what: str, advice: str) -> None:
    """Without a leader, the others may be left over from before a restore."""
    waiting, other = seen(1, "etcdserver: no leader", MISSING + "n2", leader=0), seen(2, leader=leader)
    other = replace(other, status=replace(other.status, header=Header(8, 2, 1, 1)))
    (found,) = diagnose(ClusterState([waiting, other]))
    assert what in found.what and advice in found.advice


def test_without_a_majority_the_advice_changes_no_members() -> None:
    added = Member(4, "", ("http://h4:2380",), (), False)
    found = diagnose(ClusterState([seen(1, leader=0), silent(2), silent(3)], (*MEMBERS, added)))
    assert not [one for one in found if "quorumlog member re" in one.advice]


def test_the_manual_has_each_section_and_each_section_its_state() -> None:
    """Except for sections that explain a command or the last line of a dead member."""
    for section in Section:
        assert section.heading in headings(section.page), section
    explained = {section.heading for section in Section}
    overviews = {"Ask doctor", "Symptoms", "Error messages"}
    problems = headings("docs/operations/troubleshooting.md") - overviews
    assert problems - explained == {"A disk fails"}
    assert headings("docs/operations/members.md") - explained == {
        "When a voter's machine dies",
        "Join and replace automatically",
        "Move the leader",
        "Priorities",
    }
    assert headings("docs/reference/failures.md", start="## Lost or damaged data") - explained == {
        "Put a file back",  # for the last line of a member that does not start
        "Verdicts of wal verify",
        "A disk is an older copy",
        "Two histories",
        "Scarce resources",
        "A disk is nearly full",  # details of "No space for new writes"
        "Garbage",  # likewise
        "A disk cannot keep up",  # details of "Writes are slow"
    }
    assert "The majority is lost for good" in explained


def headings(page: str, start: str = "\n") -> set[str]:
    text = (Path(__file__).parents[2] / page).read_text().partition(start)[2]
    return set(re.findall("^##+ (.*)$", text, re.MULTILINE))


def test_a_finding_of_all_members_is_reported_once() -> None:
    line = "n3: its state differs from that of the majority"
    (found,) = diagnose(ClusterState([seen(i, line) for i in (1, 2, 3)], MEMBERS))
    assert f"{found.where}: {found.what}" == line


def test_an_activated_alarm_is_reported_once_with_advice() -> None:
    lines = f"{ALARM_ACTIVATED}NOSPACE", "alarm:NOSPACE ", "memberID:1 alarm:NOSPACE "
    (found,) = diagnose(ClusterState([seen(i, *lines, release="1.0") for i in (1, 2, 3)], MEMBERS))
    assert found.what == lines[0] and "alarm disarm" in found.advice


@pytest.mark.parametrize("page", ["", "<html> <body>", "[1]", '{"quorumlog": 1}', '{"etcdserver": "3.5.1"}'])
def test_the_page_of_another_program_is_ignored(page: str) -> None:
    """A proxy may answer instead of the member."""
    assert _metric_totals(page + "\nprocess_open_fds 9 1700000000\nprocess_max_fds 10\n") == {
        "process_max_fds": 10
    }


def test_metrics_are_sums_over_their_labels() -> None:
    page = '# TYPE calls counter\ncalls{code="OK"} 2.0\ncalls{code="a b"} 3e0\nother 1\n'
    assert _metric_totals(page) == {"calls": 5, "other": 1}


@pytest.mark.parametrize(
    ("ahead_s", "what"),
    [
        ((0, -900, 0), "900 s behind"),
        ((900, 0, 900), "900 s behind"),
        ((0, -900), "900 s behind"),
        ((0, 900, 0), "900 s ahead of"),
    ],
)
def test_the_clock_that_differs_is_named(ahead_s, what) -> None:
    observed = [seen(i, clock_ahead_s=each) for i, each in enumerate(ahead_s, 1)]
    (found,) = diagnose(ClusterState(observed, MEMBERS[: len(observed)]))
    assert (found.where, found.what) == ("n2", f"its clock is {what} that of n1")


def test_a_successor_may_have_another_address() -> None:
    (found,) = diagnose(ClusterState([seen(1), seen(2), silent(3)], MEMBERS))
    assert "At another address: quorumlog member replace 3 n3 --peer-urls NEW_URL" in found.advice


def test_a_stale_client_url_is_not_called_damage() -> None:
    (found,) = diagnose(ClusterState([seen(1, release="1"), seen(2, release="1"), silent(3)], MEMBERS))
    assert "http://h3:2379" in found.what and "outdated" in found.advice and found.section is None


def test_a_member_that_fails_a_linearizable_read() -> None:
    (found,) = diagnose(ClusterState([seen(1), seen(2, read_failure="timed out"), seen(3)], MEMBERS))
    assert (found.where, found.what, found.is_urgent) == ("n2", "fails a linearizable read: timed out", True)


def test_a_running_cluster(etcd: str) -> None:
    outcome = quorumlog("doctor", endpoints=etcd)
    assert (outcome.status, outcome.text) == (0, "all is well\n")


def test_nobody_answers() -> None:
    with refusing_endpoint() as endpoint:
        outcome = quorumlog("doctor", "-o", "json", "--timeout", "1s", endpoints=endpoint)
    assert outcome.status == 3
    (found,) = json.loads(outcome.text)
    assert found["urgent"]
    assert endpoint in found["what"]


@pytest.mark.parametrize(
    ("verdict", "advice"),
    [(Verdict.RECOVERING, "force-new-cluster"), (Verdict.DAMAGED, "--without-log")],
)
def test_a_damaged_log_does_not_show_whether_others_have_its_data(
    tmp_path: Path, verdict: Verdict, advice: str
) -> None:
    """A damaged log does not show whether there are other members. The message at a start assumes that
    there are."""
    fault = Fault("log/1", 5, "Corrupt", "log/1 is corrupt at byte 5. What to do: remove this member")
    found = diagnose_directory(Inspection(str(tmp_path), findings=[fault], verdict=verdict))[0]
    assert found.what == f"the log is {verdict.value}: log/1 is corrupt at byte 5."
    assert advice in found.advice


def test_members_of_an_old_cluster_are_distinguished_from_the_new_one() -> None:
    """The member that continued alone must not be the one that the advice stops."""
    alone = seen(3)
    assert alone.status is not None
    header = replace(alone.status.header, cluster_id=8)
    alone = replace(alone, status=replace(alone.status, header=header))
    (found,) = diagnose(ClusterState([seen(1, leader=0), seen(2, leader=0), alone], MEMBERS))
    assert "2 clusters, with different data: h1:2379, h2:2379; h3:2379" in found.what


def test_an_emptied_member_does_not_know_a_restored_cluster() -> None:
    """The cluster has another id than the one that its flags describe."""
    emptied = seen(3, "etcdserver: no leader", MISSING + "n1, n2", leader=0)
    assert emptied.status is not None
    header = replace(emptied.status.header, cluster_id=8)
    emptied = replace(emptied, status=replace(emptied.status, header=header))
    (found,) = diagnose(ClusterState([seen(1), seen(2), emptied], MEMBERS))
    assert found.where == "h3:2379" and "quorumlog member replace" in found.advice


def test_each_of_two_members_gets_its_own_finding() -> None:
    found = diagnose(ClusterState([seen(1), seen(2, RECOVERING), seen(3, RECOVERING)], MEMBERS))
    assert [one.where for one in found] == ["n2", "n3"]


def test_a_directory_with_a_damaged_identity(tmp_path: Path) -> None:
    """Nothing can be saved from it. If only the log is damaged, the data can."""
    (tmp_path / "log").mkdir()
    (tmp_path / "identity.json").write_text("{")
    found = diagnose_directory(inspect_directory(str(tmp_path)))[0]
    assert "identity.json: the file is not JSON" in found.what
    assert found.advice.startswith("Restore this file from a copy")


def test_files_of_another_user_are_not_damaged(tmp_path: Path) -> None:
    """Somebody has started the member as root, for example."""
    fault = Fault("n1/starts.json", None, "Unreadable", "n1/starts.json cannot be read: Permission denied")
    found = diagnose_directory(Inspection(str(tmp_path), findings=[fault], verdict=Verdict.DAMAGED))[0]
    assert found.what == fault.text and "chown" in found.advice


def test_the_report_about_a_directory_claims_only_what_was_checked(tmp_path: Path) -> None:
    config = config_for(tmp_path / "n1")
    asyncio.run(start_and_stop(config))
    outcome = quorumlog("doctor", str(tmp_path / "n1"))
    assert outcome.status == 0
    assert "the log is sound" in outcome.text
    assert json.loads(quorumlog("doctor", str(tmp_path / "n1"), "-o", "json").text) == []


def test_no_data_directory(tmp_path: Path) -> None:
    outcome = quorumlog("doctor", str(tmp_path))
    assert outcome.status == 2
    assert "is not a data directory" in outcome.stderr


def test_a_member_without_space_for_the_newest_format_is_named_with_the_cure() -> None:
    first, *others = WELL.observations
    why = obstacle(Estimate(3_400_000, 18_000_000, 17_000_000), 15_000_000, math.inf)
    short = replace(first, status=replace(first.status, storage_format_obstacle=why))
    [found] = diagnose(ClusterState([short, *others], MEMBERS))
    assert found.where == "n1" and "would take about 18.0 MB" in found.what and not found.is_urgent
    assert found.advice.startswith("Raise --quota-backend-bytes from 15000000 to at least 20000000")

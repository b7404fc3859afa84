"""`quorumlog top`: what it concludes from two samples of a cluster, and how it shows that."""

import json
import subprocess
import sys
from datetime import UTC, datetime

import pytest

from kvstore.client import Header, Member, MemberStatus
from quorumlog_cli.commands.top import compare, frame
from quorumlog_cli.doctor.observations import ClusterState, Observation
from tests.cli.helpers import assert_one_line, ok, quorumlog
from tests.support.endpoints import refusing_endpoint

MEMBERS = tuple(Member(i, f"n{i}", (), (), False) for i in (1, 2, 3))
AT = datetime(2026, 1, 31, 18, 30, tzinfo=UTC)


def seen(member: int, revision: int, *errors: str, syncs: int, took_s: float, requests: int) -> Observation:
    status = MemberStatus(
        Header(7, member, revision, 1), "3.5.1", 12_000_000, 1, 1, 1, 1, revision, False, errors
    )
    metrics = {
        "etcd_disk_wal_fsync_duration_seconds_count": syncs,
        "etcd_disk_wal_fsync_duration_seconds_sum": took_s,
        "grpc_server_handled_total": requests,
        "quorumlog_write_committed_seconds_count": syncs if member == 1 else 0,
        "quorumlog_write_committed_seconds_sum": took_s if member == 1 else 0,
    }
    return Observation(f"h{member}:2379", status, metrics=metrics)


BEFORE = ClusterState(
    [
        seen(1, 100, syncs=10, took_s=1, requests=1000),
        seen(2, 100, syncs=10, took_s=1, requests=50),
        seen(3, 100, syncs=10, took_s=1, requests=0),
    ],
    MEMBERS,
)


def test_a_screen_shows_what_happened_since_the_last_one() -> None:
    now = ClusterState(
        [
            seen(1, 4100, syncs=20, took_s=1.02, requests=5000),
            seen(2, 4090, "slow disk", syncs=20, took_s=1.5, requests=51),
            Observation("h3:2379", problem="connection refused"),
        ],
        MEMBERS,
    )
    lines = list(frame(compare(BEFORE, now, 2.0, AT)))
    assert lines == [
        "18:30:00  2,000 writes a second, 2.0 ms each, slowest disk: n2",
        "",
        "MEMBER   ROLE         REQUESTS/S  LOG SYNC  BEHIND  SIZE   NOTE",
        "h3:2379  unreachable  -           -         -       -      connection refused",
        "n1       leader       2,000       2.0 ms    0       12 MB",
        "n2       follower     0.5         50.0 ms   10      12 MB  slow disk",
    ]


def test_a_member_that_was_started_again_has_no_rates_yet() -> None:
    now = ClusterState([seen(1, 100, syncs=1, took_s=0.1, requests=3)], MEMBERS)
    reading = compare(BEFORE, now, 2.0, AT)
    assert (reading.writes_per_s, reading.write_s, reading.slowest_disk) == (0, None, None)
    assert (reading.members[0].requests_per_s, reading.members[0].sync_s) == (None, None)


def test_a_real_etcd(etcd: str) -> None:
    shown = ok(quorumlog("top", "--interval", "100ms", endpoints=etcd)).splitlines()
    assert shown[2].startswith("MEMBER") and " leader " in shown[3]
    with refusing_endpoint() as endpoint:
        assert_one_line(quorumlog("top", endpoints=endpoint), 3, "no member answers", "refused")


@pytest.mark.slow
def test_json_has_a_reading_on_each_line(etcd: str) -> None:
    command = [
        sys.executable,
        "-m",
        "quorumlog",
        "top",
        "-o",
        "json",
        "--interval",
        "50ms",
        "--endpoints",
        etcd,
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        readings = [json.loads(process.stdout.readline()) for _ in range(2)]
        process.kill()
    assert all(reading["members"][0]["role"] == "leader" for reading in readings)

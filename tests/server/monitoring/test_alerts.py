"""The alerts fire when they should, according to Prometheus' own promtool."""

import json
import subprocess

import pytest

from tests.support import ROOT
from tests.support.servers.process import find

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find("promtool"), reason="needs tests/install-servers"),
]

MET, LEADER = "quorumlog_ack_policy_met{", "etcd_server_has_leader{"
SYNC, MISSED = 'quorumlog_ack_policy_state{state="sync",', "quorumlog_ack_no_tx_total{"
SUSPENDED = "quorumlog_ack_policy_suspended{"
BACKUP = "quorumlog_last_backup_timestamp_seconds{"
ARCHIVED = "quorumlog_last_archived_timestamp_seconds{"
EXPIRY = "quorumlog_server_certificate_expiry_timestamp_seconds{"
CA = 'quorumlog_certificate_expiry_timestamp_seconds{port="client",role="trusted",common_name="ca",'
SPACE_LEFT = 'quorumlog_space_left_seconds{limit="disk",'
UP, TERM = "up{", "quorumlog_raft_term{"
ASIDE, NO_SPACE = 'quorumlog_stepped_aside{cause="full_disk",', "quorumlog_no_space{"
VOTER_3, VOTER_4 = (f'quorumlog_voter_unreachable{{member_id="{member}",' for member in (3, 4))
HEALTHY = dict.fromkeys((UP, TERM, MET, LEADER, SYNC), "1x20") | dict.fromkeys(
    (MISSED, SUSPENDED, ASIDE, NO_SPACE), "0x20"
)
"""A sample for each minute."""


@pytest.mark.parametrize(
    ("series", "firing"),
    [
        ({}, []),
        ({UP: "1x9 0x10", TERM: "1x9 stale"}, ["MemberDown"]),
        ({UP: "0x20", TERM: "_x20"}, []),  # another program in the same job
        ({VOTER_3: "0x9 1x10"}, ["VoterUnreachable"]),
        ({VOTER_3: "0x16 1 1 0 0", VOTER_4: "0x18 1 1"}, []),  # a rolling restart
        ({UP: "1x18 0 0", LEADER: "1x19 0", ASIDE: "0x19 1"}, []),
        ({ASIDE: "0x17 1x2"}, ["MemberSteppedAside"]),
        ({"quorumlog_state_damaged_values{": "0x17 2x2"}, ["StateDamaged"]),
        ({"quorumlog_state_damaged_values{": "0x19 2", "quorumlog_state_corrupt{": "0x20"}, []),
        ({"quorumlog_state_corrupt{": "1x20"}, ["StateDamaged"]),
        ({'quorumlog_peer_outsider{kind="other_founding",': "1x20"}, ["TwoClusters"]),
        ({'quorumlog_peer_outsider{kind="copy",': "1x20"}, []),
        ({'quorumlog_peer_outsider{kind="other_release",': "1x20"}, []),
        ({NO_SPACE: "0x19 1"}, ["NoSpace"]),
        ({MET: "1x17 0x2"}, ["AckPolicyUnmet"]),
        ({MET: "1x19 0", SYNC: "1x19 0"}, []),
        ({MET: "0x18 1 1", SYNC: "0x18 1 1"}, []),
        ({MET: "0x20", SYNC: "0x20"}, ["AckPolicyUnmet", "AckPolicyDegraded"]),
        ({SYNC: "1x17 0x2"}, ["AckPolicyDegraded"]),
        ({SYNC: "0x20", LEADER: "0x20"}, ["MemberHasNoLeader"]),
        ({MISSED: "0+1x20"}, ["AckPolicyMissed"]),
        ({MISSED: "0x17 9x2"}, []),
        ({SUSPENDED: "0x19 1"}, ["AckPolicySuspended"]),
        ({ARCHIVED: "0+60x20"}, []),
        ({ARCHIVED: "0x20"}, ["ArchiveSilent"]),
        ({ARCHIVED: "0+60x10 600x9"}, ["ArchiveSilent"]),
        ({ARCHIVED: "0+60x16 0x3"}, []),  # the member has just restarted
        ({BACKUP: "-100000x20"}, ["BackupOverdue"]),  # promtool's clock begins at 0
        ({BACKUP: "60x5 -100000x14", EXPIRY: "2000000x20"}, []),
        ({EXPIRY: "1000000x20"}, ["CertificateExpires"]),
        ({EXPIRY: "2000000x20", CA: "1000000x20"}, ["CertificateExpires"]),
        ({EXPIRY: "1000000x20", CA: "1000000x20"}, ["CertificateExpires"]),
        ({SPACE_LEFT: "1000000x20"}, ["SpaceRunsOut"]),
        ({SPACE_LEFT: "2000000x15 1000000x4"}, []),
    ],
)
def test_what_fires_after_twenty_minutes(tmp_path, series, firing):
    check_alerts(tmp_path, series, firing)


def test_a_member_is_still_down_after_forty_days(tmp_path):
    check_alerts(tmp_path, {UP: "1 0x160", TERM: "1"}, ["MemberDown"], interval="6h", after="40d")


def check_alerts(tmp_path, series, firing, interval="1m", after="20m"):
    inputs = [
        {"series": f'{name}job="q",instance="{instance}"}}', "values": values}
        for instance, own in (("n1", HEALTHY | series), ("n2", HEALTHY))
        for name, values in own.items()
    ]
    check = {
        "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": after,
        "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in firing],
    }
    tests = [{"interval": interval, "input_series": inputs, "promql_expr_test": [check]}]
    path = tmp_path / "test.yaml"
    rules = [str(ROOT / "deploy" / "alerts.yaml")]
    path.write_text(json.dumps({"rule_files": rules, "evaluation_interval": interval, "tests": tests}))
    done = subprocess.run(
        [find("promtool"), "test", "rules", path], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr

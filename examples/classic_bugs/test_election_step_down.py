"""A leader keeps working after its lease has expired.

Modelled on https://github.com/IBM/etcd-java/issues/49
"""

import time
from contextlib import suppress

import pytest

from kvstore.client import ClientError


def buggy_lead(client, tasks):
    with client.elect("cleaner", "ada", ttl_s=2):
        for task in tasks:
            task()
            time.sleep(0.5)  # never checks that it is still the leader


def fixed_lead(client, tasks):
    with client.elect("cleaner", "ada", ttl_s=2) as elected:
        for task in tasks:
            task()
            elected.sleep(0.5)  # raises LeaseLost


@pytest.mark.quorumlog_everywhere(faults="all")
@pytest.mark.parametrize("lead", [buggy_lead, fixed_lead])
def test_a_former_leader_stops(quorumlog_cluster, lead):
    observer = quorumlog_cluster.client(timeout_s=30)
    leaders = []

    def record_leader():
        with quorumlog_cluster.without_faults():
            leaders.append(observer.leader("cleaner"))

    with suppress(ClientError):
        lead(quorumlog_cluster.client(), [record_leader] * 5)

    # A lease can always expire during one task. Only fencing protects against that.
    assert leaders.count(None) <= 1, "the former leader kept working"

"""A candidate's lease expires while it waits, and it still declares itself the leader.

Modelled on https://github.com/cagriekin/charts/pull/327 and https://github.com/etcd-io/etcd/issues/11456
"""

import time

import pytest

from kvstore.client import ClientError


def wait_for_turn(client, key):
    """Join the candidates, wait until no earlier one is left, and return those that remain."""
    lease = client.lease_grant(ttl_s=3)
    joined = client.put(key, lease=lease).header.revision
    while True:
        client.lease_keep_alive(lease)
        candidates = client.get_prefix("candidates/")
        if all(kv.create_revision >= joined for kv in candidates):
            return candidates
        time.sleep(1)


def buggy_campaign(client, key):
    """Return the revision at which this candidate was elected."""
    return wait_for_turn(client, key).header.revision  # its own key may be gone too


def fixed_campaign(client, key):
    while True:
        candidates = wait_for_turn(client, key)
        if any(kv.key == key for kv in candidates):
            return candidates.header.revision


@pytest.mark.quorumlog_everywhere(faults="all", budget_s=600)
@pytest.mark.parametrize("campaign", [buggy_campaign, fixed_campaign])
def test_the_winner_is_a_candidate(quorumlog_cluster, campaign):
    observer = quorumlog_cluster.client(timeout_s=30)
    with quorumlog_cluster.without_faults():
        observer.put("candidates/ada", ttl_s=2)  # the previous leader
    try:
        elected_at = campaign(quorumlog_cluster.client(), b"candidates/bob")
    except ClientError:
        return  # it does not claim to be the leader
    with quorumlog_cluster.without_faults():
        assert observer.get("candidates/bob", revision=elected_at), "the winner had no lease"

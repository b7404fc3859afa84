"""Only some links fail, or only one direction of them, so the nodes disagree about who is reachable."""

import time

import pytest

from kvstore.client import Unavailable

pytestmark = pytest.mark.slow

patient_voters = pytest.mark.quorumlog_cluster(flags=["--election-timeout=2000"])
"""On a busy machine, nothing but the fault may cause an election."""


def status_of(cluster, node):
    return cluster.client(node, timeout_s=30).status(node.endpoint)


def wait_until_it_misses_the_leader(cluster, node):
    """From then on, the node asks the others to elect it."""
    deadline = time.monotonic() + 60
    while status_of(cluster, node).leader:
        assert time.monotonic() < deadline, f"{node} still follows a leader"
        time.sleep(0.2)


@patient_voters
def test_a_one_way_cut_to_a_follower_causes_no_election(quorumlog_cluster):
    cluster = quorumlog_cluster
    leader, (deaf, other) = cluster.leader(), cluster.followers()
    term = status_of(cluster, leader).raft_term

    cluster.cut(leader, deaf, one_way=True)
    wait_until_it_misses_the_leader(cluster, deaf)
    cluster.client(other, timeout_s=30).put("color", "blue")
    cluster.recover()

    assert cluster.client(deaf, timeout_s=30).get("color").value == b"blue"
    assert (cluster.leader(), status_of(cluster, leader).raft_term) == (leader, term)


def test_a_leader_that_can_send_but_not_receive_is_replaced(quorumlog_cluster):
    """Its heartbeats still arrive, so the followers would never call an election. It must step down."""
    cluster = quorumlog_cluster
    old, *others = cluster.nodes
    cluster.move_leader(old)

    for node in others:
        cluster.cut(node, old, one_way=True)

    assert cluster.leader() in others
    cluster.client(*others, timeout_s=30).put("color", "blue")
    cluster.assert_linearizable()


@patient_voters
def test_a_partial_partition_does_not_depose_the_leader(quorumlog_cluster):
    """Two nodes cannot reach each other, and the third reaches both. They must not take turns to lead."""
    cluster = quorumlog_cluster
    leader, (cut_off, between) = cluster.leader(), cluster.followers()
    term = status_of(cluster, leader).raft_term

    cluster.cut(leader, cut_off)
    wait_until_it_misses_the_leader(cluster, cut_off)

    with pytest.raises(Unavailable):
        cluster.client(cut_off, timeout_s=1).get("color")
    cluster.client(between, timeout_s=30).put("color", "blue")
    cluster.recover()
    assert (cluster.leader(), status_of(cluster, between).raft_term) == (leader, term)
    cluster.assert_linearizable()

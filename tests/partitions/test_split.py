"""The nodes are split into a minority and a majority."""

import pytest

from kvstore.client import OutcomeUnknown, Unavailable


@pytest.mark.slow
@pytest.mark.quorumlog_cluster(size=5)
def test_the_minority_refuses_writes(quorumlog_cluster):
    cluster = quorumlog_cluster
    n1, n2, *majority = cluster.nodes
    cluster.move_leader(n1)

    cluster.partition([n1, n2], majority)

    for node in n1, n2:
        # Until a node has noticed the partition, it accepts the write, and can then say nothing about it.
        with pytest.raises((Unavailable, OutcomeUnknown)):
            cluster.client(node, timeout_s=1).put("color", "red")
    cluster.client(*majority, timeout_s=30).put("color", "blue")
    cluster.recover()
    assert cluster.client(n1, timeout_s=30).get("color").value == b"blue"
    cluster.assert_linearizable()


@pytest.mark.slow
def test_the_minority_returns_stale_data_only_on_request(quorumlog_cluster):
    cluster = quorumlog_cluster
    n1, n2, n3 = cluster.nodes
    minority, majority = cluster.client(n1, timeout_s=30), cluster.client(n2, n3, timeout_s=30)
    minority.put("color", "red")

    cluster.partition([n1], [n2, n3])
    majority.put("color", "blue")

    with pytest.raises(Unavailable):
        minority.get("color", timeout_s=1)
    assert minority.get("color", serializable=True).value == b"red"


def test_the_majority_goes_on_and_the_minority_catches_up(quorumlog_cluster):
    cluster = quorumlog_cluster
    n1, n2, n3 = cluster.nodes
    cluster.move_leader(n1)

    cluster.partition([n1], [n2, n3])
    cluster.client(n2, n3, timeout_s=30).put("color", "blue")
    cluster.recover()

    assert cluster.client(n1, timeout_s=30).get("color", serializable=True).value == b"blue"
    cluster.assert_linearizable()

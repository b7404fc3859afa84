"""Each write must reach two zones, and the network separates them."""

import time
from contextlib import suppress

import pytest

from kvstore.client import PolicyUnmet

pytestmark = [
    pytest.mark.slow,
    pytest.mark.quorumlog_cluster(
        zones=["main", "main", "dr"], ack_policy="--require zone:2 --wait-timeout 1s"
    ),
]


def test_a_write_that_misses_the_other_zone_is_reported(quorumlog_cluster):
    cluster = quorumlog_cluster
    main, also_main, dr = cluster.nodes
    cluster.move_leader(main)
    client = cluster.client(main, timeout_s=30)

    cluster.partition([main, also_main], [dr])

    with pytest.raises(PolicyUnmet):
        client.put("order", "paid")
    assert client.get("order").value == b"paid", "a majority has the write, so it is not undone"
    cluster.assert_linearizable()


def test_one_cut_link_does_not_defeat_the_ack_policy(quorumlog_cluster):
    """The leader hands over to the node that still reaches both zones."""
    cluster = quorumlog_cluster
    old, between, dr = cluster.nodes
    cluster.move_leader(old)
    client = cluster.client(between, timeout_s=30)

    cluster.cut(old, dr)

    result, deadline = None, time.monotonic() + 60
    while result is None:
        assert time.monotonic() < deadline, "no write has met the policy"
        with suppress(PolicyUnmet):
            result = client.put("order", "paid")
    assert cluster.leader() == between
    cluster.assert_linearizable()

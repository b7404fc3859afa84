"""A lock gets its TTL in a second request, so a failure in between leaves it locked forever.

Modelled on https://github.com/getsentry/sentry/pull/1509
"""

from contextlib import suppress

import pytest

from kvstore.client import ClientError, Compare, Put, Txn

FREE = Compare("VERSION", "lock", "=", 0)


def buggy_try_lock(client, owner):
    acquired = client.txn(Txn().when(FREE).then(Put("lock", owner))).succeeded
    if acquired:
        client.put("lock", owner, ttl_s=2)  # may never happen
    return acquired


def fixed_try_lock(client, owner):
    lease = client.lease_grant(ttl_s=2)
    return client.txn(Txn().when(FREE).then(Put("lock", owner, lease=lease))).succeeded


@pytest.mark.quorumlog_everywhere(faults="all")
@pytest.mark.parametrize("try_lock", [buggy_try_lock, fixed_try_lock])
def test_an_abandoned_lock_expires(quorumlog_cluster, try_lock):
    with suppress(ClientError):
        try_lock(quorumlog_cluster.client(), "ada")

    with quorumlog_cluster.without_faults():
        lock = quorumlog_cluster.client(timeout_s=30).get("lock")
    assert lock is None or lock.lease, "the lock will never expire"

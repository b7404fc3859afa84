"""A client releases a lock that has expired, and so deletes the next holder's lock.

Modelled on https://github.com/apache/superset/pull/43462
"""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from kvstore.client import ClientError, Compare, Delete, Put, Txn


def acquire(client):
    """Wait for the lock, and return the lease with which it expires."""
    free = Compare("VERSION", "lock", "=", 0)
    while True:
        with suppress(ClientError):
            lease = client.lease_grant(ttl_s=2)
            if client.txn(Txn().when(free).then(Put("lock", lease=lease))).succeeded:
                return lease
        time.sleep(0.5)


def buggy_release(client, lease):
    with suppress(ClientError):
        client.delete("lock")  # whoever holds it by now


def fixed_release(client, lease):
    with suppress(ClientError):
        client.txn(Txn().when(Compare("LEASE", "lock", "=", lease)).then(Delete("lock")))


@pytest.mark.quorumlog_everywhere(faults="all")
@pytest.mark.parametrize("release", [buggy_release, fixed_release])
def test_a_lock_lasts_as_long_as_its_lease(quorumlog_cluster, release):
    first, second = quorumlog_cluster.client(), quorumlog_cluster.client()
    with ThreadPoolExecutor() as pool:
        released = pool.submit(release, first, acquire(first))
        lease = acquire(second)
        released.result()

    observer = quorumlog_cluster.client(timeout_s=30)
    with quorumlog_cluster.without_faults():
        assert observer.get("lock") or not observer.lease_status(lease), "the next holder's lock was deleted"

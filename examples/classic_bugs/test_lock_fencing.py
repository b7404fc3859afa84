"""A lock holder writes without a fencing token, and overwrites the next holder's update.

Modelled on https://github.com/etcd-io/etcd/issues/11457
"""

from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.client import ClientError, Compare, Put, Txn


def buggy_invite(client, guest):
    with client.lock("lock", ttl_s=2):
        guests = client.get("guests").value
        client.put("guests", guests + b" " + guest)  # may arrive after the lock has expired
        return True


def fixed_invite(client, guest):
    with client.lock("lock", ttl_s=2) as lock:
        guests = client.get("guests").value
        held = Compare("CREATE", lock.key, "=", lock.token)
        return client.txn(Txn().when(held).then(Put("guests", guests + b" " + guest))).succeeded


@pytest.mark.quorumlog_everywhere(faults="all", budget_s=600)
@pytest.mark.parametrize("invite", [buggy_invite, fixed_invite])
def test_no_update_is_lost(quorumlog_cluster, invite):
    def confirmed(guest):
        try:
            return {guest} if invite(quorumlog_cluster.client(timeout_s=3), guest) else set()
        except ClientError:
            return set()

    observer = quorumlog_cluster.client(timeout_s=30)
    with quorumlog_cluster.without_faults():
        observer.put("guests", "")
    with ThreadPoolExecutor() as pool:
        invited = set().union(*pool.map(confirmed, [b"ada", b"bob"]))
    with quorumlog_cluster.without_faults():
        assert invited <= set(observer.get("guests").value.split()), "an update was lost"

"""Two threads increment a counter under a lock, with the store's own client."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from kvstore.client import Compare, LeaseLost, Put, Txn


def faulty(client, lock, writes):
    client.txn(Txn().then(*writes))


def corrected(client, lock, writes):
    if not client.txn(Txn().when(Compare("CREATE", lock.key, "=", lock.token)).then(*writes)).succeeded:
        raise LeaseLost(0)


def increment(client, name, write):
    while True:
        with suppress(LeaseLost), client.lock("lock", ttl_s=2) as lock:
            found = {kv.key: kv.value for kv in client.get_prefix("counter")}
            if f"counter/{name}".encode() not in found:
                count = int(found.get(b"counter", 0))
                write(client, lock, [Put("counter", str(count + 1)), Put(f"counter/{name}", "done")])
            return


@pytest.mark.quorumlog_cluster(size=1)  # the other programs cover elections, which take long
@pytest.mark.quorumlog_everywhere(budget_s=600)
@pytest.mark.parametrize("write", [faulty, corrected])
def test_increment(quorumlog_cluster, write):
    clients = [quorumlog_cluster.client(timeout_s=60) for _ in "ab"]
    with ThreadPoolExecutor() as pool:
        list(pool.map(increment, clients, "ab", [write, write]))
    with quorumlog_cluster.without_faults():
        assert clients[0].get("counter").value == b"2"

"""Threads share a client, and add to one counter by compare-and-swap and to another under a lock."""

from concurrent.futures import ThreadPoolExecutor

from kvstore.client import Compare, Put, SyncClient, Txn
from tests.compatibility.replays.applications._store import ENDPOINTS


def add(amount):
    while True:
        kv = client.get("counter/swapped")
        unchanged = Compare("MOD", kv.key, "=", kv.mod_revision)
        if client.txn(Txn().when(unchanged).then(Put(kv.key, str(int(kv.value) + amount)))).succeeded:
            break
    with client.lock("counter-lock", ttl_s=60) as lock:
        tokens.append(lock.token)
        client.put("counter/locked", str(int(client.get("counter/locked").value) + amount))


tokens = []
with SyncClient(ENDPOINTS, timeout_s=60) as client, ThreadPoolExecutor(4) as threads:
    client.txn(Txn().then(Put("counter/swapped", "0"), Put("counter/locked", "0")))
    list(threads.map(add, range(20)))
    print([(kv.key, kv.value, kv.version) for kv in client.get_prefix("counter/")])
    print("tokens grow:", tokens == sorted(set(tokens)))

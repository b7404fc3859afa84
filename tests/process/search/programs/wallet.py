"""The wallet of the guide: etcd's JSON API, with a connection for each request."""

import json
from base64 import b64decode, b64encode
from contextlib import suppress
from urllib.request import urlopen
from uuid import uuid4

import pytest


def encode(value):
    return b64encode(str(value).encode()).decode()


def call(url, method, **body):
    with urlopen(f"{url}/v3/kv/{method}", json.dumps(body).encode(), timeout=30) as response:  # noqa: S310
        return json.load(response)


def read(url, key):
    kvs = call(url, "range", key=encode(key)).get("kvs")
    return int(b64decode(kvs[0]["value"])) if kvs else 0


def swap(url, old_balance, writes):
    compare = [{"key": encode("balance"), "target": "VALUE", "value": encode(old_balance)}]
    puts = [{"request_put": {"key": encode(k), "value": encode(v)}} for k, v in writes.items()]
    return call(url, "txn", compare=compare, success=puts).get("succeeded")


def faulty(url, payment, amount):
    while True:
        with suppress(OSError):
            balance = read(url, "balance")
            if swap(url, balance, {"balance": balance + amount}):
                return


def corrected(url, payment, amount):
    while True:
        with suppress(OSError):
            balance = read(url, "balance")
            if read(url, payment) or swap(url, balance, {"balance": balance + amount, payment: amount}):
                return


@pytest.mark.quorumlog_everywhere(budget_s=600)
@pytest.mark.parametrize("deposit", [faulty, corrected])
def test_deposit(quorumlog_cluster, deposit):
    client = quorumlog_cluster.client(timeout_s=60)
    with quorumlog_cluster.without_faults():
        client.put("balance", "0")
    deposit(quorumlog_cluster.nodes[0].client_url, f"payment-{uuid4()}", 10)
    with quorumlog_cluster.without_faults():
        assert client.get("balance").value == b"10"

"""Clients that retry nothing, like etcd's. Until the first fault, no member may refuse them."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, contextmanager

import ngrpc
from kvstore.pb import rpc_pb2 as pb
from tests.support.kvstore.auth import PASSWORD

DEADLINE_S = 30
BULK_WRITERS, BULK_BYTES = 8, 100_000


@asynccontextmanager
async def _caller(cluster, machine):
    """Yield a function that calls a method, such as "KV/Put", with the fields of its request."""
    login = []

    def call(method, **fields):
        name = method.partition("/")[2]
        request, response = getattr(pb, f"{name}Request"), getattr(pb, f"{name}Response")
        send = channel.unary_unary(f"/etcdserverpb.{method}", request.SerializeToString, response.FromString)
        return send(request(**fields), timeout=DEADLINE_S, metadata=login)

    async with ngrpc.insecure_channel(machine.endpoint) as channel:
        if cluster.settings.has_users:
            login.append(("token", (await call("Auth/Authenticate", name="root", password=PASSWORD)).token))
        yield call


@contextmanager
def _judged(cluster, what):
    try:
        yield
    except ngrpc.AioRpcError as error:
        # Behind a bulk load, replicas may take longer than the policy waits.
        is_excused = cluster.troubles or (
            "ack policy" in error.details() and "bulk" in cluster.settings.clients
        )
        assert is_excused, f"a healthy cluster has refused {what}: {error.details()}"
    else:
        cluster.counts[what] += 1


def _voter(cluster):
    voters, learners = cluster.settings.voters, cluster.settings.learners
    return cluster.pick(cluster.machines[:voters] + cluster.machines[voters + learners :])


async def _all(calls):
    for outcome in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(outcome, Exception):
            raise outcome


async def bulk(cluster):
    async def write(call, key):
        for _ in range(2):
            await call("KV/Put", key=key, value=cluster.random.randbytes(BULK_BYTES))

    while True:
        await asyncio.sleep(cluster.random.uniform(0, 2))
        with _judged(cluster, "bulk loads"):
            async with _caller(cluster, _voter(cluster)) as call:
                await _all(write(call, b"bulk/%d" % number) for number in range(BULK_WRITERS))
        await asyncio.sleep(cluster.random.uniform(5, 20))


async def bursts(cluster):
    requests = (
        ("KV/Put", {"key": b"burst"}),
        ("KV/Range", {"key": b"burst"}),
        ("KV/Txn", {"success": [{"request_delete_range": {"key": b"burst"}}]}),
        ("Lease/LeaseGrant", {"TTL": 3}),
    )
    while True:
        burst = cluster.random.sample(requests, 2) * cluster.random.choice((20, 80, 120))
        with _judged(cluster, "bursts"):
            async with _caller(cluster, _voter(cluster)) as call:
                await _all(call(method, **fields) for method, fields in burst)
        await asyncio.sleep(cluster.random.uniform(5, 30))


async def revisions(cluster):
    """Read at one member what another has just acknowledged, as etcd's STM does."""
    while True:
        value = cluster.random.randbytes(cluster.random.choice((10, 10, 20_000)))
        with _judged(cluster, "reads at an acknowledged revision"):
            async with _caller(cluster, _voter(cluster)) as one, _caller(cluster, _voter(cluster)) as other:
                revision = (await one("KV/Put", key=b"stm", value=value)).header.revision
                try:
                    found = await other("KV/Range", key=b"stm", revision=revision, serializable=True)
                    assert found.kvs[0].value == value, f"revision {revision} has two values"
                except ngrpc.AioRpcError as error:
                    if "compacted" not in error.details():
                        raise
        await asyncio.sleep(cluster.random.uniform(0, 2))

"""Clients that retry nothing, like etcd's. No member may refuse them unless a fault explains that."""

import asyncio
from contextlib import contextmanager
from itertools import product

import ngrpc
from kvstore.client.connection import SESSION_KEY
from kvstore.errors import TIMEOUT
from tests.cluster_simulator.clients.plain_calls import plain_calls
from tests.cluster_simulator.world.loop import now_s

BULK_WRITERS, BULK_BYTES = 8, 100_000
TTL_S = 2
REQUEST_TIMEOUT_S = 7
SNAPSHOT_INSTALLED = "now, by a snapshot"
"""What a member logs then."""


@contextmanager
def _judged(cluster, what, *machines):
    began_s = now_s()
    try:
        yield
    except ngrpc.AioRpcError as error:
        failure = f"{' or '.join(each.name for each in machines)} has refused {what}: {error.details()}"
        is_late = "ack policy" in error.details() or "timed out" in error.details()
        cluster.health.judge(failure, began_s, machines, is_late=is_late)
    else:
        cluster.counts[what] += 1


def _voter(cluster):
    return cluster.pick(cluster.health.voters)


async def _all(calls):
    for outcome in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(outcome, Exception):
            raise outcome


async def steady(cluster):
    """Write and read at one voter after the other. This notices refusals that a retry would hide."""
    while True:
        with _judged(cluster, "steady calls", machine := _voter(cluster)):
            async with plain_calls(cluster, machine) as call:
                for method in ("KV/Range", "KV/Put", "KV/Range") * 2:
                    await call(method, key=b"steady")
                    await asyncio.sleep(0.1)
        await asyncio.sleep(0.5)


async def deadlines(cluster):
    """Send calls with different deadlines at once. Each must be answered before its own deadline, and must
    not time out long before it. The members must run, but may be cut off from each other."""

    async def send(call, machine, method, deadline_s):
        began_s = now_s()
        try:
            await call(method, deadline_s=deadline_s, key=b"deadline")
        except ngrpc.AioRpcError as error:
            took_s, has_timed_out = now_s() - began_s, TIMEOUT.message == error.details()
            is_early = has_timed_out and took_s < 0.8 * min(deadline_s, REQUEST_TIMEOUT_S)
            is_early = is_early and not _has_installed_a_snapshot(cluster, machine, began_s)
            assert took_s < deadline_s and not is_early, (
                f"a {method} at {machine.name} that began at {began_s:.2f} with a deadline of {deadline_s} s "
                f"has ended after {took_s:.2f} s: {error.details()}"
            )
            cluster.counts["calls that time out"] += has_timed_out
            raise

    async def send_some(machine):
        calls = [*product(("KV/Put", "KV/Range", "KV/DeleteRange"), (1, 3, 12))]
        with _judged(cluster, "calls with deadlines", machine):
            async with plain_calls(cluster, machine) as call:
                await _all(send(call, machine, *each) for each in cluster.random.sample(calls, 5))

    while True:
        cluster.world.spawn(send_some(_voter(cluster)))
        await asyncio.sleep(cluster.random.uniform(0, 1))


def _has_installed_a_snapshot(cluster, machine, since_s):
    """That ends a member's pending writes at once. Their outcome is unknown, so they get a timeout."""
    recent = (each for each in cluster.world.events if each.at_s >= since_s and each.process == machine.name)
    return any(SNAPSHOT_INSTALLED in each.text for each in recent)


async def bulk(cluster):
    async def write(call, key):
        for _ in range(2):
            await call("KV/Put", key=key, value=cluster.random.randbytes(BULK_BYTES))

    while True:
        await asyncio.sleep(cluster.random.uniform(0, 2))
        with _judged(cluster, "bulk loads", machine := _voter(cluster)), cluster.health.bulk_load():
            async with plain_calls(cluster, machine) as call:
                await _all(write(call, b"bulk/%d" % number) for number in range(BULK_WRITERS))
        await asyncio.sleep(cluster.random.uniform(2, 8))


async def bursts(cluster):
    requests = (
        ("KV/Put", {"key": b"burst"}),
        ("KV/Range", {"key": b"burst"}),
        ("KV/Txn", {"success": [{"request_delete_range": {"key": b"burst"}}]}),
        ("Lease/LeaseGrant", {"TTL": 3}),
    )
    while True:
        burst = cluster.random.sample(requests, 2) * cluster.random.choice((20, 80, 120))
        with _judged(cluster, "bursts", machine := _voter(cluster)):
            async with plain_calls(cluster, machine) as call:
                await _all(call(method, **fields) for method, fields in burst)
        await asyncio.sleep(cluster.random.uniform(3, 15))


async def revisions(cluster):
    """Read at one member what another has just acknowledged, as etcd's STM does."""
    while True:
        value = cluster.random.randbytes(cluster.random.choice((10, 10, 20_000)))
        writer, reader = _voter(cluster), _voter(cluster)
        with _judged(cluster, "reads at an acknowledged revision", writer, reader):
            async with plain_calls(cluster, writer) as one, plain_calls(cluster, reader) as other:
                revision = (await one("KV/Put", key=b"stm", value=value)).header.revision
                try:
                    found = await other("KV/Range", key=b"stm", revision=revision, serializable=True)
                    assert found.kvs[0].value == value, f"revision {revision} has two values"
                except ngrpc.AioRpcError as error:
                    if "compacted" not in error.details():
                        raise
        await asyncio.sleep(cluster.random.uniform(0, 0.5))


async def late_retries(cluster):
    """Send a write in a session again much later, and to any member. It must get its first response."""

    async def write(session):
        applied_at = set()
        for _ in range(3):
            with _judged(cluster, "writes in a session", machine := _voter(cluster)):
                async with plain_calls(cluster, machine) as call:
                    response = await call("Sessions/Put", [(SESSION_KEY, session)], key=b"late")
                    applied_at.add(response.header.revision)
            assert len(applied_at) <= 1, f"a write was applied at each of {sorted(applied_at)}"
            await asyncio.sleep(cluster.random.uniform(0, 8))

    async with plain_calls(cluster, _voter(cluster)) as call:
        opened = await call("Sessions/Open")
    while True:
        numbers = opened.header.cluster_id, opened.birth_index, cluster.random.getrandbits(64), 1
        cluster.spawn_client(write("".join(f"{each:016x}" for each in numbers)))
        await asyncio.sleep(cluster.random.uniform(0, 2))


async def expiries(cluster):
    """Let leases expire. Under one leader, each must end in time (docs/reference/store.md)."""
    limit_s = TTL_S + 1.1 + 4 * cluster.settings.round_trip_s
    while True:
        machine, began_s = _voter(cluster), now_s()
        with _judged(cluster, "leases left to expire", machine):
            async with plain_calls(cluster, machine) as call:
                term = (await call("KV/Range", key=b"any")).header.raft_term
                await asyncio.sleep(0.5)  # a new leader takes that long to start the lease clock
                lease = await call("Lease/LeaseGrant", TTL=TTL_S)
                await asyncio.sleep(limit_s)
                left = await call("Lease/LeaseTimeToLive", ID=lease.ID)
                if left.TTL >= 0 and left.header.raft_term == term:
                    failure = f"the lease {lease.ID:x} of {TTL_S} s has lasted for {limit_s:.2f} s"
                    cluster.health.judge(failure, began_s, ())
        await asyncio.sleep(cluster.random.uniform(0, 0.5))

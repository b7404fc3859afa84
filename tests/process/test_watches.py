"""Watches go on when members die: nothing is missed, nothing comes twice.

With QUORUMLOG_TEST_KIND=etcd the same holds for etcd.
"""

import asyncio
from contextlib import aclosing, suppress

import pytest

from kvstore.client import Client, ClientError, WatchEvent
from tests.process.conftest import MakeCluster
from tests.support.cluster.cluster import LocalCluster, started, wait_until
from tests.support.etcd import ETCDCTL

pytestmark = pytest.mark.slow

LAST = b"last"


async def watched(endpoints: str, start: int) -> list[WatchEvent]:
    """Return what a watch of the client tells up to LAST."""
    found: list[WatchEvent] = []
    async with (
        Client(endpoints) as client,
        aclosing(client.watch_prefix("n", start_revision=start)) as events,
    ):
        async for event in events:
            found.append(event)
            if event.kv.value == LAST:
                break
    return found


async def printed(endpoints: str, start: int) -> list[bytes]:
    """Return the values that etcdctl prints up to LAST."""
    command = [ETCDCTL, f"--endpoints={endpoints}", "watch", "--prefix", "n", f"--rev={start}"]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    assert process.stdout is not None
    values = [b""]
    while values[-1] != LAST:
        lines = [await process.stdout.readline() for _ in range(3)]
        assert lines[-1], "etcdctl has ended"
        values.append(lines[-1].rstrip())
    process.kill()
    await process.wait()
    return values[1:]


async def write(cluster: LocalCluster, stopping: asyncio.Event) -> list[bytes]:
    """Write until `stopping` is set, and return what was acknowledged."""
    acknowledged = []
    number = 0
    async with Client(cluster.endpoints) as client:
        while not stopping.is_set():
            number += 1
            with suppress(ClientError):
                await client.put(f"n{number % 5}", str(number))
                acknowledged.append(b"%d" % number)
            await asyncio.sleep(0.01)

        async def ended() -> bool:
            with suppress(ClientError):
                await client.put("n", LAST)
                return True
            return False

        await wait_until(ended, "the last write")
    return acknowledged


async def test_watches_outlive_every_member(make_cluster: MakeCluster) -> None:
    cluster = await started(make_cluster())
    async with Client(cluster.endpoints) as client:
        start = (await client.put("before")).header.revision + 1
    endpoints = ",".join(cluster.endpoints)
    stopping = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        writing = group.create_task(write(cluster, stopping))
        watches = [group.create_task(watched(endpoints, start)) for _ in range(3)]
        printing = group.create_task(printed(endpoints, start))
        for index in (await cluster.leader(), 0, 1, 2):
            cluster.kill(index)
            await cluster.wait_healthy(set(range(3)) - {index})
            cluster.start(index)
            await cluster.wait_healthy()
        stopping.set()
    history = await watched(endpoints, start)
    values = [event.kv.value for event in history]
    assert [event.revision for event in history] == list(range(start, start + len(history)))
    assert set(writing.result()) <= set(values)
    for watch in watches:
        assert watch.result() == history
    assert printing.result() == values

"""The coordinator's storage on a real etcd."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from coordinator.storage.etcd.kv import EtcdKV
from kvstore.client import Client
from tests.support.cluster.cluster import LocalCluster


@asynccontextmanager
async def private_etcd(*flags: str) -> AsyncIterator[LocalCluster]:
    """Run an etcd of one member. Tests cannot share one, since the coordinator's keys are fixed."""
    with (
        TemporaryDirectory() as directory,
        LocalCluster(
            Path(directory),
            kind="etcd",
            size=1,
            heartbeat_ms=20,
            election_ms=200,
            extra_args=["--unsafe-no-fsync", *flags],
        ) as etcd,
    ):
        etcd.start()
        await etcd.wait_healthy()
        yield etcd


@asynccontextmanager
async def etcd_kv(client: Client) -> AsyncIterator[EtcdKV]:
    """Open the client, and run the storage on it. What has ended that is raised at the end."""
    async with client:
        with closing(EtcdKV(client)) as kv:
            await kv.load()
            running = asyncio.create_task(kv.run())
            try:
                yield kv
            finally:
                running.cancel()
                with suppress(asyncio.CancelledError):
                    await running

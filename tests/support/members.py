"""Members that run in the process of the test."""

import argparse
import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from kvstore.client import Client, ClientError
from quorumlog_server.member.member import Member
from quorumlog_server.settings.flags import ServeConfig, add_options, load
from tests.support.ports import free_port


def config_for(data_dir: Path, *more: str) -> ServeConfig:
    client, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    parser = argparse.ArgumentParser()
    add_options(parser)
    arguments = {
        "--name": "n1",
        "--data-dir": str(data_dir),
        "--listen-client-urls": client,
        "--advertise-client-urls": client,
        "--listen-peer-urls": peer,
        "--initial-advertise-peer-urls": peer,
        "--initial-cluster": f"n1={peer}",
        "--election-timeout": "200",
        "--heartbeat-interval": "20",
    }
    return load(parser.parse_args([*(word for pair in arguments.items() for word in pair), *more]), {})


@asynccontextmanager
async def running(config: ServeConfig) -> AsyncIterator[None]:
    server = Member(config)
    task = asyncio.create_task(server.run())
    try:
        yield
    finally:
        server.stop()
        async with asyncio.timeout(20):
            await task


async def served(client: Client) -> None:
    async with asyncio.timeout(20):
        while True:
            with suppress(ClientError):
                await client.get(b"k")
                return
            await asyncio.sleep(0.02)


URL = {name: f"http://127.0.0.1:{port}" for name, port in (("n1", 1), ("n2", 2), ("n3", 3), ("moved", 4))}
THREE = ",".join(f"{name}={URL[name]}" for name in ("n1", "n2", "n3"))


def config(path: Path, name: str, url: str, cluster: str = THREE, words: str = "t") -> ServeConfig:
    parser = argparse.ArgumentParser()
    add_options(parser)
    flags = {
        "--name": name,
        "--data-dir": str(path),
        "--listen-peer-urls": url,
        "--initial-cluster": cluster,
        "--initial-cluster-token": words,
    }
    return load(parser.parse_args([word for pair in flags.items() for word in pair]), {})

"""The programs whose data directories are walked. They run in the process of the test."""

import asyncio
import random
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import raft
from kvstore.client import Client, ClientError
from kvstore.storage.errors import StateError
from quorumlog_server.member.member import Member
from tests.support.members import config_for, served
from tests.support.ports import free_port

SEGMENT_BYTES = 64 * 1024
SIZES = (300, 300, 3000)
"""The store keeps the small values in tables, and the large ones in value files."""
DATA = {f"key/{n:03}": random.Random(n).randbytes(SIZES[n % 3]).hex() for n in range(120)}


class Store:
    """Members of `quorumlog serve`."""

    def __init__(self, path: Path, size: int, *flags: str) -> None:
        urls = {f"n{number + 1}": f"http://127.0.0.1:{free_port()}" for number in range(size)}
        self.directories = [path / name for name in urls]
        self._configs = [
            replace(
                config_for(
                    path / name,
                    f"--name={name}",
                    f"--listen-peer-urls={url}",
                    f"--initial-advertise-peer-urls={url}",
                    "--initial-cluster=" + ",".join(map("=".join, urls.items())),
                    *flags,
                ),
                log_segment_bytes=SEGMENT_BYTES,
                log_bytes_max=2 * SEGMENT_BYTES,
                state_flush_bytes=SEGMENT_BYTES,
                disk_reserve_bytes=SEGMENT_BYTES,
            )
            for name, url in urls.items()
        ]

    @asynccontextmanager
    async def running(self, refusals: list[str]):
        async def run(member):
            try:
                await member.run()
            except (raft.RaftError, StateError, OSError) as error:
                refusals.append(str(error))

        members = [*map(Member, self._configs)]
        running = asyncio.gather(*map(run, members))
        try:
            yield
        finally:
            for member in members:
                member.stop()
            await running

    async def write(self, items) -> None:
        async with Client(self._configs[0].listen_client_urls, timeout_s=30) as client:
            await served(client)
            for key, value in items:
                await client.put(key, value)

    async def read(self, number: int) -> dict[str, str]:
        """Return all data of one member, once it serves it."""
        while True:
            with suppress(ClientError):
                async with Client(self._configs[number].listen_client_urls, timeout_s=5) as client:
                    return {
                        each.key.decode(): each.value.decode() for each in await client.get_prefix("key/")
                    }
            await asyncio.sleep(0.05)


def _set(state, command):
    if not command:
        raise raft.Refused("there is nothing to set")
    state.update(command)


class JsonProgram:
    """A single member with a JsonMachine."""

    def __init__(self, path: Path) -> None:
        self.directories = [path / "n1"]
        self._config = raft.NodeConfig(
            data_dir=str(path / "n1"),
            node_id=1,
            members=raft.members_at(f"127.0.0.1:{free_port()}"),
            tick_interval_s=0.01,
            log_segment_bytes=SEGMENT_BYTES,
            log_bytes_max=2 * SEGMENT_BYTES,
        )

    @asynccontextmanager
    async def running(self, refusals: list[str]):
        self._machine, self._started = raft.JsonMachine(_set, state={}), asyncio.Future()

        async def run():
            try:
                node = await raft.Node.start(self._config, self._machine)
                self._started.set_result(node)
                await node.wait_stopped()
            except raft.RaftError as error:
                refusals.append(str(error))

        running = asyncio.create_task(run())
        await asyncio.wait([running, self._started], return_when=asyncio.FIRST_COMPLETED)
        try:
            yield
        finally:
            if self._started.done():
                await self._started.result().stop()
            await running

    async def write(self, items) -> None:
        node = await self._started
        with suppress(raft.Refused):  # so that there is a failure to record
            await node.propose({}, timeout_s=30)
        for key, value in items:
            await node.propose({key: value}, timeout_s=30)

    async def read(self, number: int) -> dict[str, str]:
        node = await asyncio.shield(self._started)
        while True:
            with suppress(raft.RaftError):
                await node.read_barrier(timeout_s=5)
                return dict(self._machine.state)
            await asyncio.sleep(0.05)

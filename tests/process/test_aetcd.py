"""Watches and locks of aetcd, a client from PyPI, outlive members."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.process.conftest import MakeCluster
from tests.support.cluster.cluster import HANG_S, started

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("aetcd_client.py")


@asynccontextmanager
async def running(name: str, *endpoints: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a program that watches and has the lock `name`.

    aetcd has a single address. But gRPC takes several in one, of which it uses the first that it can reach.
    """
    target = endpoints[0] if len(endpoints) == 1 else f"ipv4:{','.join(endpoints)}"
    command = (sys.executable, str(PROGRAM), name, *target.rsplit(":", 1))
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    try:
        assert process.stdout is not None
        assert await process.stdout.readline() == b"locked\n"
        yield process
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def told(process: asyncio.subprocess.Process, last: str) -> list[str]:
    """Return what the program prints from now on, up to the value `last`."""
    assert process.stdout is not None
    lines = [""]
    while lines[-1] != last:
        line = await process.stdout.readline()
        assert line, "the program has ended"
        lines.append(line.decode().strip())
    return lines[1:]


async def test_watches_and_locks_outlive_the_leader_and_their_own_member(make_cluster: MakeCluster) -> None:
    """With one address, aetcd goes on when that member is back. With several it goes on at another one."""
    cluster = await started(make_cluster())
    leader = await cluster.leader()
    near, other = (cluster.members[index].endpoint for index in range(3) if index != leader)
    of_leader = cluster.members[leader].endpoint
    written: list[str] = []
    async with (
        running("elsewhere", near) as elsewhere,
        running("alone", of_leader) as alone,
        running("several", of_leader, other) as several,
        asyncio.timeout(2 * HANG_S),
        Client([near, other]) as client,
    ):

        async def write(count: int) -> None:
            for _ in range(count):
                written.append(str(len(written)))
                await client.put("n", written[-1], timeout_s=HANG_S)

        await write(20)
        cluster.kill(leader)
        await write(20)
        seen = await told(several, written[-1])  # it does not need the dead member
        cluster.start(leader)
        await cluster.wait_healthy()
        await client.put("n", "last")
        outputs = [(await each.communicate())[0].decode().split() for each in (elsewhere, alone, several)]
    expected = [*written, "last", "kept"]
    assert outputs[0] == expected, "its watch was never interrupted"
    for output in (outputs[1], seen + outputs[2]):
        assert "interrupted" in output
        assert [line for line in output if line != "interrupted"] == expected

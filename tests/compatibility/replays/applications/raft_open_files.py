"""A service is at its limit of open files during one command. Afterwards, its members must serve."""

import asyncio
import resource
from contextlib import suppress

import raft
from tests.compatibility.replays.applications._bank import start


async def main():
    nodes = [node for node, _ in await asyncio.gather(*(start(number, 3) for number in (1, 2, 3)))]
    for node in nodes:
        await node.read_barrier(timeout_s=60)
    for _ in range(200):  # a new member saves its state often at first
        await nodes[0].propose(["ann", 1], timeout_s=60)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    with suppress(raft.RaftError):
        await nodes[0].propose(["bob", 1], timeout_s=3)
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    print("files can be opened again")
    print([await node.propose(["ann", 1], timeout_s=60) for node in nodes])
    await asyncio.gather(*(node.stop() for node in nodes))


asyncio.run(main())

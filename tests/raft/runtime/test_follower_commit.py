"""The latency of reads and writes with follower commit. Real nodes on virtual time; member 1 leads."""

import asyncio
import math
import random
from collections import defaultdict

import pytest

from raft.core.messages import AppendEntriesReply
from raft.transport.codec import HEARTBEATS
from raft.transport.faulty_transport import _size_bytes
from raft.transport.memory_network import DROP
from tests.raft.runtime.virtual_cluster import ONE_WAY_S, VirtualJobs
from tests.support.raft.machines import DictMachine

ONE_ROUND_TRIP = pytest.approx(2 * ONE_WAY_S, rel=0.25)
THIN_BYTES_PER_S = 625_000


class Links(VirtualJobs):
    """Links to `thin` members have little bandwidth. Heartbeats overtake data, as in the real transport."""

    def __init__(self, path, *, thin=()):
        super().__init__(path, disk_s=0.001)
        self.make_machine = lambda _: DictMachine()
        self._thin = thin
        self._free_s = defaultdict(float)

    def _delay_s(self, message):
        if self.drops(message):
            return DROP
        if isinstance(message, HEARTBEATS):
            return ONE_WAY_S
        now_s, link = asyncio.get_running_loop().time(), (message.sender, message.to)
        bytes_per_s = THIN_BYTES_PER_S if message.to in self._thin else math.inf
        self._free_s[link] = max(now_s, self._free_s[link]) + _size_bytes(message) / bytes_per_s + 1e-5
        return self._free_s[link] + ONE_WAY_S - now_s

    async def lead(self, node_id):
        await super().lead(node_id)
        await asyncio.sleep(0.5)
        assert await self.put(2) == ONE_ROUND_TRIP

    def put(self, member, size_bytes=256):
        return asyncio.create_task(timed(self.nodes[member].propose(b"add %b 1" % (b"k" * size_bytes))))

    def get(self, member):
        return asyncio.create_task(timed(self.nodes[member].read_barrier()))


async def timed(request):
    clock_s = asyncio.get_running_loop().time
    began_s = clock_s()
    await request
    return clock_s() - began_s


@pytest.mark.slow
@pytest.mark.parametrize("rate", [10, 200])
@Links.scenario()
async def test_concurrent_requests_at_all_members_take_one_round_trip(links, rate):
    chance, requests = random.Random(1), []
    for number in range(20 + rate // 2):
        await asyncio.sleep(chance.expovariate(rate))
        requests.append(chance.choice((links.put, links.get))(1 + number % 3))
    assert max(await asyncio.gather(*requests)) == ONE_ROUND_TRIP


@pytest.mark.slow
@pytest.mark.parametrize("loader", [1, 2])
@Links.scenario(thin=(2, 3))
async def test_reads_overtake_a_bulk_load_while_followers_write(links, loader):
    load, writes = asyncio.gather(*(links.put(loader, 500_000) for _ in range(2))), []
    while not load.done():
        writes.append(links.put(2 + len(writes) % 2))
        assert await links.get(1) == ONE_ROUND_TRIP
    await asyncio.gather(load, *writes)
    assert await links.put(2) == ONE_ROUND_TRIP


@Links.scenario(thin=(2,))
async def test_reads_do_not_wait_for_a_thin_link_when_the_fast_one_fails(links):
    await links.put(1, 500_000)
    links.network.isolate(3, [1, 2])
    write = links.put(2)
    while not write.done():
        assert await links.get(1) == ONE_ROUND_TRIP
    await write


@pytest.mark.parametrize("is_silent", [False, True])
@Links.scenario()
async def test_reads_do_not_wait_for_the_disk_of_the_only_follower_left(links, is_silent):
    if is_silent:
        links.network.isolate(3, [1, 2])
    else:
        await links.stop(3)
    await asyncio.sleep(0.4 if is_silent else 0.1)
    links.drops = lambda message: isinstance(message, AppendEntriesReply)
    write = links.put(2)
    for member in (1, 2, 1, 2):
        assert await links.get(member) == ONE_ROUND_TRIP
    links.drops = lambda _: False
    await write

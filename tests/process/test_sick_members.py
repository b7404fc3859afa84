"""One sick member never harms the majority, and heals by itself.

Each trouble lasts until calls have succeeded, so none can pass by waiting for its end.
On virtual time, tests/sites/test_pauses.py limits how long a call may take while a leader or a follower is
sick, and the simulator of clusters gives troubles to members in every role.
`python -m tests.soak.sick_members` combines these troubles with kills and partitions.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from itertools import count

import pytest

from kvstore.client import Client
from quorumlog import Coordinator, Saga
from tests.soak.in_flight import Participant
from tests.support.cluster.cluster import HANG_S, run, wait_until
from tests.support.cluster.lagging_member import Output
from tests.support.cluster.troubles import (
    LEARNER,
    TROUBLES,
    VOTERS,
    NeverExiting,
    TroubledCluster,
    hanging_flush,
)
from tests.support.etcd import ETCDCTL
from tests.support.ports import free_port

pytestmark = [pytest.mark.ours, pytest.mark.slow]

HOUR_S = 3600
CALLS = 30
"""How many must succeed before, during and after each trouble."""
CASES = [
    *((name, "leader") for name in TROUBLES),
    *((name, "follower") for name in ("full_disk", "hung_sync", "damaged_log", "lost_machine")),
    *((name, "learner") for name in ("damaged_log", "lost_machine")),
]
"""A sick leader is the hardest case: it must make way, and then heal as a follower. A sick follower causes
no election, so the same leader must take it back. A learner that has lost its data must return without a
vote."""


class Caller:
    """Writes and reads without pause, and renews a lease. Any failure ends it."""

    def __init__(self, client: Client, prefix: str) -> None:
        self.written: dict[bytes, bytes] = {}
        self._client, self._prefix = client, prefix

    async def run(self) -> None:
        lease_id = await self._client.lease_grant(HOUR_S)
        await self._client.put(f"lease/{self._prefix}", "held", lease=lease_id)
        while True:
            key, value = f"{self._prefix}{len(self.written):06}".encode(), os.urandom(2000)
            await self._client.put(key, value)
            self.written[key] = value
            assert (await self._client.get(key)).value == value
            assert await self._client.lease_keep_alive(lease_id) == HOUR_S
            await asyncio.sleep(0.02)

    async def goes_on(self) -> None:
        wanted = len(self.written) + CALLS
        while len(self.written) < wanted:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.fixture
async def cluster(make_cluster) -> AsyncIterator[TroubledCluster]:
    cluster = make_cluster(made_by=TroubledCluster, heartbeat_ms=50, election_ms=500)
    async with cluster.serving():
        yield cluster


@pytest.mark.parametrize(("trouble", "role"), CASES)
async def test_the_majority_goes_on_and_the_member_returns(cluster, trouble, role) -> None:
    leader = await cluster.leader()
    sick = {"leader": leader, "follower": (leader + 1) % len(VOTERS), "learner": LEARNER}[role]
    majority = [index for index in VOTERS if index != sick]
    pids = [cluster.members[index].pid for index in majority]
    async with cluster.client(*majority, timeout_s=HANG_S) as client, asyncio.timeout(2 * HANG_S):
        caller = Caller(client, "k/")
        async with asyncio.TaskGroup() as tasks:
            calling = tasks.create_task(caller.run())
            await caller.goes_on()
            async with TROUBLES[trouble](cluster, sick):
                await caller.goes_on()
            await cluster.wait_whole()
            await caller.goes_on()
            assert await client.get("lease/k/") is not None
            calling.cancel()
    assert [cluster.members[index].pid for index in majority] == pids
    async with cluster.client(sick, timeout_s=HANG_S) as client, asyncio.timeout(HANG_S):
        found = {}
        while not found.keys() >= caller.written.keys():  # a learner serves only serializable reads
            found = {kv.key: kv.value for kv in await client.get_prefix("k/", serializable=True)}
        assert found.items() >= caller.written.items()


async def test_the_majority_does_not_wait_for_a_leader_with_a_hung_disk_to_exit(make_cluster) -> None:
    cluster = make_cluster(made_by=NeverExiting, heartbeat_ms=50, election_ms=500)
    async with cluster.serving():
        sick = await cluster.leader()
        majority = [index for index in VOTERS if index != sick]
        async with cluster.client(*majority, timeout_s=HANG_S) as client, hanging_flush(cluster, sick):
            await cluster.leader(among=majority)
            await client.put("k", "v")
            assert (await client.get("k")).value == b"v" and cluster.members[sick].is_running


async def test_a_member_that_has_stepped_aside_does_not_yield_to_its_copy(cluster) -> None:
    async with TROUBLES["full_disk"](cluster, 0), TROUBLES["running_copy"](cluster, 0):
        assert "is running" in (cluster.directory / "copy.log").read_text()
    await cluster.wait_whole()


async def test_a_member_without_a_free_byte_serves_reads_only_while_nobody_leads(cluster) -> None:
    said = Output(cluster.members[0])
    async with TROUBLES["no_free_byte"](cluster, 0):
        cluster.kill(1)
        await said.wait("only serves reads")
        steps = said.count("has stepped aside")
        cluster.start(1)
        await said.wait("has stepped aside", steps + 1)
    await cluster.wait_whole()


TOKEN = "0123456789abcdef"


class WithCoordinators(TroubledCluster):
    def __init__(self, directory, **options) -> None:
        super().__init__(directory, **options)
        self.urls = [f"http://127.0.0.1:{free_port()}" for _ in self.members]
        self._tokens = directory.with_name("tokens")
        self._tokens.write_text(f"{TOKEN} operate\n")

    def command(self, index: int, **changed: str) -> list[str]:
        own = {"listen_coordinator_urls": self.urls[index], "participant_allow": "127.0.0.1"}
        return super().command(index, **own, coordinator_token_file=str(self._tokens), **changed)


@pytest.mark.parametrize("trouble", ["no_free_byte", "damaged_log"])
async def test_sagas_go_on_with_authentication_while_the_leader_is_sick(make_cluster, trouble) -> None:
    """The client knows all nodes, and prefers the one that falls sick."""
    cluster, participant = (
        make_cluster(made_by=WithCoordinators, heartbeat_ms=50, election_ms=500),
        Participant(),
    )
    finished = []

    async def run_sagas(coordinator: Coordinator) -> None:
        for gid in map(str, count()):
            await coordinator.run(
                Saga(gid=gid, retry_interval_s=1).step(f"http://127.0.0.1:{participant.port}/")
            )
            finished.append(gid)

    async def go_on() -> None:
        wanted = len(finished) + CALLS

        async def have_finished() -> bool:
            return len(finished) >= wanted

        await wait_until(have_finished, "more sagas have finished")

    async with cluster.serving(), participant.listening():
        sick = await cluster.leader()
        for line in ("user add root:one", "user grant-role root root", "auth enable"):
            assert not (await run(ETCDCTL, f"--endpoints={cluster.endpoints[0]}", *line.split()))[0]
        urls = ",".join(cluster.urls[(sick + index) % 3] for index in VOTERS)
        async with Coordinator(urls, token=TOKEN) as coordinator, asyncio.TaskGroup() as tasks:
            running = tasks.create_task(run_sagas(coordinator))
            await go_on()
            said = Output(cluster.members[sick])
            async with TROUBLES[trouble](cluster, sick):
                await go_on()
            await said.wait("ready to serve")
            await go_on()
            running.cancel()
        async with cluster.client(sick, user="root", password="one", timeout_s=HANG_S) as client:
            await client.put("has", "returned")
        async with Coordinator(cluster.urls[sick], token=TOKEN) as coordinator:
            assert {(await coordinator.find(gid)).status for gid in finished} == {"succeed"}
        assert participant.calls.keys() >= set(finished)

"""A rolling upgrade from the previous release and back, under puts, sagas and workflows."""

import asyncio
import os
from collections import Counter
from contextlib import suppress
from itertools import permutations, product
from pathlib import Path

import pytest

from kvstore.client import AckRule, AckSettings, AckWish, Client, ClientError
from quorumlog._protocol.entries import CALL_KINDS
from tests.compatibility.upgrades.shop import KINDS, Shop, ShopOnEtcd
from tests.compatibility.upgrades.two_releases import TwoReleases
from tests.support.cluster import links
from tests.support.cluster.cluster import wait_until
from tests.support.cluster.judge import verify, verify_equal_members
from tests.support.cluster.workload import Workload

pytestmark = pytest.mark.slow


async def count_up(client: Client, key: str, enough: asyncio.Event) -> None:
    """Write a key again and again. No write may fail, be lost or be applied twice."""
    await client.put(key)
    writes = 1
    while not enough.is_set():
        await client.put(key)
        writes += 1
        assert (await client.get(key)).version == writes
        await asyncio.sleep(0.05)


async def roll(shop: Shop, release: str, worker: str) -> None:
    for index in range(len(shop.members)):
        await shop.restart(index, release)
        await shop.answer(spare=3)
        await shop.progress(worker, "old")


@pytest.mark.parametrize("make_shop", [Shop, ShopOnEtcd], ids=["members", "on etcd"])
async def test_a_rolling_upgrade_may_be_undone(make_shop: type[Shop], tmp_path: Path) -> None:
    enough = asyncio.Event()
    with make_shop(tmp_path, (*KINDS, "caller", "regretful", "saga", "refused_saga")) as shop:
        shop.start()
        await shop.wait_listening()
        client = Client(shop.store.endpoints, timeout_s=60)
        async with shop.participant(), client, asyncio.TaskGroup() as writers:
            if shop.store is shop:
                await wait_until(client.sessions_enabled, "a write can be retried")
            for number in range(3):
                writers.create_task(count_up(client, f"counter/{number}", enough))
            shop.start_worker("old1", "old")
            await shop.progress("old1", "old")
            await roll(shop, "new", "old1")
            shop.start_worker("new1", "new")
            await shop.progress("new1", "new")
            await shop.progress("old1", "old")
            shop.kill_worker("old1")
            await shop.progress("new1", "new")
            shop.start_worker("old2", "old")
            shop.kill_worker("new1")
            await roll(shop, "old", "old2")
            await shop.restart(0, "new")  # so that the hashes of both releases are compared
            await shop.verify()
            enough.set()
            last = await client.put("last")
        await verify_equal_members(shop.store, last.header.revision)
        journals = await shop.journals()
        assert any(entry["kind"] in CALL_KINDS for entries in journals.values() for entry in entries)


async def lead(cluster: TwoReleases, index: int) -> None:
    async def leads() -> bool:
        leader = await cluster.leader()
        async with Client(cluster.endpoints) as client:
            with suppress(ClientError):  # an election may interfere
                target = (await client.status(cluster.endpoints[index])).header.member_id
                await client.move_leader(cluster.endpoints[leader], target)
        return leader == index

    await wait_until(leads, f"member {index} leads")


async def wait_writes_everywhere(cluster: TwoReleases, load: Workload) -> None:
    first = len(load.history.operations)

    async def have_written() -> bool:
        writes = Counter(each.node for each in load.history.operations[first:] if each.is_applied_write)
        return all(writes[member.name] >= 10 for member in cluster.members)

    await wait_until(have_written, "every member acknowledges writes")


async def test_a_rolling_upgrade_and_downgrade_are_linearizable(tmp_path: Path) -> None:
    """Each member has clients and unequal delays. In each mixture, both releases lead in turn."""
    with TwoReleases(tmp_path, extra_args=links.FAULT_INJECTION) as cluster:
        cluster.start()
        await cluster.wait_ready(0, 1, 2)
        assert "compiled modules are missing" not in cluster.members[0].log_path.read_text()
        load = Workload(cluster)
        load.moves_on = False
        async with load:
            for is_new, index in product((True, False), range(3)):
                await cluster.roll(index, is_new=is_new)
                for link, delay_ms in zip(permutations(range(3), 2), (1, 10, 30, 2, 5, 20), strict=True):
                    await links.change(cluster, link, delay_ms=delay_ms)
                for leader in (0, 2):
                    await lead(cluster, leader)
                    await wait_writes_everywhere(cluster, load)
        await verify(cluster, load.history)


class TwoZones(TwoReleases):
    ZONES = ("main", "main", "dr")

    def command(self, index: int, **changed: str) -> list[str]:
        return super().command(index, labels=f"zone={self.ZONES[index]}", **changed)

    def zones_with(self, data: bytes) -> set[str]:
        return {
            zone
            for zone, member in zip(self.ZONES, self.members, strict=True)
            if any(data in path.read_bytes() for path in member.data_dir.glob("log/*"))
        }


async def check_met(cluster: TwoZones, index: int) -> None:
    """A write that this member reports as met is in a log of each zone. It changes no key, since the
    workload's history must explain every revision."""

    async def is_met() -> bool:
        key = b"absent/" + os.urandom(48)  # so it is not compressed
        with suppress(ClientError):
            assert (await client.delete(key)).ack.met == "yes"
            assert cluster.zones_with(key[24:40]) == {"main", "dr"}
            return True
        return False

    async with Client([cluster.endpoints[index]]) as client:
        await wait_until(is_met, f"member {index} meets the policy")


async def check_unmet_without_dr(cluster: TwoZones) -> None:
    """Nothing reaches dr, but its writes still reach the leader, which may offer them to the third member."""
    for index in (0, 1):
        await links.change(cluster, (index, 2), cut=True)
    for endpoint in cluster.endpoints[1::-1]:
        async with Client([endpoint]) as client:
            with pytest.raises(ClientError):
                await client.delete("absent", ack=AckWish(timeout_s=0.1))
    await links.heal(cluster)


async def test_a_rolling_upgrade_and_downgrade_keep_the_ack_policy(tmp_path: Path) -> None:
    """In each mixture, both releases and both zones lead in turn."""
    with TwoZones(tmp_path, extra_args=links.FAULT_INJECTION) as cluster:
        cluster.start()
        await cluster.wait_ready(0, 1, 2)
        async with Client(cluster.endpoints) as client:

            async def all_have_labels() -> bool:
                status = await client.ack_status(client.endpoints[0])
                return sum(bool(member.labels) for member in status.members) == 3

            await wait_until(all_have_labels, "the members have published their labels")
            await client.ack_set(AckSettings(rules=(AckRule("zone", "", 2),)))
        load = Workload(cluster)
        load.moves_on = False
        async with load:
            for is_new, index in product((True, False), range(3)):
                await cluster.roll(index, is_new=is_new)
                for link in (0, 2), (1, 2), (2, 0), (2, 1):
                    await links.change(cluster, link, delay_ms=30)
                for leader in (2, 0):
                    await lead(cluster, leader)
                    await wait_writes_everywhere(cluster, load)
                    for member in range(3):
                        await check_met(cluster, member)
                await check_unmet_without_dr(cluster)
        await verify(cluster, load.history)

"""Disks that fail, fill up or hang. The member says so and ends, the others continue, and no acknowledged
write is lost.

Tests name the rows of the fault matrix: D6 a sync that fails once, D7 a write that fails or is cut short,
D8 a full disk, D9 a disk that hangs, D10 files that cannot be opened.
"""

import asyncio
import os
import random
import re
import shutil
from contextlib import suppress
from functools import partial
from itertools import batched
from pathlib import Path

import pytest

from kvstore.client import Client, ClientError, Put, Txn
from quorumlog_cli.history.rpc import Rpc
from tests.process.conftest import MakeCluster
from tests.process.refusals import refusal
from tests.support.cluster.bad_disk import (
    NO_ROOM,
    STATE_FULL,
    SYNC_FAILS,
    Mount,
    cut_short,
    ended,
    hang,
    log_files,
    refusing,
    strike,
)
from tests.support.cluster.cluster import LocalCluster, started, wait_until
from tests.support.cluster.judge import verify
from tests.support.cluster.workload import Workload

pytestmark = [pytest.mark.ours, pytest.mark.slow]

LOAD = 25
"""The number of acknowledged writes before, during and after each fault."""


async def chosen(cluster: LocalCluster, role: str) -> int:
    leader = await cluster.leader()
    return leader if role == "leader" else (leader + 1) % len(cluster.members)


def size_of(path: Path) -> int:
    return path.stat().st_size


async def test_a_disk_that_fails_ends_the_member_and_loses_nothing(make_cluster: MakeCluster) -> None:
    """D6, D7 and D8. One fault after the other, on members of one cluster. `python -m
    tests.soak.bad_disks` injects all faults on leaders and followers."""
    cluster = make_cluster()
    await started(cluster)
    async with Workload(cluster, clients=4, seed=11) as load:
        for role, fault in (
            ("leader", SYNC_FAILS),
            ("follower", NO_ROOM),
            ("leader", STATE_FULL),
            ("follower", None),
        ):
            await load.wait_acknowledged(LOAD)
            index = await chosen(cluster, role)
            await (strike(cluster, index, fault) if fault else cut_short(cluster, index))
            await load.wait_acknowledged(LOAD)
            cluster.start(index)
            await cluster.wait_healthy([index])
    await verify(cluster, load.history)


# A disk that hangs (D9) --------------------------------------------------------------------------------


async def test_a_leader_whose_disk_hangs_is_replaced_and_ends(make_cluster: MakeCluster) -> None:
    """Known bug 31: the leader continued to send heartbeats, so nobody replaced it. The history shows whether
    the old leader served a stale read while its disk hung."""
    cluster = make_cluster(extra_args=["--log-stall-exit", "4"])
    await started(cluster)
    async with Workload(cluster, clients=4, seed=13) as load:
        await load.wait_acknowledged(LOAD)
        index = await cluster.leader()
        member = cluster.members[index]
        hanging = asyncio.create_task(
            hang(cluster, index, "fdatasync", log_files(member), "has not returned for")
        )
        others = [i for i in range(3) if i != index]
        assert await cluster.leader(among=others) != index
        await load.wait_acknowledged(LOAD)
        text = await hanging
        # It must transfer its role long before it ends, while others would still hear its heartbeats.
        in_order = (
            r"disk is hung\. This member will transfer.*: this member is follower.*this node is stopping: "
        )
        assert re.search(in_order, text, re.DOTALL), text
        await load.wait_acknowledged(LOAD)
        cluster.start(index)
        await cluster.wait_healthy([index])
        await load.wait_acknowledged(LOAD)
    await verify(cluster, load.history)


# A full disk (D8), and one that cannot be written (D10) ------------------------------------------------

SMALL = [
    *("--disk-reserve-bytes", "0"),  # otherwise, writes are refused before the disk is full
    *("--log-segment-bytes", "262144", "--log-bytes-max", "262144"),
    *("--state-flush-bytes", "262144"),
]
VALUE_BYTES = 65_536


async def fill(cluster: LocalCluster, load: Workload, victim: int, *, more: int) -> None:
    """Write large values through another member until `victim` has ended, and then `more` further ones."""
    asked = (victim + 1) % 3
    async with Rpc(cluster.members[asked].endpoint) as rpc:
        while cluster.members[victim].is_running:
            await load.write(rpc, asked, size=VALUE_BYTES)
        for _ in range(more):
            await load.write(rpc, asked, size=VALUE_BYTES)


async def test_a_full_disk_ends_the_member_and_loses_nothing(make_cluster: MakeCluster) -> None:
    """D8, on a small file system. With a little more space the member starts, but the state that the
    others send does not fit beside its own. The member deletes that partial state, which frees the space,
    and continues."""
    cluster = make_cluster(extra_args=SMALL)
    member = cluster.members[0]
    async with Mount(cluster, member.data_dir, 6_000_000) as mount:
        member.place = member.place._replace(prefix=mount.prefix)
        await started(cluster)
        async with Workload(cluster, clients=4, seed=15) as load:
            await load.wait_acknowledged(LOAD)
            since = size_of(member.log_path)
            await fill(cluster, load, 0, more=30)
            await ended(cluster, 0, "No space left on device", since=since)
            since = size_of(member.log_path)
            mount.remount("size=8000000")
            cluster.start(0)

            async def has_refused_twice() -> bool:
                text = member.log_path.read_text()[since:]
                assert member.is_running, text
                return text.count("slot-000002 cannot be used: IO error: ") >= 2

            await wait_until(has_refused_twice, "there is no room for a second state")
            mount.remount("size=200000000")
            await cluster.wait_healthy([0])
            await load.wait_acknowledged(LOAD)
        await verify(cluster, load.history)


async def take_all(path: Path) -> None:
    """Be a program that takes every free byte of the disk, again and again."""
    with path.open("ab", buffering=0) as file:
        while True:
            with suppress(OSError):
                while file.write(bytes(4096)):
                    pass
            await asyncio.sleep(0.001)


async def test_a_member_starts_on_a_disk_without_a_free_byte(make_cluster: MakeCluster) -> None:
    """D8, at the start, when another program has taken even the reserve. The member serves reads, says what
    to do, and goes on by itself."""
    small = ["--log-segment-bytes", "1048576", "--state-flush-bytes", "1048576"]
    cluster = make_cluster(size=1, extra_args=small)
    member = cluster.members[0]
    async with Mount(cluster, member.data_dir, 60_000_000) as mount:
        member.place = member.place._replace(prefix=mount.prefix)
        await started(cluster)
        async with Client([member.endpoint]) as client:
            for number in range(200):
                await client.put(f"k{number}", bytes(10_000))
        cluster.kill(0)  # so that the log is ahead of the state
        (mount.inside / "reserve").unlink()
        other = asyncio.create_task(take_all(mount.inside / "other"))
        for _ in range(2):  # a start must not need what an earlier one has left
            since = size_of(member.log_path)
            cluster.start(0)

            async def has_said_what_to_do(since: int = since) -> bool:
                return "What to do: free 3 MiB there" in member.log_path.read_text()[since:]

            await wait_until(has_said_what_to_do, "the disk is full")
            await wait_until(partial(only_reads, member.endpoint), "it serves reads and refuses writes")
            cluster.kill(0)
        cluster.start(0)
        await cluster.wait_healthy([0])
        other.cancel()
        (mount.inside / "other").unlink()
        await wait_until(partial(has_put, member.endpoint), "there is space again")
        async with Client([member.endpoint]) as client:
            assert (await client.get_prefix("", keys_only=True)).count == 201


@pytest.mark.parametrize("keys", [1000, 100_000])
async def test_a_small_ballast_lets_a_member_start_and_clean_up(make_cluster: MakeCluster, keys: int) -> None:
    """D8, with the default settings: an ample disk is filled at once, while the member is down."""
    cluster = make_cluster(size=1)
    member = cluster.members[0]
    async with Mount(cluster, member.data_dir, 4 << 30) as mount:
        member.place = member.place._replace(prefix=mount.prefix)
        await started(cluster)
        async with Client([member.endpoint], timeout_s=60) as client:
            for batch in batched(random.Random(1).sample(range(keys), keys), 100, strict=True):
                await client.txn(Txn().then(*(Put(f"k{number}", os.urandom(256)) for number in batch)))

        async def has_followed() -> bool:
            return 600 * keys < size_of(mount.inside / "reserve") < 100 << 20

        await wait_until(has_followed, "the ballast fits the state")
        cluster.kill(0)
        mount.remount(f"size={shutil.disk_usage(mount.inside).used}")
        since = size_of(member.log_path)
        cluster.start(0)
        await cluster.wait_healthy([0])
        async with Client([member.endpoint], timeout_s=60) as client:
            assert len(await client.get_prefix("k")) == keys
            await client.defragment(member.endpoint)
            await client.compact((await client.delete_prefix("k")).header.revision, physical=True)
            await client.defragment(member.endpoint)
        assert not re.search("No space left|only serves reads", member.log_path.read_text()[since:])


async def only_reads(endpoint: str) -> bool:
    async with Client([endpoint], timeout_s=1) as client:
        try:
            assert (await client.get_prefix("k", keys_only=True)).count == 200
            await client.put("new", "1")
        except ClientError as error:
            return "the disk of this member is full" in str(error)
    raise AssertionError("it took a write")


async def has_put(endpoint: str) -> bool:
    async with Client([endpoint], timeout_s=1) as client:
        with suppress(ClientError):
            await client.put("new", "1")
            return True
    return False


async def test_read_only_disks_and_unreadable_files_are_refused(
    make_cluster: MakeCluster,
) -> None:
    """D10, at the start. Each message names the file, and the refused start changes nothing."""
    cluster = make_cluster(size=1)
    member = cluster.members[0]
    async with Mount(cluster, member.data_dir, 100_000_000) as mount:
        inside = member.place = member.place._replace(prefix=mount.prefix)
        await started(cluster)
        assert await cluster.stop(0) == 0
        mount.remount("ro")
        text = await refusal(cluster, 0)
        assert "Read-only file system" in text and str(member.data_dir) in text and "What to do" in text
        mount.remount("rw")
        trace = cluster.directory / "trace"
        for name in ("LOCK", "log/high-water", "state/active"):
            path = member.data_dir / name
            prefix = (*mount.prefix, *refusing(path, "EACCES", trace))
            member.place = member.place._replace(prefix=prefix)
            text = await refusal(cluster, 0)
            assert "Permission denied" in text and str(path) in text and "What to do" in text, text
        member.place = inside
        await started(cluster)

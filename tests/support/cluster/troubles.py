"""The troubles that one member of a cluster may have, each with its cure.

The cluster has three voters and a learner, with TLS, --auto-join, and an ack policy that one member less can
still meet. Each member has a small disk of its own, so this needs what bad_disk.Mount needs.

A trouble is a context manager. On entry the member has noticed it. On exit its cause is gone, and nobody
has given the cluster a command.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

from kvstore.client import AckSettings, Client, ClientError
from tests.support.certificates import make_authority, make_certificate
from tests.support.cluster import links
from tests.support.cluster.bad_disk import Mount
from tests.support.cluster.cluster import HANG_S, LocalCluster, Place, wait_until
from tests.support.cluster.lagging_member import Output
from tests.support.ports import free_port

MIB = 1 << 20
VOTERS, LEARNER = (0, 1, 2), 3
FLAGS = (
    *("--auto-join", "--target-voters=3", "--dead-voter-timeout=3", "--max-learners=2"),
    *(f"--log-segment-bytes={MIB}", f"--state-flush-bytes={MIB}", f"--log-bytes-max={4 * MIB}"),
    *links.FAULT_INJECTION,
)


class TroubledCluster(LocalCluster):
    """Each member has two client ports: one with TLS for `client`, and a plain one for histories."""

    def __init__(self, directory: Path, **options) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        make_authority(directory)
        make_certificate(directory, "member")
        files = {"cert-file": "member.crt", "key-file": "member.key", "trusted-ca-file": "ca.crt"}
        tls = [f"--{side}{flag}={directory / name}" for side in ("", "peer-") for flag, name in files.items()]
        place = Place(peer_scheme="https")
        super().__init__(directory, size=3, extra_args=[*FLAGS, *tls], place=lambda _: place, **options)
        self.make_member(joins=True)
        self.tls_urls = [f"https://127.0.0.1:{free_port()}" for _ in self.members]
        self.disks: list[Path] = []

    def command(self, index: int, **changed: str) -> list[str]:
        urls = f"http://{self.members[index].endpoint},{self.tls_urls[index]}"
        return super().command(index, **{"listen_client_urls": urls} | changed)

    def client(self, *indices: int, **options) -> Client:
        ca, cert, key = (str(self.directory / name) for name in ("ca.crt", "member.crt", "member.key"))
        return Client([self.tls_urls[index] for index in indices], cacert=ca, cert=cert, key=key, **options)

    @asynccontextmanager
    async def serving(self, disk_bytes: int = 150 * MIB) -> AsyncIterator[None]:
        async with AsyncExitStack() as stack:
            for member in self.members:
                mount = await stack.enter_async_context(Mount(self, member.data_dir, disk_bytes))
                member.place = member.place._replace(prefix=mount.prefix)
                member.data_dir = mount.inside / "data"
                self.disks.append(mount.inside)
            self.start(*VOTERS)
            await self.wait_healthy(VOTERS)
            async with self.client(*VOTERS, timeout_s=HANG_S) as client:
                await client.member_add(self.members[LEARNER].peer_url, is_learner=True)
                self.start(LEARNER)
                await self.wait_whole()
                await client.storage_upgrade()
                await client.ack_set(AckSettings(replicas=2, counts_learners=True, wait_timeout_ms=20_000))
            for member in self.members:
                member.joins = True  # so a later start lists the present addresses
            yield

    async def wait_whole(self) -> None:
        """Return when the members are three voters and the learner, and each has what was written before."""
        await self.wait_healthy(VOTERS)

        async def is_whole() -> bool:
            with suppress(ClientError):
                async with self.client(*VOTERS) as client, self.client(LEARNER) as learner:
                    listed = await client.member_list()
                    found = {
                        (*each.peer_urls, each.is_learner) for each in listed.members if each.client_urls
                    }
                    wanted = {(each.peer_url, each is self.members[LEARNER]) for each in self.members}
                    newest = (await client.range("k")).header.revision
                    learned = (await learner.range("k", serializable=True)).header.revision
                    return found == wanted and len(listed.members) == len(wanted) and learned >= newest - 100
            return False

        await wait_until(is_whole, "the cluster has three voters and a learner", poll_s=0.2)


def fill(path: Path, left_bytes: int) -> None:
    """Enlarge a file until its disk has only `left_bytes`."""
    with path.open("ab") as file:
        while (free_bytes := shutil.disk_usage(path).free) > left_bytes:
            # In steps, since a call that fails gives back all that it has taken.
            with suppress(OSError):  # the member has just written
                os.posix_fallocate(file.fileno(), path.stat().st_size, min(free_bytes - left_bytes, MIB))


@asynccontextmanager
async def full_disk(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    """Another program takes all but a megabyte."""
    said, path = Output(cluster.members[index]), cluster.disks[index] / "other"
    await asyncio.to_thread(fill, path, MIB)
    await said.wait("has stepped aside")
    yield
    path.unlink()


@asynccontextmanager
async def no_free_byte(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    """Another program takes every byte, also those that the member frees."""
    said, path = Output(cluster.members[index]), cluster.disks[index] / "other"

    async def take_all() -> None:
        while not is_over.is_set():
            await asyncio.to_thread(fill, path, 0)
            await asyncio.sleep(0.005)

    is_over = asyncio.Event()
    taking = asyncio.create_task(take_all())
    try:
        await said.wait("has stepped aside")
        yield
    finally:
        is_over.set()
        await taking
    path.unlink()


@asynccontextmanager
async def cut_off(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    await links.isolate(cluster, index)
    yield
    await links.heal(cluster, index)


@asynccontextmanager
async def damaged_values(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    """A byte is overwritten in each kilobyte of the files of values, and a client reads everything."""
    member = cluster.members[index]
    said = Output(member)

    def overwrite() -> None:
        for path in member.data_dir.glob("state/slot-*/*.values"):
            with suppress(FileNotFoundError), path.open("r+b", buffering=0) as file:
                for offset in range(100, path.stat().st_size, 1024):
                    os.pwrite(file.fileno(), b"\xff", offset)

    async def is_noticed() -> bool:
        await asyncio.to_thread(overwrite)
        with suppress(ClientError):
            async with cluster.client(index) as client:
                await client.get_prefix("", serializable=True)
        return bool(said.count("is damaged"))

    await wait_until(is_noticed, f"{member.name} finds damage", poll_s=0.5)
    yield


@asynccontextmanager
async def _rejoining(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    """Start a member whose directory is unusable. Afterwards delete what it has set aside, since it does so
    only three times."""
    member = cluster.members[index]
    said = Output(member)
    cluster.start(index)
    await said.wait("its data is set aside")
    yield
    [kept] = member.data_dir.glob("set-aside-*")
    await asyncio.to_thread(shutil.rmtree, kept)


@asynccontextmanager
async def damaged_log(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    cluster.kill(index)
    for path in cluster.members[index].data_dir.glob("log/*.segment"):
        with path.open("r+b", buffering=0) as file:
            for offset in range(20, 4096, 512):
                os.pwrite(file.fileno(), b"\xff", offset)
    async with _rejoining(cluster, index):
        yield


@asynccontextmanager
async def returning_volume(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    """The member runs once without its volume, and so replaces itself."""
    data_dir = cluster.members[index].data_dir
    cluster.kill(index)
    volume = data_dir.rename(data_dir.with_name("volume"))
    said = Output(cluster.members[index])
    cluster.start(index)
    await said.wait("ready to serve")
    cluster.kill(index)
    cluster.wipe(index)
    volume.rename(data_dir)
    async with _rejoining(cluster, index):
        yield


@asynccontextmanager
async def running_copy(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    """A snapshot of its disk is started at other addresses."""
    member, copy = cluster.members[index], cluster.directory / "copy"
    cluster.pause(index)
    await asyncio.to_thread(os.waitid, os.P_PID, member.pid, os.WSTOPPED | os.WNOWAIT)  # all its threads
    shutil.copytree(member.data_dir, copy, ignore=shutil.ignore_patterns("*.sock", "reserve"))
    cluster.resume(index)
    client_url, peer_url = f"http://127.0.0.1:{free_port()}", f"https://127.0.0.1:{free_port()}"
    listed = ",".join(
        f"{each.name}={peer_url if each is member else each.peer_url}" for each in cluster.members
    )
    urls = dict.fromkeys(("listen_client_urls", "advertise_client_urls"), client_url)
    urls |= dict.fromkeys(("listen_peer_urls", "initial_advertise_peer_urls"), peer_url)
    log_path = copy.with_suffix(".log")
    process = cluster.spawn(
        cluster.command(index, data_dir=str(copy), initial_cluster=listed, **urls), log_path
    )
    try:
        assert await asyncio.to_thread(process.wait, HANG_S) == 1
    finally:
        process.kill()
    assert "runs with a copy of the data directory" in log_path.read_text() and member.is_running
    yield
    shutil.rmtree(copy)
    log_path.unlink()


@asynccontextmanager
async def lost_machine(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    """Its successor has the same name, at another address."""
    cluster.kill(index)
    cluster.wipe(index)
    yield
    cluster.members[index].peer_port = free_port()
    cluster.start(index)


TROUBLES = {
    each.__name__: each
    for each in (
        full_disk,
        no_free_byte,
        cut_off,
        damaged_values,
        damaged_log,
        returning_volume,
        running_copy,
        lost_machine,
    )
}

"""The troubles that one member of a cluster may have, each with its cure.

The cluster has three voters and a learner, with TLS, --auto-join, and an ack policy that one member less can
still meet. Each member has a small disk of its own, so this needs what bad_disk.Mount needs.

A trouble is a context manager. On entry the member has noticed it. On exit its cause is gone, and nobody
has given the cluster a command, except for the new address of a member that has moved.
"""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from subprocess import Popen, TimeoutExpired

from kvstore.client import AckSettings, Client, ClientError
from quorumlog_cli.cluster.launch import initial_cluster
from tests.support.certificates import make_authority, make_certificate
from tests.support.cluster import links
from tests.support.cluster.bad_disk import FATAL, Injection, Mount, tool
from tests.support.cluster.cluster import HANG_S, LocalCluster, Place, wait_until
from tests.support.cluster.lagging_member import Output
from tests.support.ports import free_port

MIB = 1 << 20
VOTERS, LEARNER = (0, 1, 2), 3
OLD_MACHINE_S = 5.0
"""For how long at most the old machine of a moved member returns."""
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
        self.is_judged = False
        """Whether a history must account for every write. Then troubles make none, and rely on its load."""

    def command(self, index: int, **changed: str) -> list[str]:
        urls = f"http://{self.members[index].endpoint},{self.tls_urls[index]}"
        return super().command(index, **{"listen_client_urls": urls} | changed)

    def command_elsewhere(self, index: int, name: str, data_dir: Path, peer_url: str) -> list[str]:
        """Return the command line of a process that stands in for a member, at other addresses."""
        others = initial_cluster(self.members[other] for other in self.others(index))
        flags = {"name": name, "data_dir": str(data_dir), "initial_cluster": f"{others},{name}={peer_url}"}
        flags |= dict.fromkeys(
            ("listen_client_urls", "advertise_client_urls"), f"http://127.0.0.1:{free_port()}"
        )
        flags |= dict.fromkeys(("listen_peer_urls", "initial_advertise_peer_urls"), peer_url)
        return self.command(index, **flags)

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
    [kept] = member.data_dir.glob("set-aside-[0-9]*")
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


async def _pause_and_copy(cluster: TroubledCluster, index: int, copy: Path) -> None:
    member = cluster.members[index]
    cluster.pause(index)
    await asyncio.to_thread(os.waitid, os.P_PID, member.pid, os.WSTOPPED | os.WNOWAIT)  # all its threads
    shutil.copytree(member.data_dir, copy, ignore=shutil.ignore_patterns("*.sock", "reserve"))


@contextmanager
def _running(cluster: TroubledCluster, command: list[str], log_path: Path) -> Iterator[Popen[bytes]]:
    with cluster.spawn(command, log_path) as process:
        try:
            yield process
        finally:
            process.kill()


@asynccontextmanager
async def running_copy(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    """A snapshot of its disk is started at other addresses."""
    member, copy = cluster.members[index], cluster.directory / "copy"
    await _pause_and_copy(cluster, index, copy)
    cluster.resume(index)
    log_path = copy.with_suffix(".log")
    command = cluster.command_elsewhere(index, member.name, copy, f"https://127.0.0.1:{free_port()}")
    with _running(cluster, command, log_path) as process:
        assert await asyncio.to_thread(process.wait, HANG_S) == 1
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


@asynccontextmanager
async def hanging_flush(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    """One sync of the state hangs during the block. Writes use up the headroom, so nothing is applied."""
    member = cluster.members[index]
    said = Output(member)
    manifests = [path.resolve() for path in member.data_dir.glob("state/slot-*/MANIFEST-*")]
    async with (
        Injection(cluster, member, "fdatasync:delay_enter=600s:when=1", manifests),
        cluster.client(*(voter for voter in VOTERS if voter != index)) as client,
    ):

        async def is_noticed() -> bool:
            if not cluster.is_judged:
                with suppress(ClientError):
                    await client.put("filler", os.urandom(MIB // 4))
            return bool(said.count("a write of the state"))

        await wait_until(is_noticed, f"{member.name} is stalled", 2 * HANG_S, poll_s=0.1)
        yield


@asynccontextmanager
async def hung_sync(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    """One sync of the state never returns. The member exits, and its supervisor starts it again."""
    said = Output(cluster.members[index])
    async with hanging_flush(cluster, index):
        yield
        await said.wait("quorumlog serve: a write of the state")
    assert await cluster.wait_exit(index) == FATAL
    cluster.start(index)


@asynccontextmanager
async def no_permission(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    """The member may not open anything in its state directory. It refuses twice, and changes nothing."""
    member = cluster.members[index]
    state = member.data_dir / "state"
    cluster.kill(index)
    files = set(state.rglob("*"))
    modes = {path: path.stat().st_mode for path in state.iterdir()}
    for path in modes:
        path.chmod(0)
    dropped = "-dac_override,-dac_read_search"  # with these, root ignores permissions
    prefix = (*member.place.prefix, tool("setpriv"), f"--bounding-set={dropped}", f"--inh-caps={dropped}")
    for _ in range(2):
        said = Output(member)
        member.process = cluster.spawn([*prefix, *cluster.command(index)], member.log_path)
        assert await cluster.wait_exit(index) == FATAL and said.count("Permission denied"), said.text()
    yield
    for path, mode in modes.items():
        path.chmod(mode)
    assert set(state.rglob("*")) == files
    cluster.start(index)


async def _start_without_state(cluster: TroubledCluster, index: int) -> None:
    said = Output(cluster.members[index])
    cluster.start(index)
    await said.wait("state/active")


@asynccontextmanager
async def damaged_active_file(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    """One bit is wrong in the file that names the state in use."""
    path = cluster.members[index].data_dir / "state/active"
    cluster.kill(index)
    first, *rest = path.read_bytes()
    path.write_bytes(bytes([first ^ 1, *rest]))
    await _start_without_state(cluster, index)
    yield


@asynccontextmanager
async def missing_active_file(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    cluster.kill(index)
    (cluster.members[index].data_dir / "state/active").unlink()
    await _start_without_state(cluster, index)
    yield


@asynccontextmanager
async def evicted_voter(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    """A spare takes the place of an absent voter. Then the spare is lost, and the voter returns intact."""
    others, port = [voter for voter in VOTERS if voter != index], free_port()
    spare, peer_url = cluster.disks[index] / "spare", f"https://127.0.0.1:{port}"

    async def is_replaced() -> bool:
        with suppress(ClientError):
            async with cluster.client(*others) as client:
                listed = (await client.member_list()).members
            voters = {each.peer_urls[0] for each in listed if not each.is_learner}
            return voters == {peer_url, *(cluster.members[other].peer_url for other in others)}
        return False

    cluster.kill(index)
    command = cluster.command_elsewhere(index, f"spare-{port}", spare, peer_url)
    with _running(cluster, command, cluster.directory / "spare.log"):
        await wait_until(is_replaced, "the spare has replaced the voter", poll_s=0.2)
        yield
    shutil.rmtree(spare)
    cluster.start(index)


@asynccontextmanager
async def returning_old_machine(cluster: TroubledCluster, index: int) -> AsyncIterator[None]:
    """The machine freezes, and a clone of its disk serves at another address. The old machine thaws briefly,
    and may displace the new one. Then it is turned off, and the operator records the new address."""
    member, clone = cluster.members[index], cluster.disks[index] / "clone"
    await _pause_and_copy(cluster, index, clone)
    said, port = Output(member), free_port()
    command = cluster.command_elsewhere(index, member.name, clone, f"https://127.0.0.1:{port}")
    with _running(cluster, command, member.log_path) as moved:
        await said.wait("ready to serve")
        cluster.resume(index)
        with suppress(TimeoutExpired):
            await asyncio.to_thread(moved.wait, OLD_MACHINE_S)
        if member.is_running:
            cluster.kill(index)
        yield
    cluster.wipe(index)
    clone.rename(member.data_dir)
    member.peer_port = port

    async def is_updated() -> bool:
        with suppress(ClientError):
            async with cluster.client(*(voter for voter in VOTERS if voter != index)) as client:
                [listed] = [each for each in (await client.member_list()).members if each.name == member.name]
                await client.member_update(listed.member_id, member.peer_url)
                return True
        return False

    await wait_until(is_updated, "the member list has the new address", poll_s=0.2)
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
        hung_sync,
        no_permission,
        damaged_active_file,
        missing_active_file,
        evicted_voter,
        returning_old_machine,
    )
}
VOTERS_ONLY = {evicted_voter.__name__}
"""The troubles that a learner cannot have."""


class NeverExiting(TroubledCluster):
    def command(self, index: int, **changed: str) -> list[str]:
        return super().command(index, log_stall_exit="3600", **changed)

"""Data directories, backups, log entries and snapshots move between x86-64 and ARM, in both directions."""

import asyncio
import platform
import random
import sys
from pathlib import Path

import aiohttp
import pytest

from kvstore.client import Client
from kvstore.pb import rpc_pb2
from quorumlog_cli.history.rpc import Rpc
from quorumlog_cli.testing.control import TIMEOUT_S
from tests.arm64 import emulation
from tests.support import ROOT
from tests.support.cluster.cluster import LocalCluster, run, wait_until
from tests.support.cluster.lagging_member import INSTALLED, SMALL_LOG, segments

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(platform.machine() != "x86_64", reason="needs an x86-64 machine"),
    pytest.mark.skipif(
        not (emulation.SYSROOT.exists() and emulation.QEMU and emulation.COMPILER),
        reason="run tests/install-servers arm64",
    ),
    pytest.mark.skipif(not (ROOT / "ngrpc/_http2.c").exists(), reason="needs the compiled modules"),
]

VALUE_SIZES = (0, 1, 127, 128, 255, 1023, 1024, 4097, 16_385, 65_537)
"""On both sides of the limits of varints, of value files and of memory pages."""
START_S_MAX = 600
"""The first start on ARM compiles all bytecode."""


class Members(LocalCluster):
    """A cluster that begins with one member. Each start says which Python runs the member."""

    def __init__(self, directory: Path, *flags: str) -> None:
        super().__init__(directory, size=1, election_ms=5000, extra_args=flags)

    async def start_on(self, python: str, index: int = 0) -> None:
        member = self.members[index]
        member.process = self.spawn(
            [python, "-P", "-m", "quorumlog", *self.command(index)[1:]], member.log_path
        )
        await self.wait_healthy([index], START_S_MAX)
        async with aiohttp.request("GET", f"{member.client_url}/metrics") as response:
            assert "\nquorumlog_compiled_modules_missing 0" in await response.text()

    def client(self, index: int = 0) -> Client:
        return Client(self.endpoints[index], timeout_s=TIMEOUT_S)

    async def hand_over(self, target: int) -> None:
        async with Client(self.endpoints, timeout_s=TIMEOUT_S) as client:
            member_id = (await client.status(self.endpoints[target])).header.member_id
            if (leader := await self.leader()) != target:
                await client.move_leader(self.endpoints[leader], member_id)
        assert await self.leader() == target

    async def have_equal_states(self) -> bool:
        """Unlike HashKV, this covers leases, sessions and the index of the keys. An entry that only one
        member has applied so far makes them differ."""
        hashes = set()
        for endpoint in self.endpoints:
            async with Rpc(endpoint, timeout_s=TIMEOUT_S) as rpc:
                call = rpc.start("Maintenance/Hash", rpc_pb2.HashRequest(), rpc_pb2.HashResponse.FromString)
                hashes.add((await call).hash)
        return len(hashes) == 1


class Data:
    """What the store must hold. Keys and values have every byte, since `char` is unsigned only on ARM."""

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}
        self._random = random.Random(1)

    async def write(self, members: Members, index: int = 0) -> None:
        draw = self._random
        async with members.client(index) as client:
            leases = (0, await client.lease_grant(3600))
            for _ in range(8):
                batch = {
                    draw.randbytes(draw.choice((1, 2, 40))): draw.randbytes(size) for size in VALUE_SIZES
                }
                await asyncio.gather(
                    *(client.put(*each, lease=draw.choice(leases)) for each in batch.items())
                )
                self._values |= batch
                await client.delete(gone := draw.choice(sorted(self._values)))
                del self._values[gone]

    async def verify(self, members: Members, index: int = 0) -> int:
        """Compare the member's keys and values, and return the hash of its history."""
        async with members.client(index) as client:
            found = [(each.key, each.value) for each in await client.get_prefix("")]
            assert found == sorted(self._values.items())
            return (await client.hash_kv(members.endpoints[index])).hash


@pytest.fixture(scope="module")
def arm(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(emulation.make_python(tmp_path_factory.mktemp("arm64")))


@pytest.fixture(params=["x86-to-arm", "arm-to-x86"])
def pythons(request: pytest.FixtureRequest, arm: str) -> tuple[str, str]:
    """The one that writes first, and the other."""
    return (sys.executable, arm) if request.param == "x86-to-arm" else (arm, sys.executable)


async def command(python: str, *words: str) -> str:
    status, printed, errors = await run(python, "-P", *words, timeout_s=START_S_MAX)
    assert status == 0, errors
    return printed


async def test_the_emulated_python_is_arm(arm: str) -> None:
    assert await command(arm, "-c", "import platform; print(platform.machine())") == "aarch64\n"


async def test_a_data_directory_moves(pythons: tuple[str, str], tmp_path: Path) -> None:
    (first, other), data = pythons, Data()
    with Members(tmp_path) as members:
        await members.start_on(first)
        await data.write(members)
        async with members.client() as client:
            await client.defragment(members.endpoints[0])  # LevelDB now has tables
        await data.write(members)  # and the next start replays the log
        before = await data.verify(members)
        members.kill(0)

        await members.start_on(other)
        assert await data.verify(members) == before
        await data.write(members)
        await data.verify(members)


async def test_a_backup_moves(pythons: tuple[str, str], tmp_path: Path) -> None:
    (first, other), data, backup = pythons, Data(), str(tmp_path / "backup")
    with Members(tmp_path / "first") as members:
        await members.start_on(first)
        await data.write(members)
        options = (f"--endpoints={members.endpoints[0]}", f"--timeout={TIMEOUT_S}")
        await command(first, "-m", "quorumlog", "snapshot", "save", backup, *options)

    with Members(tmp_path / "other") as members:
        (member,) = members.members
        options = (f"--name={member.name}", f"--data-dir={member.data_dir}")
        options += (f"--initial-cluster={member.name}={member.peer_url}",)
        options += (
            f"--initial-advertise-peer-urls={member.peer_url}",
            f"--initial-cluster-token={members.token}",
        )
        await command(other, "-m", "quorumlog", "snapshot", "restore", backup, *options, "--bump-revision=0")
        await members.start_on(other)
        await data.verify(members)


async def test_a_new_member_gets_a_snapshot_and_hashes_stay_equal(
    pythons: tuple[str, str], tmp_path: Path
) -> None:
    (first, other), data = pythons, Data()

    async def log_is_compacted() -> bool:
        return segments(members.members[0])[0] > 2

    with Members(tmp_path, *SMALL_LOG) as members:
        await members.start_on(first)
        await data.write(members)
        await wait_until(log_is_compacted, "the log no longer has the first entries")
        newcomer = members.members[members.make_member(joins=True)]
        async with members.client() as client:
            await client.member_add(newcomer.peer_url)
        await members.start_on(other, 1)
        assert INSTALLED in newcomer.log_path.read_text()
        assert await data.verify(members, 0) == await data.verify(members, 1)

        for leader in (0, 1):
            await members.hand_over(leader)
            await data.write(members, 0)
            await data.write(members, 1)
            assert await data.verify(members, 0) == await data.verify(members, 1)
            await wait_until(members.have_equal_states, "the whole states have equal hashes", poll_s=0.5)

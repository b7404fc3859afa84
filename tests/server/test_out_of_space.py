"""A member that lacks space stops serving, and returns by itself.

tests/process/test_sick_members.py does the same on a disk that another program really fills.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path

import pytest

from kvstore.client import Client, ClientError
from kvstore.store import Store
from quorumlog_cli.doctor.cluster import diagnose
from quorumlog_cli.doctor.examination import examine
from quorumlog_server.files import disk_reserve
from quorumlog_server.member import out_of_space
from quorumlog_server.member.out_of_space import LocalState, Step, next_step
from quorumlog_server.monitoring.unready import Cause
from raft import ClusterDescription
from raft.transport.interface import DescribedMember
from tests.support.cluster.cluster import wait_until
from tests.support.members import config_for, running, served
from tests.support.ports import free_port

MIB = 1 << 20
VOTERS = tuple(DescribedMember(number, (f"http://n{number}:1",), False, 0) for number in (1, 2, 3))


def answer(state_bytes: int, applied_index: int = 50, removed: tuple[int, ...] = ()) -> ClusterDescription:
    members = tuple(each for each in VOTERS if each.node_id not in removed)
    return ClusterDescription(1, members, (), removed, b"", False, 1, applied_index, state_bytes)


@pytest.mark.parametrize(
    ("cause", "spare_bytes", "answers", "step"),
    [
        (Cause.FULL_DISK, -10, [answer(100), answer(100)], Step.WAIT),
        (Cause.FULL_DISK, 0, [answer(900)], Step.RETURN),  # the log may be enough
        (Cause.FULL_DISK, -10, [answer(100, removed=(3,))], Step.RETURN),
        (Cause.FULL_DISK, -10, [answer(81), answer(200)], Step.REPLACE_STATE),
        (Cause.FULL_DISK, -10, [answer(82), answer(200)], Step.WAIT),
        # The state stays unless a majority has everything.
        (Cause.FULL_DISK, -10, [answer(5)], Step.WAIT),
        (Cause.FULL_DISK, -10, [answer(5), answer(5, applied_index=49)], Step.WAIT),
        (Cause.FULL_DISK, -10, [answer(5), answer(0)], Step.WAIT),
        (Cause.NO_ROOM_FOR_SNAPSHOT, 50, [answer(137), answer(137)], Step.WAIT),
        (Cause.NO_ROOM_FOR_SNAPSHOT, 50, [answer(136), answer(136)], Step.REPLACE_STATE),
        (Cause.NO_ROOM_FOR_SNAPSHOT, 50, [answer(45)], Step.RETURN),
        (Cause.NO_ROOM_FOR_SNAPSHOT, 50, [answer(0)], Step.WAIT),
    ],
)
def test_when_a_member_returns(cause, spare_bytes, answers, step) -> None:
    own = LocalState(node_id=3, last_index=50, state_bytes=100, spare_bytes=spare_bytes)
    assert next_step(cause, own, answers) is step


class Trio:
    """Three members in this process, on disks whose sizes the test sets."""

    def __init__(self, directory: Path) -> None:
        peers = {name: f"http://127.0.0.1:{free_port()}" for name in ("n1", "n2", "n3")}
        self.configs = {
            name: config_for(
                directory / name,
                *("--name", name, "--listen-peer-urls", url, "--initial-advertise-peer-urls", url),
                *("--initial-cluster", ",".join(f"{name}={url}" for name, url in peers.items())),
                *("--log-segment-bytes", str(MIB), "--state-flush-bytes", str(MIB)),
                *("--log-bytes-max", str(4 * MIB), "--disk-reserve-bytes", str(12 * MIB)),
                *("--election-timeout", "500"),
            )
            for name, url in peers.items()
        }
        self.disk_bytes = dict.fromkeys(peers, 1 << 40)
        self.stacks = {name: AsyncExitStack() for name in peers}

    def free_bytes(self, path: str) -> int:
        used_bytes = 0
        for parent, _, names in os.walk(path):
            for name in names:
                with suppress(FileNotFoundError):
                    used_bytes += os.stat(os.path.join(parent, name)).st_size
        return max(self.disk_bytes[Path(path).name] - used_bytes, 0)

    def client(self, *names: str) -> Client:
        return Client([self.configs[name].listen_client_urls[0] for name in names], timeout_s=20)

    async def page(self, name: str, path: str) -> str:
        host, port = self.configs[name].listen_client_urls[0].removeprefix("http://").split(":")
        with suppress(OSError):
            reader, writer = await asyncio.open_connection(host, port)
            try:
                writer.write(f"GET {path} HTTP/1.1\r\nConnection: close\r\n\r\n".encode())
                return (await reader.read()).decode()
            finally:
                writer.close()
        return ""

    async def shows(self, name: str, path: str, text: str) -> None:
        async def is_shown() -> bool:
            return text in await self.page(name, path)

        await wait_until(is_shown, f"{path} of {name} has {text!r}", poll_s=0.1)


@pytest.fixture
async def trio(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Trio]:
    trio = Trio(tmp_path)
    monkeypatch.setattr(disk_reserve, "free_bytes", trio.free_bytes)
    monkeypatch.setattr(out_of_space, "POLL_INTERVAL_S", 0.25)
    monkeypatch.setattr(out_of_space, "REPORT_INTERVAL_S", 0.25)
    async with AsyncExitStack() as stack:
        for name, config in trio.configs.items():
            await stack.enter_async_context(trio.stacks[name])
            await trio.stacks[name].enter_async_context(running(config))
        async with trio.client("n1") as client:
            await served(client)

            async def have_published() -> bool:
                return all(each.client_urls for each in (await client.member_list()).members)

            await wait_until(have_published, "all members have published their attributes")
        yield trio


@pytest.mark.slow
async def test_a_full_member_says_why_and_returns_with_room(trio: Trio) -> None:
    async with trio.client("n3", "n1") as client:
        await client.put("k", "before")
        trio.disk_bytes["n3"] = trio.disk_bytes["n3"] - trio.free_bytes(trio.configs["n3"].data_dir) + 6 * MIB
        await trio.shows("n3", "/readyz", "this member has stepped aside: its disk is nearly full")
        await trio.shows("n3", "/metrics", 'quorumlog_stepped_aside{cause="full_disk"} 1')
        await trio.shows("n3", "/livez", "200 OK")
        await client.put("k", "after")
    for asked in ("n1", "n3"):
        async with trio.client(asked) as client:
            [finding] = diagnose(await examine(client, 20, None))
            assert finding.what == "has stepped aside: its disk is nearly full"
    trio.disk_bytes["n3"] = 1 << 40
    await trio.shows("n3", "/readyz", "200 OK")
    await trio.shows("n3", "/metrics", "quorumlog_steps_aside_total 1")
    async with trio.client("n3") as client:
        assert (await client.get("k")).value == b"after"


@pytest.mark.slow
async def test_equal_disks_that_the_store_fills_show_every_sign_until_it_is_compacted(
    trio: Trio, caplog: pytest.LogCaptureFixture
) -> None:
    trio.disk_bytes = dict.fromkeys(trio.configs, 30 * MIB)
    async with trio.client("n1") as client:
        async with asyncio.timeout(120):
            while True:
                try:
                    await client.put("k", os.urandom(50_000))
                except ClientError as error:
                    if "space exceeded" in str(error):
                        break
        for name in trio.configs:
            await trio.shows(name, "/health", "ALARM NOSPACE")
            assert "quorumlog_no_space 0" not in await trio.page(name, "/metrics")
        assert "no space for new writes" in caplog.text
        findings = diagnose(await examine(client, 20, None))
        assert any(each.what == "no space for new writes: its disk is nearly full" for each in findings)
        await client.compact((await client.status(client.endpoints[0])).header.revision)
        for name in trio.configs:
            await trio.shows(name, "/health", '"health":"true"')
            await trio.shows(name, "/metrics", "quorumlog_no_space 0")
        await client.put("k", "after")


@pytest.mark.slow
async def test_it_returns_when_the_majority_needs_it(trio: Trio) -> None:
    trio.disk_bytes["n3"] = trio.disk_bytes["n3"] - trio.free_bytes(trio.configs["n3"].data_dir) + 10 * MIB
    await trio.shows("n3", "/readyz", "stepped aside")
    async with trio.client("n1") as client:
        await client.put("k", "v")
        await trio.stacks["n2"].aclose()
        await trio.shows("n3", "/readyz", "200 OK")
        assert (await client.delete("k")).deleted == 1
        await trio.shows("n1", "/metrics", "quorumlog_no_space 1")


async def fill(client: Client) -> int:
    """Write until that is refused for lack of space. Return the number of keys."""
    count = 0
    while True:
        try:
            await client.put(f"k/{count}", os.urandom(MIB // 8))
            count += 1
        except ClientError as error:
            if "too many requests" not in str(error):
                assert "database space exceeded" in str(error)
                return count


@pytest.mark.slow
@pytest.mark.parametrize("sizes_mib", [(60, 60, 60), (64, 62, 60), (110, 100, 45), (110, 75, 45)])
async def test_deletes_and_compactions_bring_all_members_back(trio: Trio, sizes_mib) -> None:
    trio.disk_bytes = {name: size * MIB for name, size in zip(trio.configs, sizes_mib, strict=True)}
    await trio.shows("n3", "/readyz", "200 OK")
    async with trio.client("n1", "n2") as client:
        await client.put("kept", "v")
        count = await fill(client)
        if sizes_mib[2] == 45:
            assert count // 8 > 45 - 12, "the smallest disk was no limit"
            await trio.shows("n3", "/readyz", "stepped aside")
        await client.compact((await client.delete_prefix("k/")).header.revision)
    for name in trio.configs:
        await trio.shows(name, "/health", '"health":"true"')
        async with trio.client(name) as client:
            await client.put(name, "back")
            assert (await client.get("kept")).value == b"v"


@pytest.mark.slow
@pytest.mark.parametrize("is_corrupt", [False, True])
async def test_a_snapshot_that_fits_only_in_place_of_the_state(trio: Trio, is_corrupt: bool) -> None:
    async with trio.client("n1", "n2") as client:
        for number in range(320):
            if number == 200:
                await trio.stacks["n3"].aclose()
            await client.put(f"k/{number}", os.urandom(MIB // 8))
    trio.disk_bytes["n3"] = 75 * MIB
    if is_corrupt:
        with closing(Store(f"{trio.configs['n3'].data_dir}/state")) as store:
            store.mark_corrupt("a table is corrupt")
    await trio.stacks["n3"].enter_async_context(running(trio.configs["n3"]))
    await trio.shows("n3", "/metrics", f"quorumlog_states_discarded_total {int(not is_corrupt)}")
    await trio.shows("n3", "/readyz", "200 OK")
    async with trio.client("n3") as client:
        assert (await client.get_prefix("k/", keys_only=True)).count == 320


@pytest.mark.slow
async def test_a_member_without_a_state_waits_until_a_snapshot_fits(trio: Trio) -> None:
    await trio.stacks["n3"].aclose()
    Store.wipe(f"{trio.configs['n3'].data_dir}/state")
    async with trio.client("n1", "n2") as client:
        for number in range(160):
            await client.put(f"k/{number}", os.urandom(MIB // 8))
    trio.disk_bytes["n3"] = 30 * MIB
    await trio.stacks["n3"].enter_async_context(running(trio.configs["n3"]))
    await trio.shows("n3", "/readyz", "its disk has no room for the snapshot that it needs")
    trio.disk_bytes["n3"] = 60 * MIB
    await trio.shows("n3", "/readyz", "200 OK")

"""Damaged or wrong data directories. `serve` either refuses them and says what to do, or rebuilds them.

A node that lost acknowledged data could vote against its own past, so `serve` refuses in case of doubt.
Only the applied state is deleted automatically, because the log can rebuild it.
"""

import re
import shutil
from contextlib import closing
from pathlib import Path

import grpc.aio
import pytest

from kvstore.mvcc.keys import LATEST
from kvstore.pb import rpc_pb2
from kvstore.store import Store
from quorumlog_cli.history.rpc import Rpc
from raft.storage.record import FRAME_BYTES, MAGIC
from tests.cluster_simulator.scripted import on_virtual_time
from tests.process.conftest import MakeCluster
from tests.process.refusals import refusal
from tests.support.cluster.cluster import LocalCluster, started, wait_until
from tests.support.cluster.judge import verify_equal_members
from tests.support.kvstore.files import flip

pytestmark = [pytest.mark.ours, pytest.mark.slow]

WRITES = 60


async def write(cluster: LocalCluster, member: int, count: int = WRITES) -> int:
    """Write one value after the other, so that each is a batch of its own in the log. Return the
    revision."""
    async with Rpc(cluster.members[member].endpoint) as rpc:
        for i in range(count):
            reply = await rpc.put(rpc_pb2.PutRequest(key=b"key-%03d" % i, value=b"value-%03d" % i * 20))
    return reply.header.revision


async def test_a_second_process_on_one_directory_is_refused(make_cluster: MakeCluster) -> None:
    cluster = await started(make_cluster())
    other = make_cluster(size=1)
    member = other.members[0]
    member.data_dir = cluster.members[0].data_dir
    text = await refusal(other, 0)
    assert str(member.data_dir / "LOCK") in text
    assert f"process {cluster.members[0].pid}" in text
    member.data_dir = other.directory / "unused"
    await cluster.wait_healthy()


async def test_directories_of_another_node_and_of_another_cluster_are_refused(
    make_cluster: MakeCluster,
) -> None:
    cluster = await started(make_cluster())
    revision = await write(cluster, 0, 3)
    directories = [str(member.data_dir) for member in cluster.members]
    await cluster.stop(0)
    await cluster.stop(1)
    text = await refusal(cluster, 0, data_dir=directories[1])
    assert directories[1] in text
    text = await refusal(cluster, 0, initial_cluster_token="another")
    assert directories[0] in text
    cluster.start(0, 1)
    await cluster.wait_healthy()
    await verify_equal_members(cluster, revision)


@on_virtual_time
async def test_a_wiped_node_under_its_old_id_is_refused(make_cluster: MakeCluster) -> None:
    """It could vote a second time in the same term (known bug 47)."""
    cluster = await started(make_cluster())
    await write(cluster, 0, 3)
    await cluster.stop(2)
    cluster.wipe(2)
    text = await refusal(cluster, 2)
    assert "quorumlog member replace n3 n3" in text
    await write(cluster, 0, 3)
    await cluster.wait_healthy([0, 1])


def segment_with(directory: Path, data: bytes) -> tuple[Path, int]:
    """Return the file under `directory` that contains `data`, and the position."""
    for path in sorted(directory.rglob("*")):
        if path.is_file() and (offset := path.read_bytes().find(data)) >= 0:
            return path, offset
    raise AssertionError(f"nothing under {directory} holds {data!r}")


async def test_a_flipped_bit_in_the_middle_of_the_log_is_refused(make_cluster: MakeCluster) -> None:
    """A power cut tears only the end. Damage before that means lost data (known bug 16)."""
    cluster = await started(make_cluster())
    await write(cluster, 0)
    await cluster.stop(1)
    path, offset = segment_with(cluster.members[1].data_dir / "log", b"value-%03d" % (WRITES // 2))
    flip(path, offset)
    text = await refusal(cluster, 1)
    assert str(path) in text
    found = re.search(r" at byte (\d+)", text)
    assert found is not None, text
    # The message names the record with this byte. Its length depends on how many writes shared a sync.
    start = int(found[1])
    with path.open("rb") as file:
        file.seek(start)
        frame = file.read(FRAME_BYTES)
    assert frame.startswith(MAGIC), f"no record begins at byte {start}"
    end = start + FRAME_BYTES + int.from_bytes(frame[8:12], "little")
    assert start <= offset < end, f"flipped {offset}, told {text}"
    await write(cluster, 0, 3)
    # The refusal changed nothing: when the bit is restored, the node works as before.
    flip(path, offset)
    cluster.start(1)
    await cluster.wait_healthy()
    await verify_equal_members(cluster, await write(cluster, 1, 3))


async def test_a_log_that_is_gone_is_refused(make_cluster: MakeCluster) -> None:
    cluster = await started(make_cluster())
    await write(cluster, 0, 3)
    await cluster.stop(1)
    log_directory = cluster.members[1].data_dir / "log"
    shutil.rmtree(log_directory)
    text = await refusal(cluster, 1)
    assert str(log_directory) in text
    await write(cluster, 0, 3)
    await cluster.wait_healthy([0, 2])


@pytest.mark.parametrize("fault", ["deleted", "overwritten", "cut"])
@on_virtual_time
async def test_a_lost_or_corrupt_state_is_built_again(make_cluster: MakeCluster, fault: str) -> None:
    """The applied state can always be rebuilt from the log. LevelDB finds damaged files at the start or
    during a read. Then the node ends, and its next start rebuilds the state. A supervisor would start it
    like this test."""
    cluster = await started(make_cluster())
    revision = await write(cluster, 0)
    assert await cluster.stop(1) == 0
    state = cluster.members[1].data_dir / "state"
    files = [path for path in state.rglob("*") if path.is_file() and path.name != "LOCK"]
    assert files
    if fault == "deleted":
        shutil.rmtree(state)
    for path in files if fault != "deleted" else []:
        size = path.stat().st_size
        path.write_bytes(b"\xa5" * size if fault == "overwritten" else path.read_bytes()[: size // 2])
    for _ in range(2):
        cluster.start(1)

        async def ended_or_caught_up() -> str | None:
            if not cluster.members[1].is_running:
                return "ended"
            return "caught up" if await _has(cluster, 1, revision) else None

        if await wait_until(ended_or_caught_up, "n2 ends or catches up") == "caught up":
            break
        assert await cluster.wait_exit(1) > 0
    await cluster.wait_healthy()
    await verify_equal_members(cluster, revision)


@on_virtual_time
async def test_a_state_that_differs_is_found_and_built_again(make_cluster: MakeCluster) -> None:
    """The files are intact, and no read shows the difference."""
    cluster = make_cluster()
    cluster.start(corrupt_check_time="1s")
    await cluster.wait_healthy()
    await write(cluster, 0)
    assert await cluster.stop(1) == 0
    with closing(Store(str(cluster.members[1].data_dir / "state"))) as store:
        store._db.delete(LATEST + b"key-005")
    cluster.start(1, corrupt_check_time="1s")
    revision = await write(cluster, 0, 1)
    assert await cluster.wait_exit(1) > 0
    assert "differs from that of the majority" in cluster.members[1].log_tail()
    async with Rpc(cluster.members[0].endpoint) as rpc:

        async def alarmed() -> list[str] | None:
            errors = (await rpc.status()).errors
            return list(errors) if any("alarm:CORRUPT" in line for line in errors) else None

        errors = await wait_until(alarmed, "n1 raises the alarm")
    [trouble, alarm] = errors
    assert trouble.startswith("n2: its state differs")
    assert alarm.startswith("memberID:")
    cluster.start(1)
    await cluster.wait_healthy()
    await verify_equal_members(cluster, revision)


async def _has(cluster: LocalCluster, index: int, revision: int) -> bool:
    async with Rpc(cluster.members[index].endpoint) as rpc:
        try:
            reply = await rpc.range(rpc_pb2.RangeRequest(key=b"key-000", serializable=True), timeout_s=1.0)
        except grpc.aio.AioRpcError:
            return False
        return reply.header.revision >= revision

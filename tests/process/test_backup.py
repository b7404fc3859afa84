"""Backup and restore with real processes: a file of the old cluster starts a new one."""

import asyncio
import contextlib
import json
import resource
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore.pb import rpc_pb2
from quorumlog_cli.history.rpc import Rpc, raw
from tests.process.backups import QUORUMLOG, restore, snapshot
from tests.process.conftest import MakeCluster
from tests.support.cluster.cluster import LocalCluster, run, started, wait_until

pytestmark = pytest.mark.ours

VALUE = b"v" * 1000


async def put(rpc: Rpc, key: bytes, value: bytes) -> int:
    return (await rpc.put(rpc_pb2.PutRequest(key=key, value=value))).header.revision


@contextlib.asynccontextmanager
async def writing(cluster: LocalCluster) -> AsyncIterator[dict[bytes, int]]:
    """Write in the background during the block. Yields the acknowledged keys with their revisions."""
    acknowledged: dict[bytes, int] = {}

    async def write() -> None:
        async with Rpc(cluster.endpoints[0]) as rpc:
            while True:
                key = b"during/%06d" % len(acknowledged)
                acknowledged[key] = await put(rpc, key, VALUE)

    task = asyncio.create_task(write())
    try:
        yield acknowledged
    finally:
        task.cancel()
        await asyncio.wait([task])
    assert task.cancelled(), "a write failed"


async def state_at(endpoint: str, revision: int) -> list[Any]:
    """Return all keys and their attributes at `revision`."""
    async with Rpc(endpoint) as rpc:
        return [kv.SerializeToString() for kv in (await rpc.read_all(revision=revision)).kvs]


async def hashes(cluster: LocalCluster, revision: int) -> set[tuple[int, int]]:
    found = set()
    for endpoint in cluster.endpoints:
        async with Rpc(endpoint) as rpc:
            await rpc.range(
                rpc_pb2.RangeRequest(key=b"any")
            )  # linearizable, so the member then has the revision
            answer = await rpc.hash_kv(revision)
        found.add((answer.hash, answer.compact_revision))
    return found


@pytest.mark.slow
async def test_a_new_cluster_out_of_a_backup(make_cluster: MakeCluster, tmp_path: Path) -> None:
    old = make_cluster()
    await started(old)
    file = tmp_path / "backup.snap"
    async with Rpc(old.endpoints[1]) as rpc:
        for number in range(200):
            await put(rpc, b"before/%03d" % (number % 100), b"%d" % number)
        await rpc.delete_range(rpc_pb2.DeleteRangeRequest(key=b"before/050"))
        await rpc.start("KV/Compact", rpc_pb2.CompactionRequest(revision=60), raw)
        last_before = await put(rpc, b"last", b"before the backup")
    async with writing(old) as acknowledged:
        await wait_until(lambda: _has(acknowledged, 50), "writes are going on")
        out, _ = await snapshot("save", file, "-o", "json", "--endpoints", old.endpoints[2])
        saved = json.loads(out)
        count = len(acknowledged)
        await wait_until(lambda: _has(acknowledged, count + 50), "writes went on")
    revision = saved["revision"]
    assert last_before < revision
    status = json.loads((await snapshot("status", file, "-o", "json"))[0])
    assert {key: status[key] for key in saved if key != "file"} == {k: saved[k] for k in saved if k != "file"}
    assert status["keys"] == len(await state_at(old.endpoints[0], revision))

    new = make_cluster(token="another")
    for index in range(3):
        await restore(new, index, file, "--bump-revision=0")
    await started(new)
    assert await hashes(new, revision) == await hashes(old, revision)
    assert len(await hashes(new, revision)) == 1
    for at in (60, 150, last_before, revision):
        states = [await state_at(endpoint, at) for endpoint in (*old.endpoints, *new.endpoints)]
        assert states.count(states[0]) == len(states), at
    # The backup has all writes acknowledged before it. The new cluster uses the revisions of later ones
    # again.
    present = {key: at for key, at in acknowledged.items() if at <= revision}
    async with Rpc(new.endpoints[1]) as rpc:
        request = rpc_pb2.RangeRequest(key=b"during/", range_end=b"during0")
        assert {kv.key: kv.mod_revision for kv in (await rpc.range(request)).kvs} == present
        assert await put(rpc, b"after", b"x") == revision + 1
        with pytest.raises(grpc.aio.AioRpcError, match="compacted"):
            await rpc.range(rpc_pb2.RangeRequest(key=b"last", revision=59))
    assert len(await hashes(new, revision + 1)) == 1
    # It is a normal cluster, so all its members may die.
    new.kill(0, 1, 2)
    await started(new)
    assert await state_at(new.endpoints[0], revision) == await state_at(old.endpoints[0], revision)
    async with Rpc(new.endpoints[2]) as rpc:
        assert await put(rpc, b"after", b"y") == revision + 2
    assert len(await hashes(new, revision + 2)) == 1


async def _has(acknowledged: dict[bytes, int], count: int) -> bool:
    return len(acknowledged) >= count


async def _saved(make_cluster: MakeCluster, tmp_path: Path) -> tuple[LocalCluster, Path]:
    """Return a member with a few keys, and a backup of it."""
    old = make_cluster(size=1)
    await started(old)
    async with Rpc(old.endpoints[0]) as rpc:
        for number in range(20):
            await put(rpc, b"%02d" % number, VALUE)
    file = tmp_path / "backup.snap"
    await snapshot("save", file, "--endpoints", old.endpoints[0])
    return old, file


@pytest.mark.slow
async def test_members_restored_from_different_files_refuse_each_other(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    """The worst mistake in a restore: one machine runs the same command with another file, or without a
    file."""
    old, file = await _saved(make_cluster, tmp_path)
    async with Rpc(old.endpoints[0]) as rpc:
        await put(rpc, b"later", b"x")
    later = tmp_path / "later.snap"
    await snapshot("save", later, "--endpoints", old.endpoints[0])
    new = make_cluster()
    await restore(new, 0, file, "--bump-revision=99")
    await restore(new, 1, later, "--bump-revision=99")
    new.start()  # the third one starts empty, with the same flags

    async def refused() -> bool:
        return all("cluster" in member.log_tail() and "refuse" in member.log_tail() for member in new.members)

    await wait_until(refused, "each says that the others are of another cluster")
    assert not await _claims(new)
    new.kill(1, 2)
    new.wipe(1)
    new.wipe(2)
    await restore(new, 1, file, "--bump-revision=99")
    await restore(new, 2, file, "--bump-revision=99")
    new.start(1, 2)
    await new.wait_healthy()


async def _claims(cluster: LocalCluster) -> list[int]:
    return [i for i in range(len(cluster.members)) if await cluster._claim(i) is not None]


@pytest.mark.slow
async def test_the_restored_state_cannot_get_lost_unnoticed(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    _, file = await _saved(make_cluster, tmp_path)
    new = make_cluster(size=1)
    await restore(new, 0, file, "--bump-revision", "1000")
    await started(new)
    async with Rpc(new.endpoints[0]) as rpc:
        assert await put(rpc, b"after", b"x") == 1022
    await new.stop(0)
    state = new.members[0].data_dir / "state"
    state.rename(tmp_path / "taken-away")
    new.start()
    assert await new.wait_exit(0) == 1
    assert "the state is lost" in new.members[0].log_tail()
    state.rename(tmp_path / "made-by-that-start")
    (tmp_path / "taken-away").rename(state)
    await started(new)
    async with Rpc(new.endpoints[0]) as rpc:
        assert await put(rpc, b"after", b"y") == 1023


@pytest.mark.slow
async def test_impossible_requests_are_reported(make_cluster: MakeCluster, tmp_path: Path) -> None:
    old, file = await _saved(make_cluster, tmp_path)
    whole = file.read_bytes()
    ask = ("--endpoints", old.endpoints[0])
    _, err = await snapshot("save", file, *ask, status=2)
    assert "--force" in err and file.read_bytes() == whole
    await snapshot("save", file, "--force", *ask)
    assert "cannot write" in (await snapshot("save", tmp_path / "no" / "x", *ask, status=2))[1]
    nobody = ("--endpoints", "127.0.0.1:1")
    assert "unavailable" in (await snapshot("save", tmp_path / "x", *nobody, status=3))[1]
    assert "cannot read" in (await snapshot("status", tmp_path / "x", status=2))[1]
    new = make_cluster(size=1)
    target = new.members[0].data_dir
    flipped = whole[:500] + bytes([whole[500] ^ 1]) + whole[501:]
    for name, data in (("cut", whole[:-1]), ("flip", flipped), ("other", b"x" * 999)):
        wrong = tmp_path / name
        wrong.write_bytes(data)
        assert "not a usable snapshot: damaged at byte" in (await snapshot("status", wrong, status=2))[1]
        assert "not a usable snapshot: damaged at byte" in await restore(new, 0, wrong, status=2)
    assert list(target.parent.iterdir()) == [], "a restore that failed leaves nothing"
    target.mkdir()
    (target / "precious").touch()
    assert "already exists" in await restore(new, 0, file, status=2)
    assert [each.name for each in target.iterdir()] == ["precious"]
    assert "--initial-cluster" in (await snapshot("restore", file, "--initial-cluster", "x", status=2))[1]
    (target / "precious").unlink()
    await restore(new, 0, file)  # an empty directory may exist
    assert (target / "identity.json").exists()
    assert not list(tmp_path.glob("*.part"))


@pytest.mark.slow
async def test_no_space(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """A file cannot grow, as on a full disk. The command says so and leaves no file behind."""
    old, file = await _saved(make_cluster, tmp_path)
    new = make_cluster(size=1)
    target = new.members[0].data_dir

    def limited(*words: object) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            [QUORUMLOG, "snapshot", *map(str, words)],
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (8192, 8192)),
            capture_output=True,
            timeout=60,
        )

    second = tmp_path / "second.snap"
    saved = await asyncio.to_thread(limited, "save", second, "--endpoints", old.endpoints[0])
    assert saved.returncode == 6 and b"cannot be written" in saved.stderr, saved
    assert not second.exists() and not list(tmp_path.glob("*.part"))
    url = new.members[0].peer_url
    words = ("--name", "n1", "--data-dir", target, "--initial-cluster", f"n1={url}")
    restored = await asyncio.to_thread(limited, "restore", file, *words)
    assert restored.returncode == 6 and b"was not created" in restored.stderr, restored
    assert list(target.parent.iterdir()) == []


async def value_at(endpoint: str, key: bytes) -> bytes | None:
    """Return the value from a linearizable read, or None if the key does not exist yet."""
    async with Rpc(endpoint) as rpc:
        with contextlib.suppress(grpc.aio.AioRpcError):
            reply = await rpc.range(rpc_pb2.RangeRequest(key=key), timeout_s=2.0)
            return b"".join(kv.value for kv in reply.kvs)
    return None


@pytest.mark.slow
async def test_one_member_continues_alone_even_if_others_return(make_cluster: MakeCluster) -> None:
    """Two of three members are given up, but start again later. They are another cluster now."""
    cluster = await started(make_cluster())
    async with Rpc(cluster.endpoints[0]) as rpc:
        await put(rpc, b"k", b"old")
    cluster.kill(0, 1, 2)
    data_dir = str(cluster.members[0].data_dir)
    status, out, err = await run(QUORUMLOG, "force-new-cluster", "--data-dir", data_dir, "--yes")
    assert status == 0, (out, err)
    cluster.start()
    for endpoint in cluster.endpoints:
        assert await wait_until(lambda at=endpoint: value_at(at, b"k"), f"{endpoint} serves") == b"old"
    async with Rpc(cluster.endpoints[0]) as rpc:
        await put(rpc, b"k", b"new")
    assert [await value_at(endpoint, b"k") for endpoint in cluster.endpoints] == [b"new", b"old", b"old"]
    assert "refused: this member belongs to cluster" in cluster.members[1].log_tail()


@pytest.mark.slow
@pytest.mark.parametrize("had_policy", [False, True])
async def test_doctor_names_only_a_policy_that_the_old_cluster_had(
    make_cluster: MakeCluster, tmp_path: Path, had_policy: bool
) -> None:
    old, file = await started(make_cluster(size=2)), tmp_path / "backup.snap"
    if had_policy:
        assert (await run(QUORUMLOG, "ack", "set", "--replicas=1", "--endpoints", old.endpoints[0]))[0] == 0
    for _ in range(2):  # a backup of the restored cluster still knows
        await snapshot("save", file, "--force", "--endpoints", old.endpoints[0])
        old.kill(*old.running())
        old = make_cluster(size=1)
        await restore(old, 0, file)
        await started(old)
        _, out, _ = await run(QUORUMLOG, "doctor", "--endpoints", old.endpoints[0])
        assert ("policy" in out, "ack set --replicas 1" in out) == (had_policy, had_policy), out

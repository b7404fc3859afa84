"""`storage upgrade` and restores say beforehand what space they need."""

from __future__ import annotations

import asyncio
from contextlib import closing
from dataclasses import replace

import pytest

from kvstore import Store, publish_member
from kvstore.client import Client, StorageEstimate
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.tasks.space import SpaceLimits
from quorumlog_cli.cluster import operations, probe
from quorumlog_cli.commands.storage_space import shortfalls
from quorumlog_cli.main import main
from quorumlog_server.backup import space
from tests.cli.helpers import quorumlog
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.replicas import LocalServer
from tests.support.kvstore.value_files import with_value_files


@pytest.mark.parametrize(
    ("quota_bytes", "room_bytes", "found"),
    [
        (0, None, []),
        (301, 200, []),
        (300, 200, ["its --quota-backend-bytes is 300 B"]),
        (0, 199, ["its disk has only 199 B free above the reserve"]),
    ],
)
def test_the_grown_state_must_fit_the_quota_and_the_disk(quota_bytes, room_bytes, found):
    assert shortfalls(StorageEstimate(100, 300, quota_bytes, room_bytes)) == found


@pytest.mark.slow
@pytest.mark.parametrize("way_out", ["force", "quota"])
async def test_an_upgrade_that_would_exceed_the_quota_is_refused(tmp_path, way_out):
    server = LocalServer(str(tmp_path / "state"))
    endpoint = f"127.0.0.1:{server.port}"

    async def upgrade(quota_bytes, *flags):
        server.context.settings = replace(server.context.settings, quota_backend_bytes=quota_bytes)
        return await asyncio.to_thread(
            quorumlog, "storage", "upgrade", "--timeout=60s", *flags, endpoints=endpoint
        )

    try:
        server.run(publish_member(server.context, "n1", ()))
        async with Client(endpoint, timeout_s=60) as client:
            await client.put("k", bytes(1_000_000))
            await client.compact(2, physical=True)  # which flushes
            refused = await upgrade(500_000)
            assert refused.status == 1 and (await client.status(endpoint)).storage_format == 2
            assert "to about 1.0 MB, but its --quota-backend-bytes is 500 kB" in refused.stderr
            done = await (upgrade(500_000, "--force") if way_out == "force" else upgrade(2_000_000))
            assert done.status == 0 and ("will grow" in done.stderr) == (way_out == "quota")
            again = await upgrade(500_000)
            assert (again.status, again.stderr) == (0, "")
    finally:
        server.stop()


@pytest.fixture
async def backup(tmp_path):
    """A backup of format 5, with 1 MB of large values."""
    with closing(Store(str(tmp_path / "store"))) as store:
        fill(with_value_files(store), *(PutRequest(key=b"%d" % i, value=bytes(100_000)) for i in range(10)))
        (tmp_path / "backup").write_bytes(b"".join([piece async for piece in store.backup(1, 1, 1)]))
    return tmp_path / "backup"


@pytest.mark.parametrize(
    ("limits", "copies", "warning"),
    [
        (SpaceLimits(1_900_000, 1_100_000), 1, None),
        (SpaceLimits(2_100_000), 1, "The disk has 3.0 MB free, of which 2.1 MB must stay free"),
        (SpaceLimits(0), 3, "for each of 3 members. The disk has 3.0 MB free"),
        (SpaceLimits(0, 900_000), 1, "from 0.9 MB on: raise --quota-backend-bytes"),
    ],
)
def test_a_restore_is_measured_against_the_disk_and_the_quota(backup, monkeypatch, limits, copies, warning):
    monkeypatch.setattr(space, "free_bytes", lambda _: 3_000_000)
    with backup.open("rb") as file:
        found = space.space_warnings(file, str(backup.parent / "not" / "yet"), limits, copies=copies)
        assert file.tell() == 0
    assert [warning in each and "at least 1.0 MB" in each for each in found] == ([True] if warning else [])


def test_a_restore_that_exceeds_the_quota_warns_and_continues(backup, tmp_path):
    flags = f"--data-dir={tmp_path / 'new'}", "--quota-backend-bytes=500000"
    outcome = quorumlog("snapshot", "restore", str(backup), *flags)
    assert outcome.status == 0 and "raise --quota-backend-bytes" in outcome.stderr


def test_the_restore_of_a_local_cluster_warns_and_continues(backup, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("QUORUMLOG_CLUSTER_DIR", str(tmp_path / "cluster"))
    monkeypatch.setattr(space, "free_bytes", lambda _: 2_000_000)
    for name in ("check_ports", "start"):
        monkeypatch.setattr(operations, name, lambda *_: None)
    monkeypatch.setattr(probe, "may_have_key", lambda *_: False)
    assert main(["cluster", "restore", str(backup)]) == 0
    warning, restored, *_ = capsys.readouterr().out.splitlines()
    assert warning.endswith("at least 1.0 MB for each of 3 members. The disk has 2.0 MB free")
    assert restored.endswith("revision 11")

"""A member whose disk is full serves reads until there is space.

tests/process/test_bad_disks.py does the same on a disk that another program really fills.
"""

import asyncio
import errno
import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client, ClientError
from kvstore.storage.errors import StateFailed
from quorumlog_server.files import disk_reserve
from quorumlog_server.member import node, out_of_space
from quorumlog_server.member.member import Member
from tests.support.members import config_for, running, served


class Disk:
    """The disk of a member, on which LevelDB finds no space while it is full."""

    def __init__(self, place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_full = False
        open_state = node.open_provisionally

        def open_provisionally(path: str, **how: Any) -> Any:
            if self.is_full:
                raise StateFailed(path, os.strerror(errno.ENOSPC))
            return open_state(path, **how)

        place.mkdir()
        monkeypatch.setattr(node, "open_provisionally", open_provisionally)
        monkeypatch.setattr(disk_reserve, "free_bytes", lambda _: 0 if self.is_full else 1 << 40)
        monkeypatch.setattr(out_of_space, "_scratch_parent", lambda _: str(place))
        monkeypatch.setattr(out_of_space, "_temporary_directories", lambda: [str(place)])
        monkeypatch.setattr(out_of_space, "SPACE_POLL_INTERVAL_S", 0.01)


@pytest.mark.slow
async def test_it_serves_reads_and_resumes_by_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    elsewhere = tmp_path / "elsewhere"
    disk = Disk(elsewhere, monkeypatch)
    config = config_for(tmp_path / "n1")
    async with running(config), Client(config.listen_client_urls) as client:
        await served(client)
        await client.put("k", "1")
        async with asyncio.timeout(20):  # with a full disk, it could not publish its name any more
            while not (await client.member_list()).members[0].client_urls:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
    disk.is_full = True
    async with running(config), Client(config.listen_client_urls) as client:
        await served(client)
        assert (await client.get("k")).value == b"1"
        with pytest.raises(ClientError, match="the disk of this member is full"):
            await client.put("k", "2", timeout_s=0.5)
        status = await client.status(client.endpoints[0])
        assert "n1: no space for new writes: its disk is full, and it only serves reads" in str(status.errors)
        disk.is_full = False
        async with asyncio.timeout(20):
            is_done = False
            while not is_done:
                with suppress(ClientError):  # it closes its port in between
                    await client.put("k", "2")
                    is_done = True
    assert not list(elsewhere.iterdir())


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("free_bytes", "is_full"), [(400, True), (1500, False)])
async def test_a_disk_is_full_even_if_the_member_has_freed_its_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_bytes: int, is_full: bool
) -> None:
    config = config_for(tmp_path / "n1")
    async with running(config), Client(config.listen_client_urls) as client:
        await served(client)
    monkeypatch.setattr(disk_reserve, "free_bytes", lambda _: free_bytes)
    error = StateFailed("state", os.strerror(errno.ENOSPC))
    reserve = disk_reserve.DiskReserve(config.data_dir, 1200)
    assert out_of_space.is_disk_full(error, config.data_dir, reserve) is is_full


async def test_other_errors_end_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Even on a full disk: what is damaged or belongs to another member must not be served."""
    disk = Disk(tmp_path / "elsewhere", monkeypatch)
    config = config_for(tmp_path / "n1")
    async with running(config), Client(config.listen_client_urls) as client:
        await served(client)
    disk.is_full = True
    (tmp_path / "n1" / "identity.json").write_text("{}")
    with pytest.raises(Exception, match=r"identity\.json"):
        await Member(config).run()


def test_what_a_killed_process_has_left_is_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Disk(tmp_path / "elsewhere", monkeypatch)
    for name in (f"{out_of_space._prefix(str(tmp_path))}x", "quorumlog-1-1-x"):
        (tmp_path / "elsewhere" / name).mkdir()
    out_of_space.remove_stale_scratch(str(tmp_path))
    assert os.listdir(tmp_path / "elsewhere") == ["quorumlog-1-1-x"]


def test_there_may_be_no_place_for_temporary_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """tests/process/test_read_only_root.py starts a member so."""
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(tempfile, "_candidate_tempdir_list", list)
    monkeypatch.setattr(out_of_space, "_SHARED_MEMORY_DIR", str(tmp_path / "missing"))
    out_of_space.remove_stale_scratch(str(tmp_path))
    with pytest.raises(OSError, match="in memory or on another disk"):
        out_of_space._scratch_parent(str(tmp_path))

"""Setting a member's files aside loses none of them, wherever a crash interrupts it."""

import asyncio
import errno
import itertools
import shutil
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from kvstore.client import Client
from quorumlog_cli.doctor.directory import diagnose as diagnose_directory
from quorumlog_cli.doctor.findings import Section
from quorumlog_server.files import set_aside
from quorumlog_server.member import rejoin
from quorumlog_server.member.data_directory import open_directory
from quorumlog_server.member.join import empty_member
from quorumlog_server.migrations import MARKER_NAME, ignores_variables
from raft import DataDirectory, inspect_directory
from raft.bootstrap import find_owner
from tests.support.members import config_for, running, served

SMALL = ("--disk-reserve-bytes=0", "--log-segment-bytes=1048576")


async def used(path: Path) -> Path:
    config = config_for(path, *SMALL)
    async with running(config), Client(config.listen_client_urls) as client:
        await served(client)
    return path


def contents(path: Path) -> dict[Path, bytes]:
    return {each.relative_to(path): each.read_bytes() for each in path.rglob("*") if each.is_file()}


@pytest.mark.slow
async def test_the_next_start_finishes_a_move_and_founds_nothing(tmp_path: Path) -> None:
    original = await used(tmp_path / "original")
    (original / MARKER_NAME).unlink()
    expected = {name: data for name, data in contents(original).items() if name != Path("LOCK")}
    ended = asyncio.Event()
    ended.set()
    for syncs in itertools.count():
        path = shutil.copytree(original, tmp_path / str(syncs))
        crashing = Mock(side_effect=[*[None] * syncs, InterruptedError])
        with patch.object(set_aside, "sync_path", crashing), suppress(InterruptedError):
            set_aside.move(str(path))
            break
        assert ignores_variables(str(path))
        assert {each.section for each in diagnose_directory(inspect_directory(str(path)))} <= {
            Section.REJOINING,
            Section.NO_SPACE,
        }
        config = config_for(path, *SMALL)
        assert await open_directory(config, ended) is None
        assert sorted(each.name for each in path.iterdir()) == ["LOCK", "set-aside-1"]
        assert contents(path / "set-aside-1") == expected
        assert not empty_member(config).may_found
    assert syncs > 8


@pytest.mark.slow
async def test_a_directory_with_the_log_of_another_has_no_owner(tmp_path: Path) -> None:
    one, other = await used(tmp_path / "one"), await used(tmp_path / "other")
    directory = DataDirectory.open(str(one))
    directory.remember_incarnation(2, 20)
    directory.close()
    owner = find_owner(str(one))
    assert (owner.identity, owner.incarnations, owner.is_damaged) == (directory.identity, {2: 20}, False)
    shutil.copytree(other / "log", one / "log", dirs_exist_ok=True)
    assert find_owner(str(one)) is None


@pytest.mark.parametrize(
    ("needed_bytes", "failure", "reason"),
    [(1 << 60, None, "MiB of free space"), (0, OSError(errno.EIO, "I/O error"), "cannot be written: I/O")],
)
def test_a_disk_that_cannot_take_a_member_is_an_obstacle(
    tmp_path: Path, needed_bytes, failure, reason
) -> None:
    assert rejoin._disk_problem(str(tmp_path), 0) is None
    with patch.object(set_aside, "sync_file", side_effect=failure):
        assert reason in rejoin._disk_problem(str(tmp_path), needed_bytes)
    assert not list(tmp_path.iterdir())

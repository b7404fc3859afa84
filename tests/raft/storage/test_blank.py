"""Only a directory whose member has promised nothing is blank, and discarding it survives a crash."""

import itertools
import shutil
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from raft import DataDirectory
from raft.storage import blank
from raft.storage.blank import discard_blank, is_blank
from tests.support.raft.cluster import Cluster

pytestmark = pytest.mark.slow


async def start_alone(path: Path) -> Path:
    cluster = Cluster(path)
    await cluster.start(1)
    await cluster.stop(1)
    return path / "n1"


async def test_a_directory_with_entries_is_not_blank_even_if_its_mark_lags(tmp_path: Path) -> None:
    unused = await start_alone(tmp_path / "unused")
    async with Cluster(tmp_path) as cluster:
        await cluster.nodes[1].propose(b"add a 1", timeout_s=60)
    with closing(DataDirectory.open(str(tmp_path / "n1"))) as directory:
        assert not is_blank(directory)
        shutil.copy(unused / "log" / "high-water", directory.log_path)
        assert not is_blank(directory)


@pytest.mark.parametrize("is_log_elsewhere", [False, True])
async def test_an_interrupted_discard_leaves_a_blank_directory(
    tmp_path: Path, is_log_elsewhere: bool
) -> None:
    path = await start_alone(tmp_path)
    if is_log_elsewhere:
        (path / "log").symlink_to((path / "log").rename(tmp_path / "other-disk"))
    for syncs in itertools.takewhile(lambda _: DataDirectory.is_used(str(path)), range(20)):
        crashing = Mock(side_effect=[*[None] * syncs, InterruptedError])
        with closing(DataDirectory.open(str(path))) as directory:
            assert is_blank(directory)
            with patch.object(blank, "sync_path", crashing), suppress(InterruptedError):
                discard_blank(directory)
    assert not DataDirectory.is_used(str(path))
    await start_alone(tmp_path)

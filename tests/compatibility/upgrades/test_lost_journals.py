"""A worker under load meets a cluster that `force-new-cluster` has made from a member that lagged."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compatibility.upgrades.shop import Shop
from tests.support.cluster.cluster import run, wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with Shop(tmp_path) as cluster:
        yield cluster


async def test_a_worker_outlives_a_cluster_that_loses_the_end_of_its_journals(shop: Shop) -> None:
    shop.releases = ["new"] * 3
    shop.start()
    await shop.wait_listening()
    shop.start_worker("new1", "new")
    await shop.progress("new1", "new")
    kept = {gid for (gid,) in shop.query("SELECT gid FROM started")}
    await shop.wait_healthy()  # so the first member has them
    await shop.stop(0)
    await shop.progress("new1", "new")
    shop.stop_starting()
    shop.kill(1, 2)
    program = str(Path(sys.executable).with_name("quorumlog"))
    done = await run(program, "force-new-cluster", "--data-dir", str(shop.members[0].data_dir), "--yes")
    assert done[0] == 0, done
    del shop.members[1:], shop.urls[1:]
    shop.start(0)
    await shop.wait_listening()
    done = await run(program, "tx", "resume", "--yes", "--coordinator", shop.urls[0])
    assert done[0] == 0, done

    async def has_noticed() -> bool:
        return "restored from a backup" in (shop.directory / "new1.log").read_text()

    await wait_until(has_noticed, "the worker notices the other cluster", poll_s=0.2)

    async def have_ended() -> bool:
        """Release the held workflows: all that need attention here are meant to be rolled back."""
        await shop.answer(is_strict=False)
        options = "--attention", "--reason", "checked", "--yes", "--coordinator", shop.urls[0]
        await run(program, "tx", "release", *options)
        return not await shop.unfinished()

    await wait_until(have_ended, "the released workflows have ended", poll_s=0.5)
    assert "its rollback is held" in (shop.directory / "new1.log").read_text()
    await shop.verify(kept)

"""A rolling upgrade from the last release without journals, with workers of both releases under load."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorumlog import Unavailable, Workflows
from tests.compatibility.upgrades.shop import Shop
from tests.support.cluster.cluster import run, wait_until
from tests.support.releases import BEFORE_JOURNALS

pytestmark = pytest.mark.slow


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with Shop(tmp_path, BEFORE_JOURNALS) as cluster:
        yield cluster


async def test_a_rolling_upgrade(shop: Shop) -> None:
    shop.start()
    await shop.wait_listening()
    with pytest.raises(Unavailable, match=r"no node .* supports .* Upgrade the nodes"):
        async with Workflows("shop", shop.urls):
            pass
    shop.start_worker("old1", "old")
    await shop.progress("old1", "old")
    await shop.restart(0, "new")
    shop.start_worker("new1", "new")
    for index, release in ((1, "new"), (0, "old"), (2, "new"), (0, "new")):
        await shop.progress("new1" if shop.releases[0] == "new" else "old1", "old")
        await shop.answer(spare=5)
        assert not await shop.journals()
        assert not shop.query("SELECT * FROM effect WHERE release = 'new'")
        await shop.restart(index, release)
    assert "are upgraded" in (shop.directory / "new1.log").read_text()
    await shop.progress("new1", "new")
    await shop.answer(spare=5)
    await shop.progress("old1", "old")  # some of these now wait for their event
    shop.kill_worker("old1")

    async def has_converted() -> bool:
        await shop.answer()
        return bool(shop.query("SELECT gid FROM effect GROUP BY gid HAVING count(DISTINCT release) = 2"))

    await wait_until(has_converted, "the new worker resumes a workflow of the old one", poll_s=0.5)
    shop.start_worker("old2", "old")
    await shop.progress("old2", "old")
    shop.start_worker("new2", "new")
    shop.kill_worker("new1")  # the old worker must leave these workflows alone
    await shop.progress("new2", "new")
    releases, journals = await shop.verify(), await shop.journals()
    for gid, each in releases.items():
        assert each == sorted(each, reverse=True), f"an old worker has resumed {gid} after a new one"
        assert "new" not in each or gid in journals


async def test_journals_wait_while_the_nodes_are_downgraded(shop: Shop) -> None:
    shop.start()
    await shop.wait_listening()
    for index in range(3):
        await shop.restart(index, "new")
    shop.start_worker("new1", "new")
    await shop.progress("new1", "new")
    for index in range(3):
        await shop.restart(index, "old")
    shop.kill_worker("new1")
    journals = set(await shop.journals())
    shop.start_worker("old1", "old")
    for _ in range(3):  # until the lease of the new worker has expired
        await shop.progress("old1", "old")
    assert not journals & {gid for (gid,) in shop.query("SELECT gid FROM effect WHERE release = 'old'")}
    for index in range(3):
        await shop.restart(index, "new")
    shop.start_worker("new2", "new")
    await shop.progress("new2", "new")
    await shop.verify()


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

"""A rolling upgrade from the last release without journals, with workers of both releases under load."""

from __future__ import annotations

import shutil
import sqlite3
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import aiohttp
import pytest

from kvstore.pb import rpc_pb2
from quorumlog import Unavailable, Workflows
from quorumlog_cli.history.rpc import Rpc
from tests.cluster.cluster import run, wait_until
from tests.cluster.coordinators import Coordinators
from tests.releases import BEFORE_JOURNALS, ROOT, python_arguments, unpack

pytestmark = [pytest.mark.ours, pytest.mark.slow]


class Shop(Coordinators):
    """Nodes that begin with the old release, their workers, and the database of these."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.releases = ["old"] * len(self.members)
        self.workers = {}
        self.database = directory / "shop.db"
        self._answered: set[str] = set()
        self._sources = {"old": directory / "old", "new": directory / "new"}
        for source in self._sources.values():
            source.mkdir()
            shutil.copy(ROOT / "tests" / "cluster" / "shop_worker.py", source)
        unpack(BEFORE_JOURNALS, self._sources["old"], "raft", "kvstore", "ngrpc", "coordinator", "quorumlog")
        for statement in ("PRAGMA journal_mode = WAL", "CREATE TABLE effect (gid, name, release)"):
            self.query(statement)
        self.query("CREATE TABLE started (gid)")

    def command(self, index: int, **changed: str) -> list[str]:
        program = python_arguments(self._sources[self.releases[index]], "quorumlog")
        return [sys.executable, *program, *super().command(index, **changed)[1:]]

    def close(self) -> None:
        for name in [*self.workers]:
            self.kill_worker(name)
        super().close()

    def query(self, statement: str) -> list[tuple]:
        with closing(sqlite3.connect(self.database, timeout=60)) as connection:
            return connection.execute(statement).fetchall()

    async def restart(self, index: int, release: str) -> None:
        await self.stop(index)
        self.releases[index] = release
        self.start(index)
        await self.wait_listening()

    async def wait_listening(self) -> None:
        async def listens() -> bool:
            with suppress(aiohttp.ClientError):
                return await self.unfinished() >= 0
            return False

        await self.wait_healthy()
        await wait_until(listens, "all coordinators listen", poll_s=0.2)

    def start_worker(self, name: str, release: str) -> None:
        program = python_arguments(self._sources[release], "shop_worker")
        arguments = [",".join(reversed(self.urls)), str(self.database), name, release]
        self.workers[name] = self.spawn(
            [sys.executable, *program, *arguments], self.directory / f"{name}.log"
        )

    def kill_worker(self, name: str) -> None:
        worker = self.workers.pop(name)
        worker.kill()
        worker.wait()

    async def progress(self, worker: str, release: str) -> None:
        """Return when a worker has started two more workflows of each kind, and a release has had effects."""
        starts = f"SELECT gid FROM started WHERE gid LIKE '{worker}-%'"  # noqa: S608
        effects = f"SELECT gid FROM effect WHERE release = '{release}'"  # noqa: S608
        before = {each: len(self.query(each)) for each in (starts, effects)}

        async def has_progressed() -> bool:
            assert self.workers[worker].poll() is None, (self.directory / f"{worker}.log").read_text()
            return all(len(self.query(each)) >= number + 12 for each, number in before.items())

        await wait_until(has_progressed, f"{worker} starts workflows, and {release} runs some", poll_s=0.2)

    async def answer(self, *, spare: int = 0, is_strict: bool = True) -> None:
        """Send their event or their cancel to those that wait, through any node. Every `spare`th waits on."""
        # A worker may be killed before it has noted a start.
        known = self.query("SELECT gid FROM started UNION SELECT gid FROM effect")
        async with aiohttp.ClientSession() as session:
            for number, (gid,) in enumerate(known):
                route = {"event": "send", "cancel": "cancel"}.get(gid.rpartition(".")[2])
                if route and gid not in self._answered and not (spare and number % spare == 0):
                    self._answered.add(gid)
                    url = f"{self.urls[len(self._answered) % len(self.urls)]}/v1/workflows/{route}"
                    body = {"gid": gid, "service": "shop", "process": "p", "event": "go", "data": f'"{gid}"'}
                    async with session.post(url, json=body) as response:
                        assert response.status == 200 or not is_strict, await response.text()

    async def journals(self) -> set[str]:
        """Return the ids of the workflows that have a journal."""
        request = rpc_pb2.RangeRequest(key=b"quorumlog/tx/g/", range_end=b"quorumlog/tx/g0", keys_only=True)
        async with Rpc(self.members[0].endpoint, timeout_s=60) as rpc:
            keys = [item.key.decode().split("/") for item in (await rpc.range(request)).kvs]
        return {key[3] for key in keys if key[4] == "journal"}

    async def verify(self, only: set[str] | None = None) -> dict[str, list[str]]:
        """Let all workflows end, and check their effects. Return the releases that had those of each."""
        Path(f"{self.database}.enough").touch()

        async def have_ended() -> bool:
            await self.answer(is_strict=only is None)
            return not await self.unfinished()

        await wait_until(have_ended, "all workflows have ended", poll_s=0.5)
        names, releases = defaultdict(list), defaultdict(list)
        for gid, name, release in self.query("SELECT * FROM effect ORDER BY rowid"):
            names[gid].append(name)
            releases[gid].append(release)
        for gid in only or {*names, *(gid for (gid,) in self.query("SELECT gid FROM started"))}:
            kind = gid.rpartition(".")[2]
            expected = (
                [["a", "b", "undo b", "undo a"]] if kind in ("refused", "cancel") else [["a", "b", "c"]]
            )
            assert names[gid] in expected + [[], ["a", "undo a"]] * (kind == "cancel"), gid
        assert only or any(gid.startswith("tick-") for gid in names)
        return releases


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with Shop(tmp_path) as cluster:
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
        assert "new" not in each or gid.replace(":", "%3A") in journals or gid in journals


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
    journals = await shop.journals()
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
    Path(f"{shop.database}.enough").touch()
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
    await shop.verify(kept)

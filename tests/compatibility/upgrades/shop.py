"""A cluster for tests of upgrades: each node and worker (`shop_worker.py`) is of this release or the last."""

import shutil
import sqlite3
import sys
from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import unquote

import aiohttp
from aiohttp import web
from aiohttp.test_utils import TestServer

from coordinator.storage import encoding, packing
from kvstore.pb import rpc_pb2
from quorumlog import Refused, aiohttp_participant, create_table
from quorumlog_cli.history.rpc import Rpc
from tests.support import ROOT
from tests.support.cluster.cluster import LocalCluster, wait_until
from tests.support.cluster.coordinators import Coordinators, CoordinatorsOnEtcd
from tests.support.coordinator.unpacked import unpacked
from tests.support.outbox_producer import connect_fast
from tests.support.ports import free_port
from tests.support.releases import PREVIOUS, python_arguments

KINDS = ("plain", "refused", "event", "cancel", "parent", "limited")
"""The kinds of workflows that the workers start by default."""
_ROUTES = {"event": "send", "caller": "send", "cancel": "cancel"}
"""What ends the wait of each kind that waits."""
_EFFECTS = {
    "refused": [["a", "b", "undo b", "undo a"]],
    "refused_saga": [["a", "b", "undo b", "undo a"]],
    "regretful": [["a", "b", "undo child", "undo b", "undo a"]],
    "cancel": [["a", "b", "undo b", "undo a"], ["a", "undo a"], []],
}
"""The right effects of each kind that is rolled back."""


class Shop(Coordinators):
    """Nodes that begin with the old release, their workers, and the database of these."""

    def __init__(self, directory: Path, kinds: Sequence[str] = KINDS) -> None:
        super().__init__(directory)
        self.store: LocalCluster = self
        self._kinds = kinds
        self._participant_port = free_port()
        self.releases = ["old"] * len(self.members)
        self.workers = {}
        self.database = directory / "shop.db"
        self._answered: set[str] = set()
        self._sources = {"old": directory / "old", "new": directory / "new"}
        for source in self._sources.values():
            source.mkdir()
            shutil.copy(ROOT / "tests" / "compatibility" / "upgrades" / "shop_worker.py", source)
        PREVIOUS.unpack(self._sources["old"])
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

    def connect(self) -> sqlite3.Connection:
        return connect_fast(self.database)

    def query(self, statement: str) -> list[tuple]:
        with closing(self.connect()) as connection:
            return connection.execute(statement).fetchall()

    def participant(self) -> TestServer:
        """Return the server for the steps of the workers' sagas."""

        def route(path: str, prefix: str) -> web.RouteDef:
            def add(cursor, step: list[str]) -> None:
                gid, name = step
                if name == "refuse":
                    raise Refused("sold out")
                cursor.execute("INSERT INTO effect VALUES (?, ?, 'participant')", (gid, prefix + name))

            return web.post(path, aiohttp_participant(self.connect)(add))

        create_table(self.connect)
        app = web.Application()
        app.add_routes([route("/do", ""), route("/undo", "undo ")])
        return TestServer(app, port=self._participant_port)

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
        urls = ",".join(reversed(self.urls)), f"http://127.0.0.1:{self._participant_port}"
        arguments = [*urls, str(self.database), name, release, *self._kinds]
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
            return all(len(self.query(each)) >= had + 2 * len(self._kinds) for each, had in before.items())

        await wait_until(has_progressed, f"{worker} starts workflows, and {release} runs some", poll_s=0.2)

    async def answer(self, *, spare: int = 0, is_strict: bool = True) -> None:
        """Send their event or their cancel to those that wait, through any node. Every `spare`th waits on."""
        # A worker may be killed before it has noted a start.
        known = self.query("SELECT gid FROM started UNION SELECT gid FROM effect")
        async with aiohttp.ClientSession() as session:
            for number, (gid,) in enumerate(known):
                route = _ROUTES.get(gid.rpartition(".")[2])
                if route and gid not in self._answered and not (spare and number % spare == 0):
                    self._answered.add(gid)
                    url = f"{self.urls[len(self._answered) % len(self.urls)]}/v1/workflows/{route}"
                    body = {"gid": gid, "service": "shop", "process": "p", "event": "go", "data": f'"{gid}"'}
                    async with session.post(url, json=body) as response:
                        assert response.status == 200 or not is_strict, await response.text()

    async def records(self, directory: str) -> dict[str, bytes]:
        """Return the coordinator's records in a directory, by the rest of their keys."""
        prefix = f"quorumlog/tx/{directory}".encode()
        request = rpc_pb2.RangeRequest(key=prefix + b"/", range_end=prefix + b"0")
        async with Rpc(self.store.endpoints[0], timeout_s=60) as rpc:
            items = (await rpc.range(request)).kvs
        values = unpacked({item.key.decode(): item.value for item in items})
        for key in [key for key in values if key.endswith("/packed")]:  # etcd has them beside the state
            records = packing.unpack(values.pop(key))
            values |= {key.removesuffix("packed") + name: value for name, value in records.items()}
        return {key[len(prefix) + 1 :]: value for key, value in sorted(values.items())}

    async def journals(self) -> dict[str, list[dict]]:
        """Return the entries of each workflow that has a journal."""
        journals = defaultdict(list)
        for key, value in (await self.records("g")).items():
            gid, kind, *_ = key.split("/")
            if kind == "journal":
                journals[unquote(gid)] += encoding.decode(value)
        return dict(journals)

    def stop_starting(self) -> None:
        Path(f"{self.database}.enough").touch()

    async def verify(self, only: set[str] | None = None) -> None:
        """Let all workflows and sagas end, and check their effects."""
        self.stop_starting()

        async def have_ended() -> bool:
            await self.answer(is_strict=only is None)
            return not await self.unfinished()

        await wait_until(have_ended, "all workflows have ended", poll_s=0.5)
        names = defaultdict(list)
        for gid, name in self.query("SELECT gid, name FROM effect ORDER BY rowid"):
            names[gid].append(name)
        for gid in only or {*names, *(gid for (gid,) in self.query("SELECT gid FROM started"))}:
            kind = gid.rpartition(".")[2]
            assert names[gid] in _EFFECTS.get(kind, [["a", "b", "c"]]), (gid, names[gid])
        assert only or any(gid.startswith("tick-") for gid in names)


class ShopOnEtcd(Shop, CoordinatorsOnEtcd):
    """The same with processes of `quorumlog coordinator`. Their etcd starts at once."""

    def __init__(self, directory: Path, kinds: Sequence[str] = KINDS) -> None:
        super().__init__(directory, kinds)
        self.store = self.etcd
        self.etcd.start()

"""A shop whose database outlives a restore of the cluster."""

import asyncio
import sqlite3
from types import SimpleNamespace

import pytest

from coordinator.testing.cluster import UNIX_MS
from quorumlog import NeedsAttention, Refused, Run, answer_call, barrier, create_table
from quorumlog.http import Reply
from tests.library.workflows.operators import act
from tests.library.workflows.world import Process, World, outcome, run_for


class Shop:
    """A database that is not restored with the cluster, and a participant in front of it."""

    def __init__(self, path, how: str) -> None:
        self._path, self.how = path, how
        self.ledger: list[str] = []
        self.is_down = False
        self.clock_ahead_s = 0
        create_table(self.connect)

    @property
    def unix_s(self) -> float:
        return UNIX_MS / 1000 + asyncio.get_running_loop().time() + self.clock_ahead_s

    def connect(self) -> sqlite3.Connection:
        if self.is_down:
            raise ConnectionError
        connection = sqlite3.connect(self._path)
        connection.execute("PRAGMA synchronous = OFF")
        return connection

    def do(self, _, what: str) -> None:
        self.ledger.append(what)

    def undo(self, _, what: str) -> None:
        self.ledger.append(f"undo {what}")

    async def answer(self, url: str, params, payload: str, timeout_s: float) -> Reply:
        work = getattr(self, url.rpartition("/")[2])
        if self.how == "post without a barrier":
            work(None, payload.strip('"'))
            return Reply(200, "")
        return Reply(*answer_call(self.connect, work, params, payload.encode())[:2], has_barrier=True)

    def book(self, run: Run, what: str):
        if self.how == "transaction":
            return run.transaction(self.connect, self.do, what, undo=self.undo)
        return run.post("http://shop/do", what, undo="http://shop/undo")

    async def checkout(self, run: Run) -> None:
        await self.book(run, "charge")
        try:
            await run.receive("approval", timeout_s=10)
        except TimeoutError:
            raise Refused("not approved") from None
        await run.point_of_no_return()
        await self.book(run, "ship")


@pytest.fixture(name="shop")
def shop_fixture(request, tmp_path, monkeypatch) -> Shop:
    shop = Shop(tmp_path / "shop.db", getattr(request, "param", "transaction"))
    monkeypatch.setattr(barrier, "time", SimpleNamespace(time=lambda: shop.unix_s))
    monkeypatch.setattr(Process, "_call_service", staticmethod(shop.answer))
    return shop


with_barriers = pytest.mark.parametrize("shop", ["transaction", "post"], indirect=True)


async def approve(world: World) -> None:
    await act(world, "send?message=approval")


async def cancel(world: World) -> None:
    await world.cancel("1")


async def restore_after(event, world: World, function) -> None:
    """Take a backup while the workflow waits, let it end after an event, and restore the backup."""
    await run_for(1, world, function)
    backup = world.backup()
    if event:
        await event(world)
        await outcome(world, function)
    await asyncio.sleep(2)
    await world.restore(backup)


async def assert_held(world: World, function, reason: str) -> None:
    with pytest.raises(NeedsAttention, match=reason):
        await outcome(world, function)
    assert reason in await world.attention("1")

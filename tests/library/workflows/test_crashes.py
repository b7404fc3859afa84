"""A process that runs a workflow may end at any moment. Another one resumes it, and duplicates no effect."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from pathlib import Path

import pytest

from quorumlog import Refused, RolledBack, Run, SyncRun, SyncWorkflows, Workflows
from tests.coordinator.world import virtually
from tests.library.workflows.world import Process, World

EVENTS_MAX = 60
PAY = "http://wallet.example/pay"


class Shop:
    """Takes a parcel and charges for it, or neither. Tells somebody in an ordinary step."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.told = 0

    def connect(self) -> sqlite3.Connection:
        connection = sqlite3.connect(self.path)
        connection.execute("PRAGMA synchronous = OFF")
        connection.execute("CREATE TABLE IF NOT EXISTS effect (what)")
        return connection

    def effects(self) -> list[str]:
        return [what for (what,) in self.connect().execute("SELECT what FROM effect ORDER BY rowid")]

    def effect(self, cursor: sqlite3.Cursor, what: str) -> str:
        if what == "no money":
            raise Refused(what)
        cursor.execute("INSERT INTO effect VALUES (?)", [what])
        return f"{what}!"

    def undo(self, cursor: sqlite3.Cursor, what: str, *, result: str | None) -> None:
        assert result in (None, f"{what}!")
        cursor.execute("INSERT INTO effect VALUES (?)", [f"undo {what}"])

    async def tell(self) -> None:
        self.told += 1

    def workflows(self) -> tuple[Workflows, Callable]:
        """Return what one start of the program has."""
        flows = Workflows("shop")

        @flows.workflow
        async def order(run: Run, second: str) -> list[str]:
            first = await run.transaction(self.connect, self.effect, "take", undo=self.undo)
            await run.sleep(3)
            await run.post(PAY, {"euros": 3}, undo=f"{PAY}_back")
            other = await run.transaction(self.connect, self.effect, second, undo=self.undo)
            await run.step(self.tell)
            return [first, other, str(await run.uuid())[:0]]

        return flows, order


class PlainShop(Shop):
    """The same without asyncio."""

    def workflows(self) -> tuple[Workflows, Callable]:
        plain = SyncWorkflows("shop")

        @plain.workflow
        def order(run: SyncRun, second: str) -> list[str]:
            first = run.transaction(self.connect, self.effect, "take", undo=self.undo)
            run.sleep(3)
            run.post(PAY, {"euros": 3}, undo=f"{PAY}_back")
            other = run.transaction(self.connect, self.effect, second, undo=self.undo)
            run.step(self.tell)
            return [first, other, str(run.uuid())[:0]]

        flows = plain._flows.anew(1)
        return flows, order._workflow.of(flows)


async def run_and_continue(world: World, shop: Shop, second: str) -> object:
    """Run an order in one process after the other, until one of them has its result."""
    while True:
        flows, order = shop.workflows()
        async with Process(world, flows) as process:
            result = await process.or_dies(order.run("order-1", second))
            if not process.is_dead:
                return result


@pytest.mark.parametrize("kind", [Shop, PlainShop])
@pytest.mark.parametrize(
    ("second", "result", "effects"),
    [
        ("send", ["take!", "send!", ""], ["take", "send"]),
        ("no money", "no money", ["take", "undo take"]),
    ],
)
def test_each_effect_is_there_once_wherever_the_process_ends(
    tmp_path: Path, second: str, result: object, effects: list[str], kind: type[Shop]
) -> None:
    ends_at = 0
    while True:
        world, shop = World(), kind(tmp_path / f"{ends_at}.db")
        world.kill_at = ends_at

        @virtually
        async def test(world: World = world, shop: Shop = shop) -> None:
            try:
                found = await run_and_continue(world, shop, second)
            except RolledBack as error:
                found = error.reason
            assert (found, shop.effects()) == (result, effects), world.events

        test()
        calls = [(branch, op) for url, branch, op, _ in world.posts]
        assert set(calls) == {("03", "action")} | ({("03", "compensate")} if second == "no money" else set())
        assert shop.told == 0 if second == "no money" else 1 <= shop.told <= 2
        if world.kill_at is not None:  # it had no further event
            break
        ends_at += 1
    assert ends_at > 20

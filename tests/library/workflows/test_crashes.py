"""A process that runs a workflow may end at any moment. Another one resumes it, and duplicates no effect."""

import sqlite3
from collections.abc import Callable
from pathlib import Path

import pytest

from quorumlog import Refused, Run, SyncRun, SyncWorkflows, Workflows
from tests.library.workflows.world import PATIENCE_S, World, outcome_of, virtually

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
        flows = Workflows("shop", patience_s=PATIENCE_S)

        @flows.workflow
        async def order(run: Run, second: str) -> list[str]:
            first = await run.transaction(self.connect, self.effect, "take", undo=self.undo)
            await run.sleep(0.3)
            await run.post(PAY, {"euros": 3}, undo=f"{PAY}_back")
            other = await run.transaction(self.connect, self.effect, second, undo=self.undo)
            await run.step(self.tell)
            return [first, other, str(await run.uuid())[:0]]

        return flows, order


class PlainShop(Shop):
    """The same without asyncio."""

    def workflows(self) -> tuple[Workflows, Callable]:
        plain = SyncWorkflows("shop", patience_s=PATIENCE_S)

        @plain.workflow
        def order(run: SyncRun, second: str) -> list[str]:
            first = run.transaction(self.connect, self.effect, "take", undo=self.undo)
            run.sleep(0.3)
            run.post(PAY, {"euros": 3}, undo=f"{PAY}_back")
            other = run.transaction(self.connect, self.effect, second, undo=self.undo)
            run.step(self.tell)
            return [first, other, str(run.uuid())[:0]]

        flows = plain._flows.clone(1)
        return flows, order._workflow.of(flows)


@pytest.mark.parametrize("kind", [Shop, pytest.param(PlainShop, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("second", "result", "effects"),
    [
        pytest.param("send", ["take!", "send!", ""], ["take", "send"], marks=pytest.mark.slow),
        ("no money", "rolled back: no money", ["take", "undo take"]),
    ],
)
def test_each_effect_is_there_once_wherever_the_process_ends(
    tmp_path: Path, second: str, result: object, effects: list[str], kind: type[Shop]
) -> None:
    ends_at = 0
    while True:
        world, shop = World(), kind(tmp_path / f"{ends_at}.db")
        world.fault_at = ends_at

        @virtually
        async def test(world: World = world, shop: Shop = shop) -> None:
            found = await outcome_of(world, shop.workflows, second)
            assert (found, shop.effects()) == (result, effects), world.events

        test()
        calls = [(params["branch_id"], params["op"]) for _, params, _ in world.posts]
        assert set(calls) == {("03", "action")} | ({("03", "compensate")} if second == "no money" else set())
        assert shop.told == 0 if second == "no money" else 1 <= shop.told <= 2
        if world.fault_at is not None:  # it had no further event
            break
        ends_at += 1
    assert ends_at > 20

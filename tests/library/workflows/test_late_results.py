"""A compensation gets the result of a step that has ended after its workflow stopped waiting for it."""

import sqlite3
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from quorumlog import Run
from tests.library.workflows.world import World, outcome, running, until, virtually


@dataclass
class Booking:
    row: int


@virtually
async def test_the_barrier_knows_the_result_that_a_crash_has_lost(world: World, tmp_path: Path) -> None:
    results = []

    def connect() -> sqlite3.Connection:
        return sqlite3.connect(tmp_path / "db")

    def book(cursor: sqlite3.Cursor) -> Booking:
        world.fault_at = "call is done"
        return Booking(cursor.execute("INSERT INTO booking VALUES ('7A')").lastrowid)

    def unbook(cursor: sqlite3.Cursor, *, result: Booking | None) -> None:
        results.append(result)

    async def trip(run: Run) -> None:
        await run.transaction(connect, book, undo=unbook)

    with closing(connect()) as database:
        database.execute("CREATE TABLE booking (seat)")
    async with running(world, trip) as flow:
        await flow.start("1")
        await until(lambda: flow.process.is_dead)
    await world.cancel("1")
    assert await outcome(world, trip) == "rolled back: cancelled"
    assert results == [Booking(1)]

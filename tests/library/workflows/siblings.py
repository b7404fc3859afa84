"""Values that a digest does not tell apart, and ways to run one step for each of them concurrently."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from functools import partial
from itertools import count, permutations
from pathlib import Path
from types import SimpleNamespace

from quorumlog import Run

TICKS = count(1_800_000_000)


@dataclass(eq=False)
class Node:
    number: int
    neighbours: set[Node] = field(init=False)

    def __post_init__(self) -> None:
        self.neighbours = {self}


class ObjectId:
    __slots__ = ("__id",)

    def __init__(self, number: int) -> None:
        self.__id = number

    def __eq__(self, other) -> bool:
        return self.__id == other.__id

    def __hash__(self) -> int:
        return self.__id


VALUES = {
    "string": lambda n: f"{n}.pdf",
    "date": lambda n: date(2026, 1, 1 + n),
    "time": lambda n: datetime(2026, 1, 1, n, tzinfo=UTC),
    "path": lambda n: Path(f"{n}.pdf"),
    "bytes": lambda n: bytes([n]),
    "object": lambda n: SimpleNamespace(id=n),
    "signed URL": lambda n: f"https://files/get?id={n}&signature={next(TICKS)}",
    "beside a time": lambda n: {"id": n, "at": next(TICKS)},
    "order": lambda n: [*permutations("abc")][n],
    "grid": lambda n: divmod(n, 2),
    "slots": ObjectId,
    "cycle": Node,
    "large": lambda n: [*range(500), n],
}


async def in_tasks(run: Run, one, order):
    return await asyncio.gather(*(one(n, run) for n in order))


async def in_branches(run: Run, one, order):
    return await run.gather(*(partial(one, n) for n in order))


async def in_bare_tasks(run: Run, one, order):
    tasks = [asyncio.create_task(one(n, run)) for n in order]
    return [await task for task in tasks]


async def as_second_steps(run: Run, one, order):
    async def later(secret: int, run: Run):
        await run.now()
        return await one(secret, run)

    return await in_tasks(run, later, order)


async def two_at_a_time(run: Run, one, order, limit=2):
    slots = asyncio.Semaphore(limit)

    async def limited(secret: int, run: Run):
        async with slots:
            return await one(secret, run)

    return await in_tasks(run, limited, order)


async def in_named_tasks(run: Run, one, order):
    async def named(name: str):
        return await one(int(name), run)

    return await asyncio.gather(*(named(str(n)) for n in order))


async def in_named_branches(run: Run, one, order):
    return await run.gather(*(lambda run, name=str(n): one(int(name), run) for n in order))

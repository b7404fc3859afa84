"""A URL that a sibling had moves a result only if its whole task has moved. Otherwise it is from a pool."""

from __future__ import annotations

import asyncio
from contextlib import closing
from datetime import date
from functools import partial
from itertools import permutations
from types import SimpleNamespace

import pytest

from quorumlog import NeedsAttention, Run
from tests.library.workflows.world import World, outcome, run_for, virtually

FILES = "XYZ"


async def connect(url: str, *proxies: str) -> str:
    return await asyncio.sleep(1, url[8])


async def decorated(function, *args):
    return await function(*args)


async def limited(slots: asyncio.Semaphore, coroutine):
    with closing(coroutine):
        async with slots:
            return await coroutine


class Uploads:
    """Tasks in a fixed order. Each connects to the next host of a pool, and uploads its file there."""

    def __init__(self, run: Run, hosts, ledger: list[str]) -> None:
        self.run, self.ledger, self.files = run, ledger, iter(FILES)
        self.pool = (f"https://{host}.{FILES}/" for host in hosts)

    async def one(self, region: str, file: str, *urls: str) -> str:
        return await self.upload(file, await self.run.step(connect, *urls or [next(self.pool)]))

    async def upload(self, file: str, host: str) -> str:
        await self.run.step(self.ledger.append, file + host, undo=self.ledger.remove)
        return file + host

    async def by_key(self, key: str) -> str:
        return await self.one("eu", key)

    async def by_job(self, job) -> str:
        return await self.one("eu", job.file, job.url)

    async def next_file(self, *urls: str) -> str:
        return await self.one("eu", next(self.files), *urls)

    async def with_timeout(self) -> str:
        file = next(self.files)
        return await self.upload(file, await asyncio.wait_for(self.run.step(connect, next(self.pool)), 60))

    async def by_route(self, route: tuple[str, ...]) -> str:
        return await self.by_key(route[0])

    async def last_file(self, *urls: str) -> str:
        return await self.next_file(*urls)


POOLED = {
    "second argument": lambda up, file: up.one("eu", file),
    "URL as an argument": lambda up, file: up.one("eu", file, next(up.pool)),
    "step in wait_for": lambda up, _: up.with_timeout(),
    "same words": lambda up, file: up.by_route((file, *FILES.replace(file, ""))),
    "key": Uploads.by_key,
    "object": lambda up, file: up.by_job(SimpleNamespace(file=file, url=next(up.pool))),
    "no arguments": lambda up, _: up.next_file(),
    "two functions": lambda up, file: (up.last_file if file == "Z" else up.next_file)(next(up.pool)),
    "decorated": lambda up, file: decorated(Uploads.one, up, "eu", file),
    "wait_for": lambda up, file: asyncio.wait_for(up.one("eu", file), 60),
}


def uploading(start, hosts, ledger: list[str], limit: int = 0):
    async def upload(run: Run) -> list[str]:
        tasks = map(partial(start, Uploads(run, hosts, ledger)), FILES)
        if limit:
            tasks = map(partial(limited, asyncio.Semaphore(limit)), tasks)
        found = await asyncio.gather(*tasks)
        await run.event("go")
        return found

    return upload


@pytest.mark.slow
@pytest.mark.parametrize("form", POOLED)
@pytest.mark.parametrize("hosts", ["bca", "bac", "cde"])
@virtually
async def test_tasks_with_a_pooled_url_keep_their_results(world: World, caplog, form, hosts) -> None:
    await run_for(5, world, uploading(POOLED[form], "abc", ledger := []))
    await world.send("1", "go")
    assert await outcome(world, uploading(POOLED[form], hosts, ledger)) == ["Xa", "Yb", "Zc"]
    assert sorted(ledger) == ["Xa", "Yb", "Zc"]
    assert caplog.text.count("may be swapped") == 1


@pytest.mark.parametrize("form", POOLED)
@virtually
async def test_tasks_with_a_pooled_url_are_rolled_back(world: World, form: str) -> None:
    await run_for(5, world, uploading(POOLED[form], "abc", ledger := []))
    assert len(ledger) == 3
    await world.cancel("1")
    assert "rolled back" in await outcome(world, uploading(POOLED[form], "bca", ledger))
    assert ledger == []


@pytest.mark.parametrize("hosts", [*map("".join, permutations("abc"))])
@virtually
async def test_a_task_behind_a_semaphore_may_get_the_url_of_an_earlier_one(world: World, hosts) -> None:
    async def start(up: Uploads, key: str) -> str:
        return await asyncio.sleep(10, await up.by_key(key))

    await run_for(5, world, uploading(start, "abc", ledger := [], limit=2))
    await world.send("1", "go")
    assert await outcome(world, uploading(start, hosts, ledger, limit=2)) == ["Xa", "Yb", "Z" + hosts[2]]


@virtually
async def test_a_task_behind_a_semaphore_halts_if_another_got_the_result_for_its_date(world: World) -> None:
    def version(*days: int):
        async def report(run: Run) -> None:
            async def one(key: str) -> None:
                await run.step(lambda day, url: asyncio.sleep(10), date(2026, 3, len(key)), next(pool))

            pool, slots = (f"https://{day}/" for day in days), asyncio.Semaphore(2)
            await asyncio.gather(*(limited(slots, one("x" * day)) for day in days))

        return report

    await run_for(15, world, version(1, 2, 3, 4, 5))
    with pytest.raises(NeedsAttention, match="have changed places"):
        await outcome(world, version(5, 2, 3, 4, 1))


@virtually
async def test_two_pools_that_contradict_each_other_halt_nothing(world: World) -> None:
    def start(up: Uploads, file: str):
        return up.one("eu", file, next(up.pool), next(up.pool))

    await run_for(5, world, uploading(start, "apbqcr", []))
    await world.send("1", "go")
    assert await outcome(world, uploading(start, "brcpaq", [])) == ["Xa", "Yb", "Zc"]


@virtually
async def test_a_task_that_has_only_a_url_does_not_get_the_later_results_of_another(world: World) -> None:
    def start(up: Uploads, _):
        return up.next_file(next(up.pool))

    await run_for(5, world, uploading(start, "abc", []))
    await world.send("1", "go")
    with pytest.raises(NeedsAttention, match="have changed places"):
        await outcome(world, uploading(start, "bca", []))


async def visit(run: Run, key: str) -> str:
    return await run.step(connect, f"https://{key}/")


async def visit_site(run: Run, site) -> str:
    vars(site)[404] = "a name that is not a string"
    return await run.step(connect, site.url)


MOVED = {
    "several segments": lambda run, host: visit(run, f"{host}/reports/1?page=2"),
    "attribute": lambda run, host: visit_site(run, SimpleNamespace(url=f"https://{host}/")),
    "direct": lambda run, host: run.step(connect, f"https://{host}/"),
    "part of a string": visit,
    "decorated": partial(decorated, visit),
    "closure": lambda run, host: decorated(lambda: visit(run, host)),
}


@pytest.mark.parametrize("form", MOVED)
@pytest.mark.parametrize("wrapper", ["none", "wait_for", "semaphore"])
@virtually
async def test_results_follow_urls_that_identify_their_tasks(world: World, form: str, wrapper: str) -> None:
    def visiting(hosts: str):
        wrap = {
            "none": lambda coroutine: coroutine,
            "wait_for": partial(asyncio.wait_for, timeout=60),
            "semaphore": partial(limited, asyncio.Semaphore(3)),
        }[wrapper]

        async def check(run: Run) -> list[str]:
            found = await asyncio.gather(*(wrap(MOVED[form](run, host)) for host in hosts))
            await run.event("go")
            return found

        return check

    await run_for(5, world, visiting("abc"))
    await world.send("1", "go")
    assert await outcome(world, visiting("bca")) == [*"bca"]


def visitor(key: str):
    async def branch(run: Run) -> str:
        return await visit(run, key)

    return branch


def mirror_visitor(key: str):
    async def branch(run: Run) -> str:
        return await visit_mirror(run, key)

    return branch


async def visit_mirror(run: Run, key: str) -> str:
    return await visit(run, key)


@pytest.mark.parametrize(
    ("makers", "expected"),
    [
        pytest.param([visitor] * 2, "ba", id="closure"),
        pytest.param([visitor, mirror_visitor], "ab", id="two closures"),
        pytest.param([lambda key: lambda run: visit(run, key)] * 2, "ba", id="lambda"),
        pytest.param([partial(partial, visit)] * 2, "ba", id="partial"),
        pytest.param([partial(partial, visit), partial(partial, visit_mirror)], "ab", id="two functions"),
    ],
)
@virtually
async def test_results_follow_urls_only_between_branches_of_one_function(world, makers, expected) -> None:
    def visiting(hosts: str):
        async def check(run: Run) -> str:
            found = await run.gather(*(make(key=host) for make, host in zip(makers, hosts, strict=True)))
            await run.event("go")
            return "".join(found)

        return check

    await run_for(5, world, visiting("ab"))
    await world.send("1", "go")
    assert await outcome(world, visiting("ba")) == expected

"""Concurrent steps whose digests are equal get their own results in a replay, or the workflow halts."""

from __future__ import annotations

import asyncio
from datetime import date, timedelta
from functools import partial
from itertools import count, permutations, product
from pathlib import Path
from types import SimpleNamespace

import pytest
from pydantic import AnyUrl, SecretStr

from quorumlog import NeedsAttention, Run
from quorumlog._protocol.entries import Entry
from quorumlog.workflows.siblings.records import Siblings
from tests.library.workflows.siblings import (
    TICKS,
    VALUES,
    as_second_steps,
    in_bare_tasks,
    in_branches,
    in_named_branches,
    in_named_tasks,
    in_tasks,
    two_at_a_time,
)
from tests.library.workflows.world import World, outcome, run_for, virtually


class Client:
    def __init__(self, name: object) -> None:
        self.name = name


def fetching(combine, order, make=VALUES["string"], got=None):
    """Return a workflow whose step for the number n takes n seconds, and returns n."""
    numbers, token, got = {}, f"token-{next(TICKS)}", [] if got is None else got

    async def fetch(key, token) -> int:
        return await asyncio.sleep(numbers[id(key)], numbers[id(key)])

    async def task(secret, run: Run) -> None:  # under this name, no hash of it identifies the task
        got.append([numbers[id(secret)], await run.step(fetch, secret, token)])

    def one(secret: int, run: Run):
        numbers[id(value := make(secret))] = secret
        return task(value, run)

    async def archive(run: Run, *keys) -> list:
        await combine(run, one, order)
        await run.event("go")
        return sorted(got)

    return archive


@pytest.mark.parametrize(
    ("combine", "kind"),
    [(in_tasks, kind) for kind in VALUES]
    + [(combine, "string") for combine in (in_branches, in_bare_tasks, as_second_steps)],
)
@virtually
async def test_siblings_get_their_own_results_in_another_order(world: World, combine, kind: str) -> None:
    await run_for(4, world, fetching(combine, (0, 1, 2, 3), VALUES[kind]))
    await world.send("1", "go")
    assert await outcome(world, fetching(combine, (2, 0, 3, 1), VALUES[kind])) == [[n, n] for n in range(4)]


@pytest.mark.slow
@pytest.mark.parametrize("combine", [in_tasks, in_branches, as_second_steps, two_at_a_time])
@pytest.mark.parametrize("seconds", [0.5, 4.5, 8.5])
@pytest.mark.parametrize("order", [(4, 8, 12), (8, 4, 12), (12, 4, 8)], ids=str)
@virtually
async def test_no_sibling_gets_a_wrong_result_if_some_are_unfinished(world, combine, seconds, order) -> None:
    keys, got = [*map(VALUES["string"], sorted(order))], []
    await run_for(seconds, world, fetching(combine, sorted(order)), keys)
    await world.send("1", "go")
    await run_for(30, world, fetching(combine, order, got=got), keys)
    assert all(asked == result for asked, result in got)
    may_halt = combine is not in_tasks and [*order] != sorted(order)
    assert await world.status("1") == "succeed" or (may_halt and await world.attention("1"))


@virtually
async def test_a_task_whose_result_has_gone_to_another_halts_the_workflow(world: World) -> None:
    await run_for(1, world, fetching(two_at_a_time, (2, 3, 4)))
    await world.send("1", "go")
    with pytest.raises(NeedsAttention, match="have changed places"):
        await outcome(world, fetching(two_at_a_time, (4, 3, 2)))


@pytest.mark.parametrize("source", ["date", "argument", "result"])
@pytest.mark.parametrize("order", [(2, 4), (4, 2)], ids=str)
@virtually
async def test_another_order_halts_if_only_one_sibling_had_begun(world: World, source: str, order) -> None:
    keys, make = ["2.pdf", "4.pdf"], VALUES["date" if source == "date" else "string"]

    async def one_at_a_time(run: Run, one, order):
        if source == "result":
            await run.step(keys.copy)
        await two_at_a_time(run, one, order, limit=1)

    arguments = keys if source == "argument" else []
    await run_for(1, world, fetching(one_at_a_time, (2, 4), make), arguments)
    await world.send("1", "go")
    replay = outcome(world, fetching(one_at_a_time, order, make), arguments)
    if order == (2, 4):
        assert await replay == [[2, 2], [4, 4]]
    else:
        with pytest.raises(NeedsAttention, match="have changed places"):
            await replay


def with_pool(order, tokens: str, kind: str):
    pool = iter(tokens)
    return fetching(in_tasks, order, lambda n: (VALUES[kind](n), next(pool)))


@pytest.mark.parametrize("kind", ["date", "time", "string"])
@pytest.mark.parametrize(("order", "tokens"), [((1, 0), "ab"), ((0, 1), "ba")])
@virtually
async def test_a_recorded_value_outranks_a_token(world: World, kind, order, tokens) -> None:
    keys = ["2026-01-01", "2026-01-02", "2026-01-01T00:00:00Z", "2026-01-01T01:00:00Z", "0.pdf", "1.pdf"]
    await run_for(2, world, with_pool((0, 1), "ab", kind), keys)
    await world.send("1", "go")
    assert await outcome(world, with_pool(order, tokens, kind), keys) == [[0, 0], [1, 1]]


@virtually
async def test_values_that_identify_two_other_siblings_halt_the_workflow(world: World) -> None:
    await run_for(3, world, with_pool((0, 1, 2), "abc", "string"))
    await world.send("1", "go")
    with pytest.raises(NeedsAttention, match="have changed places"):
        await outcome(world, with_pool((1, 0, 2), "cab", "string"))


SECRET = SecretStr("shared")
ORDERS = {"abc": (2, 3, 4), "cab": (4, 2, 3)}
MONDAY, TUESDAY = date(2026, 3, 2), date(2026, 3, 3)
SUPPLIED = {
    "pool": ("abcd", "dabc"),
    "small pool": ("abab", "baba"),
    "rotated token": ("aaab", "bbbb"),
    "midnight": ([MONDAY, MONDAY, TUESDAY, TUESDAY], [TUESDAY] * 4),
}
"""What the process gives each of four steps: in the first run, and in the replay."""


@pytest.mark.slow
@pytest.mark.parametrize("combine", [in_tasks, in_branches, two_at_a_time])
@pytest.mark.parametrize("kind", ["string", "grid"])
@pytest.mark.parametrize("supplied", SUPPLIED)
@pytest.mark.parametrize("seconds", [0.5, 5])
@virtually
async def test_a_fixed_order_is_kept_whatever_else_differs(world, combine, kind, supplied, seconds) -> None:
    first, replay = (
        fetching(combine, range(4), lambda n, values=values: (VALUES[kind](n), values[n]))
        for values in SUPPLIED[supplied]
    )
    await run_for(seconds, world, first)
    await world.send("1", "go")
    assert await outcome(world, replay) == [[n, n] for n in range(4)]


@virtually
async def test_a_recorded_value_that_several_siblings_had_does_not_outrank_a_key(world: World) -> None:
    first, replay = (with_pool(range(4), days, "string") for days in SUPPLIED["midnight"])
    await run_for(5, world, first, [str(TUESDAY)])
    await world.send("1", "go")
    assert await outcome(world, replay, [str(TUESDAY)]) == [[n, n] for n in range(4)]


@pytest.mark.parametrize(
    ("version", "warnings"),
    [
        pytest.param(lambda tokens: with_pool((2, 3, 4), tokens, "string"), 1, id="conflict"),
        pytest.param(lambda _: fetching(partial(two_at_a_time, limit=1), (2, 3, 4)), 1, id="one had begun"),
        pytest.param(lambda _: fetching(in_tasks, (2, 3, 4), lambda n: SecretStr(f"{n}")), 1, id="secrets"),
        pytest.param(lambda _: fetching(in_tasks, (2, 3, 4), lambda n: (SECRET,)), 0, id="equal"),
        pytest.param(lambda _: fetching(in_tasks, (2, 3, 4), lambda n: iter([n])), 1, id="opaque"),
        pytest.param(lambda tokens: fetching(in_tasks, ORDERS[tokens]), 1, id="moved"),
        pytest.param(lambda _: fetching(in_tasks, (2, 3, 4)), 0, id="identified"),
    ],
)
@virtually
async def test_a_replay_warns_once_if_a_match_is_in_doubt(world: World, caplog, version, warnings) -> None:
    await run_for(1, world, version("abc"))
    assert "may be swapped" not in caplog.text
    await world.send("1", "go")
    assert await outcome(world, version("cab")) == [[2, 2], [3, 3], [4, 4]]
    assert caplog.text.count("may be swapped") == warnings


@virtually
async def test_a_replay_warns_if_only_a_rotated_token_told_siblings_apart(world: World, caplog) -> None:
    await run_for(2, world, fetching(in_tasks, (0, 1), lambda n: ["ab"[n]]))
    await run_for(30, world, fetching(in_tasks, (0, 1), lambda n: ["b"]))
    assert "may be swapped" in caplog.text


@virtually
async def test_a_task_without_siblings_may_get_another_recorded_token(world: World) -> None:
    await run_for(1, world, fetching(in_tasks, [0], lambda _: "a"), ["a", "b"])
    await world.send("1", "go")
    assert await outcome(world, fetching(in_tasks, [0], lambda _: "b"), ["a", "b"]) == [[0, 0]]


@virtually
async def test_siblings_that_differ_only_in_the_time_keep_their_positions(world: World) -> None:
    version = partial(fetching, in_tasks, (0, 1), lambda _: next(TICKS))
    await run_for(2, world, version())
    await world.send("1", "go")
    assert await outcome(world, version()) == [[0, 0], [1, 1]]


@virtually
async def test_tasks_that_follow_each_other_may_get_a_rotated_token(world: World) -> None:
    numbers = count()

    def version(*tokens: str):
        async def poll(run: Run) -> list[int]:
            found = [await asyncio.create_task(run.step(lambda token: next(numbers), t)) for t in tokens]
            await run.event("go")
            return found

        return poll

    await run_for(1, world, version("old", "new"))
    await world.send("1", "go")
    assert await outcome(world, version("new", "new")) == [0, 1]


def test_nothing_is_stored_of_a_credential_that_siblings_share() -> None:
    worlds = World(), World()
    for world in worlds:
        virtually(run_for)(2, world, fetching(in_tasks, (0, 1)))
    first, second = (
        [(e["arguments"], e.get("sibling")) for e in each.journal("1", "done")] for each in worlds
    )
    assert first == second
    assert "pdf" not in first[1][1]


CREDENTIALS = {
    "parameter": lambda run, secret: run.step(lambda api_key: 1, secret),
    "header": lambda run, secret: run.step(len, {"Authorization": secret}),
    "partial": lambda run, secret: run.step(partial(lambda password: 1, secret)),
    "keyword": lambda run, secret: run.step(partial(lambda password: 1, password=secret)),
    "closure": lambda run, secret: run.step(lambda: len(secret)),
    "default": lambda run, secret: run.step(lambda token=secret: 1),
    "user info": lambda run, secret: run.step(len, f"https://ada:{secret}@files/"),
    "query": lambda run, secret: run.step(len, f"https://files/?token={secret}"),
    "client": lambda run, secret: run.step(bool, Client(secret)),
    "attribute": lambda run, secret: run.step(bool, SimpleNamespace(password=secret)),
    "URL object": lambda run, secret: run.step(bool, AnyUrl(f"postgres://ada:{secret}@db/")),
    "large": lambda run, secret: run.step(len, [*range(100), {"password": secret}]),
    "SecretStr": lambda run, secret: run.step(bool, SecretStr(secret)),
}


@pytest.mark.parametrize("form", CREDENTIALS)
def test_nothing_is_stored_of_credentials_that_differ(form: str) -> None:
    def journal(*secrets: str) -> list:
        async def one(run: Run, text: str) -> None:
            await CREDENTIALS[form](run, text)

        async def log_in(run: Run) -> None:
            await asyncio.gather(*(one(run, secret) for secret in secrets))
            await run.event("go")

        virtually(run_for)(1, world := World(), log_in)
        return [(each.get("arguments"), each.get("sibling")) for each in world.journal("1", "begun")]

    assert journal("a", "b") == journal("c", "d") != []


def days_from(first: date, step: int = 1) -> list[date]:
    return [first + timedelta(n * step) for n in range(4)]


FROM_THE_PROCESS = {
    "tokens": tuple([{"token": each} for each in pool] for pool in SUPPLIED["pool"]),
    "clients": ([*map(Client, "abcd")], [*map(Client, "dabc")]),
    "small pool": SUPPLIED["small pool"],
    "rotated token": SUPPLIED["rotated token"],
    "midnight": SUPPLIED["midnight"],
    "next days": (days_from(MONDAY), days_from(TUESDAY)),
    "paths": tuple([Path(f"{day:%Y/%m/%d}") for day in days_from(first)] for first in (MONDAY, TUESDAY)),
    "last days": (days_from(MONDAY, -1), days_from(TUESDAY, -1)),
}


@pytest.mark.parametrize("combine", [in_tasks, in_branches, as_second_steps])
@pytest.mark.parametrize("supplied", FROM_THE_PROCESS)
@pytest.mark.parametrize("seconds", [1, pytest.param(40, marks=pytest.mark.slow)])
@virtually
async def test_credentials_clients_and_clocks_move_no_result(
    world, caplog, combine, supplied, seconds
) -> None:
    order, coincidences = (0, 10, 20, 30), ["a", str(TUESDAY)]
    first, replay = (
        fetching(combine, order, lambda n, values=values: [values[n // 10]])
        for values in FROM_THE_PROCESS[supplied]
    )
    await run_for(seconds, world, first, coincidences)
    await world.send("1", "go")
    assert await outcome(world, replay, coincidences) == [[n, n] for n in order]
    assert caplog.text.count("may be swapped") == 1


@pytest.mark.parametrize("combine", [in_named_tasks, in_named_branches])
@pytest.mark.parametrize(
    ("order", "values"),
    [
        pytest.param((0, 1, 2, 3), SUPPLIED["pool"], id="pool"),
        pytest.param((2, 0, 3, 1), [[*map(SecretStr, "abcd")]] * 2, id="secrets"),
        pytest.param((2, 0, 3, 1), FROM_THE_PROCESS["clients"], id="clients"),
    ],
)
@virtually
async def test_the_arguments_of_a_task_identify_its_step(world: World, combine, order, values) -> None:
    await run_for(5, world, fetching(combine, range(4), lambda n: [values[0][n]]), [*"0123"])
    await world.send("1", "go")
    replay = fetching(combine, order, lambda n: [values[1][n]])
    assert await outcome(world, replay, [*"0123"]) == [[n, n] for n in range(4)]


@pytest.mark.parametrize("combine", [in_tasks, in_branches])
@pytest.mark.parametrize("make", ["abc".__getitem__, VALUES["date"]], ids=["from the journal", "dates"])
@pytest.mark.parametrize(("order", "warnings"), [((0, 1, 2), 0), ((2, 0, 1), 1), ((0, 2, 1), 1)])
@virtually
async def test_a_replay_warns_once_if_results_move(world, caplog, combine, make, order, warnings) -> None:
    await run_for(40, world, fetching(combine, (0, 1, 2), make), [*"abc"])
    await world.send("1", "go")
    assert await outcome(world, fetching(combine, order, make), [*"abc"]) == [[n, n] for n in range(3)]
    assert caplog.text.count("a string that identifies it") == warnings


@pytest.mark.parametrize("wrap", [Client, lambda text: {"token": text}], ids=["object", "token"])
@virtually
async def test_any_value_from_the_journal_identifies_a_step(world: World, caplog, wrap) -> None:
    version = partial(fetching, in_tasks, make=lambda n: wrap("abc"[n]))
    await run_for(5, world, version((0, 1, 2)), [*"abc"])
    await world.send("1", "go")
    assert await outcome(world, version((2, 0, 1)), [*"abc"]) == [[n, n] for n in range(3)]
    assert "may be swapped" not in caplog.text


@virtually
async def test_pooled_tokens_do_not_hide_another_order(world: World) -> None:
    def version(*order: int):
        return fetching(in_tasks, order, lambda n: {"file": f"{n}.pdf", "token": "abc"[order.index(n)]})

    await run_for(5, world, version(0, 1, 2))
    await world.send("1", "go")
    assert await outcome(world, version(2, 0, 1)) == [[n, n] for n in range(3)]


@pytest.mark.parametrize(
    ("combine", "kind"),
    [*product((in_tasks, in_branches, as_second_steps), ("string", "date")), (two_at_a_time, "string")],
)
@virtually
async def test_siblings_without_any_outcome_start_again_in_any_order(world: World, combine, kind) -> None:
    version = partial(fetching, combine, make=VALUES[kind])
    await run_for(1, world, version((10, 11, 12)))
    await run_for(40, world, version((12, 11, 10)))
    await world.send("1", "go")
    assert await outcome(world, version((11, 12, 10))) == [[n, n] for n in (10, 11, 12)]


@pytest.mark.parametrize(("combine", "seconds"), [(in_tasks, 1), (partial(two_at_a_time, limit=1), 30)])
@virtually
async def test_dates_in_another_order_halt_if_results_cannot_follow(world: World, combine, seconds) -> None:
    await run_for(seconds, world, fetching(combine, (0, 20), VALUES["date"]))
    await world.send("1", "go")
    with pytest.raises(NeedsAttention, match="have changed places"):
        await outcome(world, fetching(combine, (20, 0), VALUES["date"]))


def enumerating(order: str, undone: list):
    async def fetch(index: int, key: str) -> str:
        return key

    async def archive(run: Run, *keys) -> dict:
        steps = (run.step(fetch, *each, undo=lambda *own: undone.append(own)) for each in enumerate(order))
        found = await asyncio.gather(*steps)
        await run.event("go")
        return dict(zip(order, found, strict=True))

    return archive


@virtually
async def test_an_index_does_not_hide_another_order(world: World) -> None:
    await run_for(1, world, enumerating("abc", []), [*"abc"])
    await world.send("1", "go")
    assert await outcome(world, enumerating("cab", []), [*"abc"]) == {"a": "a", "b": "b", "c": "c"}


@virtually
async def test_an_undo_waits_for_the_original_index(world: World) -> None:
    await run_for(1, world, enumerating("ab", undone := []), [*"ab"])
    await world.cancel("1")
    with pytest.raises(NeedsAttention, match="had other arguments"):
        await outcome(world, enumerating("ba", undone), [*"ab"])
    assert undone == []


@virtually
async def test_a_replay_warns_if_an_index_contradicts_a_key_from_elsewhere(world: World, caplog) -> None:
    await run_for(1, world, enumerating("ab", []))
    await run_for(30, world, enumerating("ba", []))
    assert "may be swapped" in caplog.text


def gathering(call, *values):
    async def archive(run: Run, *_) -> list:
        found = await asyncio.gather(*(call(run, *each) for each in values))
        await run.event("go")
        return found

    return archive


async def replayed(world: World, call, first, second, *arguments) -> list:
    await run_for(1, world, gathering(call, *first), *arguments)
    await world.send("1", "go")
    return await outcome(world, gathering(call, *second), *arguments)


@pytest.mark.parametrize(
    ("ids", "pool"), [((101, 102), "ab"), ((0, 1), (MONDAY, TUESDAY)), ((0, 1), [*map(Client, "ab")])]
)
@virtually
async def test_a_pool_moves_no_result_to_a_step_with_another_number(world: World, ids, pool) -> None:
    def call(run: Run, number: int, key):
        return run.step(lambda number, key: number, number, key)

    first, second = (zip(ids, each, strict=True) for each in (pool, pool[::-1]))
    assert await replayed(world, call, first, second, [*"ab"]) == [*ids]


@virtually
async def test_a_replay_warns_if_names_have_other_indexes(world: World, caplog) -> None:
    def call(run: Run, index: int, name: str):
        return run.step(lambda index, name: name, index, name)

    await replayed(world, call, enumerate("ab"), enumerate("ba"))
    assert "may be swapped" in caplog.text


@virtually
async def test_results_follow_dates_in_a_closure(world: World) -> None:
    def call(run: Run, day: date):
        async def weekday() -> int:
            return day.weekday()

        return run.step(weekday)

    assert await replayed(world, call, [[MONDAY], [TUESDAY]], [[TUESDAY], [MONDAY]]) == [1, 0]


@virtually
async def test_the_arguments_of_a_task_are_not_evaluated(world: World) -> None:
    class Lazy:
        def __getattribute__(self, name: str):
            raise RuntimeError("outside of a request")

    async def call(run: Run, index: int, user: Lazy) -> int:
        return await run.step(abs, index)

    values = [(0, Lazy()), (1, Lazy())]
    assert await replayed(world, call, values, values) == [0, 1]


@pytest.mark.parametrize("order", [*permutations((1, 2, 3))], ids=str)
@virtually
async def test_a_semaphore_does_not_block_a_replay_in_another_order(world: World, order) -> None:
    await run_for(10, world, fetching(two_at_a_time, (1, 2, 3)))
    await world.send("1", "go")
    await run_for(30, world, fetching(two_at_a_time, order, got=(got := [])))
    assert sorted(got) == [[1, 1], [2, 2], [3, 3]]


@pytest.mark.parametrize("limit", [1, 2])
@virtually
async def test_a_replay_warns_if_a_step_that_had_not_begun_gets_a_result(world: World, caplog, limit) -> None:
    async def fetch(index: int, key: str, token: str) -> None:
        await asyncio.sleep(2)

    def version(keys: str):
        slots = asyncio.Semaphore(limit)

        async def call(run: Run, index: int, key: str) -> None:
            async with slots:
                await run.step(fetch, index, key, "shared")

        return gathering(call, *enumerate(keys))

    await run_for(1, world, version("abc"), "shared")
    await run_for(30, world, version("cba"), "shared")
    assert "may be swapped" in caplog.text


def read(run: Run, key: object):
    return run.step(lambda key: repr(key), key)


@pytest.mark.parametrize("known", "ab")
@virtually
async def test_one_token_that_is_in_the_journal_by_chance_moves_no_result(world: World, known: str) -> None:
    tokens = [[{"token": "a"}], [{"token": "b"}]]
    assert await replayed(world, read, tokens, tokens[::-1], known) == [repr(each) for (each,) in tokens]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param([(0, "a"), (1, "b")], [(0, "b"), (1, "a")], id="the step has the pooled value"),
        pytest.param([("eu", "a"), ("us", "b")], [("us", "a"), ("eu", "b")], id="the task has it"),
    ],
)
@virtually
async def test_a_step_keeps_its_position_if_its_task_contradicts_it(world: World, first, second) -> None:
    async def call(run: Run, label: object, key: str) -> str:
        return await read(run, key)

    assert await replayed(world, call, first, second, ["eu", "us"]) == ["'a'", "'b'"]


def uploading(combine, task: str, files, hosts):
    """Return a workflow in which each task connects to the next host, and then uploads its file."""
    pool = (f"https://{host}/" for host in hosts)

    async def connect(url: str) -> str:
        return await asyncio.sleep(30 if url[8] == "c" else 0.5, url[8])

    async def with_url(file, url: str, run: Run) -> str:
        host = await run.step(connect, url)
        return await run.step(lambda file, host: file + host, file, host) + host

    async def with_name(file, run: Run) -> str:
        return await with_url(file, next(pool), run)

    async def with_key(key, run: Run) -> str:
        return await with_name(key, run)

    tasks = {"name": with_name, "key": with_key, "URL": lambda file, run: with_url(file, next(pool), run)}

    async def upload(run: Run, *_) -> list:
        found = await combine(run, tasks[task], files)
        await run.event("go")
        return [each for _, each in sorted(zip(files, found, strict=True))]

    return upload


@pytest.mark.slow
@pytest.mark.parametrize("combine", [in_tasks, in_branches])
@pytest.mark.parametrize(("task", "recorded"), [("name", ""), ("URL", ""), ("name", "XYZ"), ("key", "XYZ")])
@pytest.mark.parametrize(("seconds", "last"), [(1, "Zaa"), (40, "Zcc")])
@virtually
async def test_a_pool_moves_no_result_to_another_task(world, combine, task, recorded, seconds, last) -> None:
    await run_for(seconds, world, uploading(combine, task, "XYZ", "abc"), [*recorded])
    await world.send("1", "go")
    assert await outcome(world, uploading(combine, task, "XYZ", "bca"), [*recorded]) == ["Xaa", "Ybb", last]


@pytest.mark.parametrize("task", ["name", "URL"])
@pytest.mark.parametrize("seconds", [1, 40])
@virtually
async def test_results_follow_urls_that_move_with_their_tasks(world: World, task: str, seconds) -> None:
    await run_for(seconds, world, uploading(in_tasks, task, "XYZ", "abc"))
    await world.send("1", "go")
    assert await outcome(world, uploading(in_tasks, task, "YZX", "bca")) == ["Xaa", "Ybb", "Zcc"]


@virtually
async def test_a_replay_warns_if_tasks_without_ids_may_have_moved(world: World, caplog) -> None:
    await run_for(40, world, uploading(in_tasks, "key", "XYZ", "abc"))
    await run_for(40, world, uploading(in_tasks, "key", "YZX", "bca"))
    assert "may be swapped" in caplog.text


@virtually
async def test_a_task_that_has_moved_with_its_id_may_get_other_arguments(world: World, caplog) -> None:
    async def call(run: Run, name: str, price: int) -> list:
        return [await read(run, name), await run.step(abs, price)]

    found = await replayed(world, call, [("a", 1), ("b", 1)], [("b", 2), ("a", 2)])
    assert found == [["'b'", 1], ["'a'", 1]]
    assert "may be swapped" not in caplog.text


@virtually
async def test_a_pooled_argument_of_a_task_moves_no_result(world: World) -> None:
    async def call(run: Run, region: str, key: str) -> str:
        return await read(run, key)

    first, second = [("eu", "a"), ("us", "b")], [("us", "c"), ("eu", "d")]
    assert await replayed(world, call, first, second) == ["'a'", "'b'"]


@virtually
async def test_a_recorded_key_of_a_task_moves_no_result(world: World) -> None:
    async def call(run: Run, key: str, path: str) -> str:
        return await read(run, path)

    first, second = [("k1", "a"), ("k2", "b")], [("k2", "c"), ("k1", "d")]
    assert await replayed(world, call, first, second, ["k1", "k2"]) == ["'a'", "'b'"]


@virtually
async def test_only_distinct_strings_identify_tasks(world: World) -> None:
    async def call(run: Run, folder: str, key: str) -> str:
        return await read(run, f"{folder}/{key}")

    first, second = (zip("XYY", keys, strict=True) for keys in ("abc", "acb"))
    assert await replayed(world, call, first, second) == ["'X/a'", "'Y/c'", "'Y/b'"]


@virtually
async def test_a_number_named_key_identifies_a_task(world: World) -> None:
    async def call(run: Run, key: int, pooled: str) -> str:
        return await read(run, pooled)

    assert await replayed(world, call, enumerate("ab"), enumerate("ba")) == ["'a'", "'b'"]


async def named_like_a_key(run: Run, key: str, path: Path) -> None:
    await run.step(bool, path)


async def unmarked(run: Run, first: object, second: object, step) -> None:
    await step()


async def decorated(*args, **kwargs) -> None:
    await args[-1]()


TASK_CREDENTIALS = {
    "in *args": lambda run, text, path: decorated(text, partial(run.step, bool, path)),
    "in **kwargs": lambda run, text, path: decorated(partial(run.step, bool, path), token=text),
    "key": named_like_a_key,
    "second argument": lambda run, text, path: unmarked(run, path, text, partial(run.step, bool, path)),
    "after an equal one": lambda run, text, path: unmarked(run, "db", text, partial(run.step, bool, path)),
    "after a client": lambda run, text, path: unmarked(run, Client(1), text, partial(run.step, bool, path)),
    "equal steps": lambda run, text, path: unmarked(run, text, 0, partial(run.step, bool, 0)),
    "in a DSN": lambda run, text, path: unmarked(run, f"password={text}", 0, partial(run.step, bool, path)),
    "in a tuple": lambda run, text, path: unmarked(run, (text,), path, partial(run.step, bool, path)),
    "in a URL": lambda run, text, path: unmarked(run, f"db://u:{text}@h", 0, partial(run.step, bool, path)),
    "passed as a token": lambda run, text, path: unmarked(
        run, text, path, partial(run.step, bool, [path, {"token": f"Bearer {text}"}])
    ),
    "passed as a SecretStr": lambda run, text, path: unmarked(
        run, text, path, partial(run.step, bool, [path, SecretStr(text)])
    ),
}


@pytest.mark.parametrize("form", TASK_CREDENTIALS)
def test_nothing_is_stored_of_the_credentials_of_a_task(form: str) -> None:
    def journal(*secrets: str) -> list:
        values = [(secret, Path(f"{n}.pdf")) for n, secret in enumerate(secrets)]
        virtually(run_for)(1, world := World(), gathering(TASK_CREDENTIALS[form], *values))
        return [each["sibling"] for each in world.journal("1", "begun") if each.get("sibling")]

    assert journal("Q", "R") == journal("V", "W") != []


@virtually
async def test_another_item_of_a_recorded_list_halts_at_once(world: World) -> None:
    with pytest.raises(NeedsAttention, match="have changed places"):
        await replayed(world, read, "ab", "cb", [*"abc"])


@virtually
async def test_an_unfinished_step_with_an_undo_is_not_given_to_another_key(world: World) -> None:
    def call(run: Run, key: str):
        return run.step(lambda key: asyncio.sleep(20), key, undo=lambda key: None)

    with pytest.raises(NeedsAttention, match="have changed places"):
        await replayed(world, call, "ab", "cb", [*"abc"])


def test_a_record_with_an_unknown_kind_of_fingerprint_is_ignored() -> None:
    def grouped(record: str) -> list[str]:
        recorded = [Entry("done", "01"), Entry("done", "02", sibling=record)]
        return [*Siblings("archive", recorded, "[[], {}]").groups]

    assert grouped("01:d0.aaaaaaaa:d0.bbbbbbbb") == ["01", "02"]
    assert grouped("01:0.aaaaaaaa:0.bbbbbbbb") == []

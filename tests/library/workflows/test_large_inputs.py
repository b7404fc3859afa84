"""Steps share the records of a large argument, and many branches start over several turns of the loop."""

import asyncio
import json
from dataclasses import dataclass, field
from decimal import Decimal
from random import Random

import pytest
from pydantic import BaseModel

from quorumlog import NeedsAttention, Refused, RolledBack
from quorumlog.workflows.determinism import inputs
from quorumlog.workflows.determinism.fingerprints import Inputs, JournalValues
from quorumlog.workflows.introspection.snapshots import Snapshot, SnapshotCache
from quorumlog.workflows.migrations.digests import digest_of_call
from quorumlog.workflows.replay.turns import TASKS_PER_TURN
from tests.library.workflows.world import outcome, running, virtually

SIZE = 70
NAMED: object = None


class Line(BaseModel):
    count: int | bool | Decimal = 1
    tags: list[str] = []


@dataclass
class Order:
    lines: list
    extra: dict = field(default_factory=dict)


class Plain:
    count = 1


def take(first, second=None, token=None): ...


def change(random, order, journal):
    """Change the order, or something else that its description depends on."""
    global NAMED
    line = random.choice([each for each in order.lines if isinstance(each, Line)])
    match random.randrange(12):
        case 0:
            line.count = random.choice([1, True, Decimal("1.0"), Decimal("1.00")])
        case 1:
            line.tags = [*line.tags]
        case 2:
            line.tags.append("http://a.example/b")
        case 3:
            order.lines[random.randrange(9)] = random.choice([order, line, {"token": "abc"}, Plain(), Line()])
        case 4:
            order.lines[:9] = [Line() for _ in range(9)]
        case 5:
            NAMED = random.choice([line, line.tags, None])
        case 6:
            journal.add('"abc"')
        case 7:
            order.extra = {f"key {n}": line.tags for n in range(SIZE)}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_a_cached_description_equals_a_new_one(monkeypatch, seed):
    monkeypatch.setattr(inputs, "REVISITS_MAX", [20_000, SIZE][seed % 2])
    random, cache, journal = Random(seed), SnapshotCache(), JournalValues("1", "[]")
    order = Order([Line(tags=[]) for _ in range(SIZE)])
    for _ in range(60):
        change(random, order, journal)
        arguments = random.choice([[order], [order], [7, order], [order.lines, order], [1, 2, order.lines]])
        digest, named = digest_of_call("1", take, arguments), inputs.named_arguments(take, arguments)
        cached, new = Inputs(journal, take, digest, named, cache), Inputs(journal, take, digest, named)
        assert (cached.fingerprint, cached.parts.hidden) == (new.fingerprint, new.parts.hidden)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", [Line, Plain])
@virtually
async def test_an_unchanged_argument_is_recorded_and_described_once(world, monkeypatch, kind):
    records, descriptions = [], []
    record, describe = Snapshot._read, inputs.Description._format_large
    monkeypatch.setattr(
        Snapshot, "_read", lambda s, k, objects: records.extend(objects) or record(s, k, objects)
    )
    monkeypatch.setattr(
        inputs.Description, "_format_large", lambda *a: descriptions.append(1) or describe(*a)
    )

    async def checkout(run):
        order = Order([kind() for _ in range(SIZE)])
        for number in range(10):
            await run.step(take, order, number, undo=take)
            await run.step(lambda: take(order))
        return sum(each is order.lines[0] for each in records)

    assert await outcome(world, checkout) <= (1 if kind is Line else 2)
    assert len(descriptions) <= 4 or kind is Plain  # such objects are hidden, and not described


@pytest.mark.slow
@virtually
async def test_each_undo_gets_a_large_argument_as_its_step_did(world):
    seen = []

    def undo(lines, _):
        seen.append([lines[0].count, lines[1].tags])

    async def checkout(run):
        lines = [Line(tags=[]) for _ in range(SIZE)]
        await run.step(take, lines, 1, undo=undo)
        lines[0].count, lines[1].tags = True, []  # both are equal to the old values
        await run.step(take, lines, 2, undo=undo)
        lines[0].count = 5
        lines[1].tags.append("late")
        raise Refused("no")

    await outcome(world, checkout)
    assert repr(seen) == "[[True, []], [1, []]]"


@pytest.mark.slow
@pytest.mark.parametrize("undo", [None, take])
@pytest.mark.parametrize("kind", [Line, Plain])
@virtually
async def test_a_step_that_changes_a_shared_record_halts(world, kind, undo):
    def count(lines, number):
        lines[-1].count += number == 2

    async def checkout(run):
        lines = [kind() for _ in range(SIZE)]
        lines[-1].count = 1
        for number in range(3):
            await run.step(count, lines, number, undo=undo)

    with pytest.raises(NeedsAttention, match="step 03, count, has changed an object"):
        await outcome(world, checkout)


async def with_gather(run, functions):
    return [*await run.gather(*functions)]


async def with_tasks(run, functions):
    return await asyncio.gather(*(function(run) for function in functions))


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("fan_out", [with_gather, with_tasks])
@virtually
async def test_many_branches_take_turns_and_keep_their_ids(world, monkeypatch, fan_out):
    turn, requests, attempts = [0], [], []
    initialize = Inputs.__init__
    monkeypatch.setattr(Inputs, "__init__", lambda *a: requests.append(turn[0]) or initialize(*a))

    async def double(number):
        attempts.append(turn[0])
        return 2 * number

    async def branch(run, number):
        return await (run.step(double, number) if number % 7 else run.sleep(0))

    async def checkout(run):
        return await fan_out(run, [lambda run, n=n: branch(run, n) for n in range(SIZE)])

    def count_turns():
        turn[0] += 1
        if len(attempts) < SIZE - 10:
            asyncio.get_running_loop().call_soon(count_turns)

    async with running(world, checkout) as flow:
        await flow.start("1")
        count_turns()
        assert await flow.result("1") == [2 * n if n % 7 else None for n in range(SIZE)]
    assert max(map(requests.count, requests)) <= TASKS_PER_TURN
    assert max(map(attempts.count, attempts)) <= TASKS_PER_TURN
    results = {entry["id"].partition(".")[0]: entry["data"] for entry in world.journal("1", "done")}
    assert results == {f"{n + 1:02}": f"{2 * n}" for n in range(SIZE) if n % 7}


@virtually
async def test_posts_take_turns_and_record_the_payload_that_they_send(world, monkeypatch):
    recorded, initialize = [], Inputs.__init__
    monkeypatch.setattr(Inputs, "__init__", lambda *a: recorded.append({**a[4][1].value}) or initialize(*a))

    async def checkout(run):
        shared = {}

        async def post(number):
            shared["n"] = number
            await run.post("http://pay.example/take", shared)

        posts = [asyncio.create_task(post(n)) for n in range(SIZE)]
        await asyncio.sleep(0)
        early = len(recorded)
        await asyncio.gather(*posts)
        return early

    assert await outcome(world, checkout) <= TASKS_PER_TURN
    assert recorded == [json.loads(payload) for *_, payload in world.posts] == [{"n": n} for n in range(SIZE)]


@pytest.mark.slow
@virtually
async def test_tasks_that_wait_for_their_turn_can_be_cancelled(world):
    started = []

    async def refuse():
        raise Refused("no")

    async def checkout(run):
        async with asyncio.TaskGroup() as tasks:
            for number in range(SIZE):
                tasks.create_task(run.step(started.append, number))
            tasks.create_task(refuse())

    async with running(world, checkout) as flow:
        with pytest.raises(RolledBack):
            await flow.run("1")
    assert not started

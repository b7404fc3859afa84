"""The cost of a transaction is linear in its steps: in lines of Python that run, and in bytes written."""

import json
import sys
from collections import Counter
from collections.abc import Callable

import pytest

from coordinator.models import MODELS, plan
from coordinator.participants.admission import CONCURRENT_CALLS_MAX
from coordinator.storage import records
from coordinator.storage.kv import Write
from coordinator.transaction import Branch, Call, CallStatus, Result, Status, Transaction
from tests.support.coordinator.world import World, message, saga, saga_at, virtually
from tests.support.virtual_loop import run_virtually

STEPS = 20
"""`records.STEPS_IN_STATE` is lowered, so that this is long."""


def sequential(world: World, steps: int) -> Transaction:
    return saga(steps=steps)


def rolled_back(world: World, steps: int) -> Transaction:
    world.participants.answers[f"{steps:02d}/action"] = [Result.REFUSED]
    return saga(steps=steps)


def two_chains(world: World, steps: int) -> Transaction:
    return saga(steps=steps, concurrent=True, orders={step: (step - 2,) for step in range(2, steps)})


def followed(world: World, steps: int) -> Transaction:
    transaction = saga(steps=steps)
    transaction.branches.append(Branch(str(steps + 1), {"then": "http://a.example/tell"}, "{}"))
    return transaction


def passing_results(world: World, steps: int) -> Transaction:
    transaction = saga(steps=steps, passes_results=True)
    for earlier, branch in zip(transaction.branches, transaction.branches[1:], strict=False):
        world.participants.bodies[f"{earlier.branch_id}/action"] = "1"
        branch.payload = json.dumps({"$result": earlier.branch_id})
    return transaction


def long_message(world: World, steps: int) -> Transaction:
    transaction = message()
    transaction.branches = [Branch(f"{step:02d}", {"action": "http://a.example/do"}) for step in range(steps)]
    return transaction


def cost(new: Callable[[World, int], Transaction], steps: int) -> Counter[str]:
    spent: Counter[str] = Counter()

    def count_lines(frame, event, _):
        spent["lines"] += 1
        return count_lines if frame.f_globals.get("__name__", "").startswith("coordinator.") else None

    async def run() -> None:
        async with World(2) as world:
            transaction, write = new(world, steps), world.disk.write

            def count_bytes(asked: Write) -> int | None:
                spent["bytes"] += sum(map(len, asked.puts.values()))
                return write(asked)

            world.disk.write, tracer = count_bytes, sys.gettrace()
            sys.settrace(count_lines)
            try:
                await world.client.submit(transaction)
                finished = await world.finished("g")
            finally:
                sys.settrace(tracer)
            assert finished.status is (Status.FAILED if new is rolled_back else Status.SUCCEED)
            assert set(world.participants.count("g").values()) == {1}
            assert len(finished.calls) == len(world.participants.calls) >= steps

    run_virtually(run())
    return spent


@pytest.fixture(autouse=True)
def few_steps_are_long(monkeypatch) -> None:
    monkeypatch.setattr(records, "STEPS_IN_STATE", 4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "new",
    [
        sequential,
        *(
            pytest.param(new, marks=pytest.mark.slow)
            for new in (rolled_back, two_chains, followed, passing_results, long_message)
        ),
    ],
)
def test_eight_times_the_steps_cost_eight_times_as_much(new) -> None:
    short, long = cost(new, STEPS), cost(new, 8 * STEPS)
    assert long["lines"] < 8.5 * short["lines"]
    assert long["bytes"] < 10 * short["bytes"]  # numbers get longer, and the call log is compacted


def at_once(world: World, steps: int) -> Transaction:
    return saga(steps=steps, concurrent=True)


@pytest.mark.slow
def test_so_do_steps_that_may_all_run_at_once() -> None:
    short, long = cost(at_once, 200), cost(at_once, 800)
    assert long["lines"] < 4.5 * short["lines"]
    assert long["bytes"] < 4.5 * short["bytes"]


def test_calls_that_are_retried_or_go_elsewhere_do_not_wait_behind_many_others() -> None:
    assert plan.UNTRIED_MAX > CONCURRENT_CALLS_MAX // 2
    transaction = saga_at("g", *["a.example"] * 100, "b.example", concurrent=True)
    transaction.status, tried = Status.SUBMITTED, 0
    for _ in range(2):
        MODELS["saga"].advance(transaction, 0)
        calls = MODELS["saga"].next_calls(transaction, 0)
        assert [int(key.branch_id) for key in calls] == [*range(1, tried + plan.UNTRIED_MAX + 1), 101]
        for key in calls[:30]:
            transaction.calls[key], tried = Call(attempts=1, failures=1), 30


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("event", range(20, 140, 23))
@virtually
async def test_another_node_finds_the_settled_calls_in_the_store(event: int) -> None:
    async with World(2) as world:
        world.kill_at = event
        await world.client.submit(rolled_back(world, STEPS))
        finished = await world.finished("g")
        assert world.nodes[0].is_dead
        statuses = Counter(call.status for call in finished.calls.values())
        assert statuses == {CallStatus.SUCCEED: 2 * STEPS - 1, CallStatus.FAILED: 1}
        assert len(world.participants.calls) <= 2 * STEPS + 2  # only those of the last write are repeated

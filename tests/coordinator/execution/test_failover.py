"""An executor may end at any moment. The next one resumes from the last completed phase.

Each scenario first runs without a fault, which counts the events: the beginning and the end of each write
and each call. Then it runs once for each event, and the executor is killed at that event.
"""

import asyncio

import pytest

from coordinator.storage import keys
from coordinator.storage.kv import Item, Write
from coordinator.transaction import Result, Status
from tests.support.coordinator.world import (
    World,
    followed_saga,
    message,
    saga,
    tcc,
    tcc_branch,
    virtually,
    xa,
    xa_branch,
)
from tests.support.virtual_loop import run_virtually


async def submit_saga(world: World) -> None:
    await world.client.submit(saga())


async def submit_concurrent_saga(world: World) -> None:
    await world.client.submit(saga(concurrent=True, steps=3))


async def submit_refused_saga(world: World) -> None:
    world.participants.answers["02/action"] = [Result.REFUSED]
    await world.client.submit(saga())


async def submit_followed_saga(world: World) -> None:
    await world.client.submit(followed_saga())


async def submit_saga_with_substitute(world: World) -> None:
    world.participants.answers["03/then"] = [Result.REFUSED]
    await world.client.submit(followed_saga(instead="http://a.example/default"))


async def confirm_tcc(world: World) -> None:
    await leave_tcc_undecided(world)
    await world.client.submit(tcc())


async def leave_tcc_undecided(world: World) -> None:
    await world.client.prepare(tcc(timeout_to_fail_s=2))
    for number in (1, 2):
        await world.client.register("g", "tcc", tcc_branch(number))


async def commit_xa(world: World) -> None:
    await leave_xa_undecided(world)
    await world.client.submit(xa())


async def leave_xa_undecided(world: World) -> None:
    await world.client.prepare(xa(timeout_to_fail_s=2))
    for number in (1, 2):
        await world.client.register("g", "xa", xa_branch(number))


async def submit_message(world: World) -> None:
    await world.client.prepare(message(timeout_to_fail_s=2))
    await world.client.submit(message())


async def leave_message_undecided(world: World) -> None:
    await world.client.prepare(message(timeout_to_fail_s=2))


SCENARIOS = {
    submit_saga: (Status.SUCCEED, ["01/action", "02/action"]),
    submit_concurrent_saga: (Status.SUCCEED, ["01/action", "02/action", "03/action"]),
    submit_refused_saga: (Status.FAILED, ["01/action", "02/action", "02/compensate", "01/compensate"]),
    submit_followed_saga: (Status.SUCCEED, ["01/action", "02/action", "03/then", "04/then"]),
    submit_saga_with_substitute: (
        Status.SUCCEED,
        ["01/action", "02/action", "03/then", "04/then", "03/instead"],
    ),
    confirm_tcc: (Status.SUCCEED, ["02/confirm", "01/confirm"]),
    leave_tcc_undecided: (Status.FAILED, ["02/cancel", "01/cancel"]),
    commit_xa: (Status.SUCCEED, ["02/commit", "01/commit"]),
    leave_xa_undecided: (Status.FAILED, ["02/rollback", "01/rollback"]),
    submit_message: (Status.SUCCEED, ["01/action", "02/action"]),
    leave_message_undecided: (Status.SUCCEED, ["00/msg", "01/action", "02/action"]),
}
CONCURRENT = {submit_concurrent_saga, confirm_tcc, leave_tcc_undecided, commit_xa, leave_xa_undecided}
"""Those whose calls wait for no other call. After a crash, their order is any."""


async def run(scenario, is_first: bool, kill_at: int | None) -> tuple[list[str], list[str]]:
    """Return the events and the calls, in the order in which each call was first made.

    `is_first`: there were no earlier transactions, so there is no executor yet.
    """
    status, expected = SCENARIOS[scenario]
    async with World(nodes=2) as world:
        if not is_first:
            await world.client.submit(saga("earlier"))
            await world.finished("earlier")
            world.events.clear()
        world.kill_at = kill_at
        await scenario(world)
        transaction = await world.finished("g")
        timeline = await world.client.timeline("g")
        calls = world.participants.count("g")
    assert transaction.status is status
    is_concurrent = scenario in CONCURRENT
    assert list(calls) == expected or (is_concurrent and sorted(calls) == sorted(expected))
    retried = calls.total() - len(calls)
    lost = sum(attempt.result is Result.LOST for attempt in timeline)
    if kill_at is None:
        assert not retried and not lost
    else:
        in_flight = len(expected) if is_concurrent else 2  # the second call has a write-ahead intent
        assert retried <= lost <= in_flight, "a call was retried whose end was recorded"
    assert [attempt.number for attempt in timeline] == list(range(1, transaction.attempts + 1))
    return world.events, list(calls)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("is_first", [True, False], ids=["first", "later"])
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_the_next_executor_resumes(scenario, is_first: bool) -> None:
    events, _ = run_virtually(run(scenario, is_first, None))
    assert events.count("call is done") == len(SCENARIOS[scenario][1])
    for kill_at in range(len(events)):
        run_virtually(run(scenario, is_first, kill_at))


def test_one_write_creates_a_transaction_and_records_its_first_calls() -> None:
    events, _ = run_virtually(run(submit_saga, False, None))
    work = [event for event in events if event != "write is done"]
    assert work[:3] == ["write begins", "call begins", "call is done"]


@virtually
async def test_what_is_stopped_before_its_executor_knows_calls_nobody() -> None:
    async with World(nodes=2) as world:
        await world.client.prepare(tcc())
        await world.client.register("g", "tcc", tcc_branch(1))
        executor, is_stopped = world.nodes[0], asyncio.Event()
        read = executor.get

        async def read_late(key: str) -> Item | None:
            await is_stopped.wait()
            return await read(key)

        executor.get = read_late
        other = world.nodes[1].coordinator
        await other.submit(tcc())
        await other.stop("g", "somebody")
        is_stopped.set()
        await asyncio.sleep(10)
        assert not world.participants.count("g")


@virtually
async def test_new_transactions_do_not_wait_for_the_calls_of_a_dead_leader() -> None:
    """No other node can have made the recorded calls."""
    async with World(nodes=2) as world:
        await world.client.submit(saga("earlier"))
        await world.finished("earlier")
        world.leader.kill()
        world.leader = world.nodes[1]
        begun = asyncio.get_running_loop().time()
        await world.client.submit(saga())
        await world.finished("g")
        assert asyncio.get_running_loop().time() - begun < 1


@virtually
async def test_the_transactions_of_a_dead_executor_go_on_within_two_seconds() -> None:
    async with World(nodes=3) as world:
        await world.client.submit(saga("earlier"))
        await world.finished("earlier")
        world.kill_at = "call is done"
        await world.client.submit(saga(steps=1, request_timeout_s=7))
        await world.finished("g", 2)
        lost, done = await world.client.timeline("g")
    assert (lost.result, done.result) == (Result.LOST, Result.DONE)


@pytest.mark.parametrize("is_only_late", [False, True])
@virtually
async def test_an_executor_is_reported_as_fenced_only_if_it_was(caplog, is_only_late: bool) -> None:
    async with World(nodes=2) as world:
        await world.client.submit(saga())
        await world.finished("g")
        first, second = world.nodes
        write, has_tried = first.write, asyncio.Event()

        async def racing(wanted: Write) -> int | None:
            heartbeats = [key for key in wanted.conditions if key.startswith(keys.HEARTBEAT)]
            if heartbeats and is_only_late:
                world.disk.write(Write(puts={heartbeats[0]: b'{"participants":[]}'}))
            revision = await write(wanted)
            if heartbeats:
                has_tried.set()
            return revision

        first.write = racing
        second.kill()
        await has_tried.wait()
    assert ("fenced n2 after missed heartbeats" in caplog.text) is not is_only_late

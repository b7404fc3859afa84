"""What a write of a transaction contains."""

import asyncio
from dataclasses import asdict
from random import Random

import pytest

from coordinator.storage import encoding, keys, records
from coordinator.storage.kv import Write
from coordinator.storage.records import (
    ATTEMPTS_KEPT_FIRST,
    ATTEMPTS_KEPT_LAST,
    CallLog,
    Stored,
    replay_log,
    timeline,
)
from coordinator.transaction import Attempt, Call, CallKey, CallStatus, Options, Result, Status
from tests.support.coordinator.unpacked import records_of
from tests.support.coordinator.world import World, saga, virtually, xa, xa_branch
from tests.support.virtual_loop import run_virtually


def test_attempts_that_end_together_may_outdate_each_other() -> None:
    """A concurrent saga may make a thousand calls at once. etcd refuses a txn that names a key twice."""
    count = 3 * ATTEMPTS_KEPT_LAST

    async def main() -> list[int]:
        async with World() as world:
            stored = Stored(saga(), 0, {})
            stored.transaction.attempts = count
            attempts = [
                Attempt(number, "01", "action", "n1", 1, 0, 0, Result.DONE) for number in range(count, 0, -1)
            ]
            for some in (attempts[:250], attempts[250:]):
                stored.written(world.disk.write(stored.update(some)))
            return [attempt.number for attempt in await timeline(world.nodes[0], "g")]

    numbers = run_virtually(main())
    assert numbers[:ATTEMPTS_KEPT_FIRST] == [*range(1, ATTEMPTS_KEPT_FIRST + 1)]
    assert numbers[-ATTEMPTS_KEPT_LAST:] == [*range(count - ATTEMPTS_KEPT_LAST + 1, count + 1)]


@virtually
async def test_older_nodes_do_not_touch_an_xa_transaction_before_its_end() -> None:
    """Release c5f6273 does not know XA, and its executor leaves alone what has a higher format version."""
    async with World() as world:

        def version() -> int:
            return encoding.decode(records_of(world.disk, "g")[keys.state_key("g")])["v"]

        world.participants.answers["commit"] = [Result.TIMEOUT, Result.DONE]
        await world.client.prepare(xa())
        await world.client.register("g", "xa", xa_branch(1))
        assert version() == encoding.V_NEW_CALLS
        await world.client.submit(xa())
        await world.until("call is done")
        assert version() == encoding.V_NEW_CALLS
        await world.finished("g")
        assert version() == encoding.V_PLAIN
        assert [branch.branch_id for branch in (await world.client.get("g")).branches] == ["01"]


# --- long transactions --------------------------------------------------------------------------------------


@virtually
async def test_a_long_xa_transaction_keeps_its_version() -> None:
    async with World() as world:
        await world.client.prepare(xa())
        numbers = range(1, records.STEPS_IN_STATE + 2)
        for number in numbers:
            await world.client.register("g", "xa", xa_branch(number))
        await world.client.submit(xa())
        await world.until("call begins")
        state = encoding.decode(records_of(world.disk, "g")[keys.state_key("g")])
        assert (state["v"], type(state["calls"])) == (encoding.V_NEW_CALLS, int)
        assert (await world.finished("g")).status is Status.SUCCEED
        assert len(world.participants.count("g")) == len(numbers)


@pytest.mark.slow
def test_a_log_says_what_its_entries_say() -> None:
    random = Random(1)
    log, entries, transaction = CallLog(), [], saga()
    for _ in range(1000):
        key = CallKey(str(random.randrange(150)), "action")
        if transaction.is_done(key):
            continue
        if random.random() < 0.2:
            transaction.calls.pop(key, None)
        else:
            status = CallStatus.SUCCEED if random.random() < 0.05 else CallStatus.PREPARED
            transaction.calls[key] = Call(status, random.randrange(9))
        log, entry, replaces = log.add(encoding.calls_fields(transaction.unsettled_calls()), transaction)
        transaction.settle()
        entries = [entry] if replaces else [*entries, entry]
        assert sum(map(len, entries)) < 400
        assert replay_log(log.last, entries).calls == encoding.calls_fields(transaction.calls.items())


async def written_by(steps: int, **options) -> int:
    """Return how many bytes a saga writes."""
    async with World() as world:
        write, count = world.disk.write, 0

        def weigh(asked: Write) -> int | None:
            nonlocal count
            count += sum(map(len, asked.puts.values()))
            return write(asked)

        world.disk.write = weigh
        await world.client.submit(saga(steps=steps, **options))
        assert (await world.finished("g")).status is Status.SUCCEED
    return count


@pytest.mark.slow
@pytest.mark.parametrize("concurrent", [False, True])
def test_a_long_saga_writes_in_proportion_to_its_length(concurrent: bool) -> None:
    short, long = (run_virtually(written_by(steps, concurrent=concurrent)) for steps in (50, 500))
    assert long < 12 * short


@pytest.mark.slow
@virtually
async def test_a_long_saga_survives_its_executor_and_an_operator() -> None:
    """Every node can read it at any time. In the end, it is stored as any other."""
    async with World(nodes=2) as world:
        for number in (40, 70):
            world.participants.answers[f"{number}/action"] = [Result.ONGOING, Result.DONE]
        world.participants.answers["72/action"] = [Result.BAD_ANSWER]
        await world.client.submit(saga(steps=80))
        await asyncio.sleep(1)
        state = encoding.decode(records_of(world.disk, "g")[keys.state_key("g")])
        assert state["v"] == encoding.V_CALL_LOG
        assert (await world.client.get("g")).is_done(CallKey("39", "action"))
        assert (await world.client.timeline("g"))[0].branch_id == "01"
        world.leader.kill()
        world.leader = world.nodes[1]
        await asyncio.sleep(60)
        await world.client.retry("g", "ada")
        await asyncio.sleep(1)
        before = await world.client.get("g")
        assert before.is_done(CallKey("71", "action")) and not before.is_done(CallKey("72", "action"))
        await world.client.stop("g", "ada")
        await asyncio.sleep(10)
        after = await world.client.get("g")
        assert after.calls.keys() == before.calls.keys() and after.options == before.options
        state = encoding.decode(records_of(world.disk, "g")[keys.state_key("g")])
        assert state["v"] == encoding.V_PLAIN
        left = {key.split("/")[4] for key in records_of(world.disk, "g")}
        assert left == {"attempt", "request", "state"}


def test_all_defaults_of_options_are_false_since_only_true_values_are_stored() -> None:
    assert not any(asdict(Options()).values())


@virtually
async def test_branches_are_read_by_key_unless_an_older_node_has_dropped_their_ids(monkeypatch) -> None:
    async with World() as world:
        ranges, key = [], keys.state_key("g")
        real_range = world.disk.range
        await world.client.prepare(xa())
        await world.client.register("g", "xa", xa_branch(2))
        state = encoding.decode(world.disk.items[key].value)
        del state["branches"]
        world.disk.write(
            Write(puts=dict([(key, encoding.encode(state)), records.branch_put("g", xa_branch(3))]))
        )
        await world.client.register("g", "xa", xa_branch(1))
        monkeypatch.setattr(
            world.disk, "range", lambda *args, **kw: ranges.append(args) or real_range(*args, **kw)
        )
        stored = await records.read(world.living, "g")
        assert [branch.branch_id for branch in stored.transaction.branches] == ["02", "03", "01"]
        assert not ranges

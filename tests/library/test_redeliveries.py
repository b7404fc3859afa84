"""A transaction that is delivered again books one amount, once and everywhere, or asks an operator."""

import asyncio
from copy import deepcopy
from itertools import accumulate, count
from random import Random

import pytest

from coordinator.operations.restore import REDELIVERY_S
from coordinator.transaction import CallKey
from quorumlog import Refused, Run
from tests.library.transfers import BANKS, GID, Transfers
from tests.library.workflows.operators import act
from tests.library.workflows.world import virtually

KINDS = ["saga", "msg", "tcc", "workflow"]
FIRST, SECOND = 850, 900
PAID = {bank: [FIRST] for bank in BANKS}
DEBITED = {"a": [FIRST], "b": [], "c": []}


async def crash_when(transfers: Transfers, condition) -> None:
    transfers.on_event = lambda: condition() and transfers.crash()
    assert await transfers.deliver(FIRST) == "crash"


@virtually
async def retry_after(fault: str, kind: str, point: int, seed: int, ends: list[str]) -> None:
    """Crash at an event of the first attempt, and make a second. Note how the first has ended."""
    random = Random(f"{seed} {point}")
    fingerprint, is_concurrent = random.choice(["f", "f", None]) if seed else "f", seed % 2 == 1
    async with Transfers(kind, fingerprint, is_concurrent=is_concurrent) as transfers:
        backups = []

        def on_event() -> None:
            backups.append(transfers.world.backup())
            if len(backups) > point:
                transfers.crash()

        transfers.on_event = on_event
        transfers.refusing = "c" if seed % 3 == 2 and kind != "msg" else ""
        ends.append(await transfers.deliver(FIRST))
        if fault == "restore":
            await transfers.restore(random.choice([None, random.choice(backups)]))
            transfers.down = random.choice(["", "", "", *BANKS])
            transfers.order = random.choice([BANKS, "bca"])
        elif fault == "crash":
            transfers.crash()
            await transfers.world.restart()
        else:
            await transfers.forget()
        transfers.called.clear()
        before = deepcopy(transfers.ledgers)
        end = await transfers.deliver(random.choice([SECOND, SECOND, FIRST]) if seed else SECOND)
        ledgers = [*transfers.ledgers.values()]
        seen = f"{end} at point {point}: {ledgers}, {transfers.confirmed}"
        assert all(total in (0, FIRST, SECOND) for each in ledgers for total in accumulate(each)), seen
        if end == "succeed":
            assert ledgers in ([[FIRST]] * 3, [[SECOND]] * 3), seen
            assert kind != "tcc" or transfers.confirmed == ledgers[0] * 3, seen
        elif end == "failed":
            if standing := {bank for bank in BANKS if sum(transfers.ledgers[bank])}:
                # The documented limit: a bank that is never called can report nothing.
                assert fault == "restore" and not standing & transfers.called, seen
                assert all(sum(before[bank]) == sum(transfers.ledgers[bank]) for bank in BANKS), seen
        else:
            assert fault != "crash", seen
            is_ordered = not is_concurrent and transfers.order == BANKS
            assert not is_ordered or len({*map(sum, ledgers)} - {0}) <= 1, seen


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("fault", ["crash", "restore", "new cluster"])
@pytest.mark.parametrize("kind", KINDS)
def test_the_ledgers_balance_or_an_operator_is_asked(kind: str, fault: str, seed: int) -> None:
    ends: list[str] = []
    for point in count():
        retry_after(fault, kind, point, seed, ends)
        if ends[-1] != "crash":
            break
    assert point > 10


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize("kind", KINDS)
@virtually
async def test_the_retry_of_a_finished_transaction_succeeds(kind: str, is_concurrent: bool) -> None:
    async with Transfers(kind, is_concurrent=is_concurrent) as transfers:
        await transfers.deliver(FIRST)
        await transfers.restore()
        assert (await transfers.deliver(SECOND), transfers.error, transfers.ledgers) == (
            "succeed",
            None,
            PAID,
        )


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", KINDS)
@virtually
async def test_only_the_same_amount_finishes_half_a_transfer(kind: str) -> None:
    async with Transfers(kind) as transfers:
        await crash_when(transfers, lambda: transfers.ledgers["a"])
        await transfers.forget()
        assert (await transfers.deliver(SECOND), transfers.ledgers) == ("attention", DEBITED)
        await transfers.forget()
        assert (await transfers.deliver(FIRST), transfers.ledgers) == ("succeed", PAID)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", ["saga", "msg", "workflow"])
@pytest.mark.parametrize(
    "events", [7, *(pytest.param(each, marks=pytest.mark.slow) for each in range(16) if each != 7)]
)
@virtually
async def test_a_crash_of_the_retry_does_not_lose_what_a_barrier_has_reported(kind: str, events: int) -> None:
    async with Transfers(kind) as transfers:
        await crash_when(transfers, lambda: transfers.ledgers["a"])
        await transfers.forget()
        numbers = count()
        transfers.on_event = lambda: next(numbers) == events and transfers.crash()
        await transfers.deliver(SECOND)
        transfers.crash()
        await transfers.world.restart()
        await asyncio.sleep(6)  # a message gets its check-back
        assert (await transfers.deliver(SECOND), transfers.ledgers) == ("attention", DEBITED)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", ["saga", "workflow"])
@pytest.mark.parametrize("slow", ["", "a", "b"])
@virtually
async def test_a_concurrent_step_with_the_new_amount_needs_attention(kind: str, slow: str) -> None:
    async with Transfers(kind, is_concurrent=True) as transfers:
        transfers.down = "bc"
        await crash_when(transfers, lambda: transfers.ledgers["a"])
        await transfers.forget()
        transfers.down = slow
        asyncio.get_running_loop().call_later(0.3, setattr, transfers, "down", "")
        assert await transfers.deliver(SECOND) == "attention"
        if all(transfers.ledgers.values()):
            assert "do the step by hand" not in await transfers.world.attention(GID)


@virtually
async def test_an_operator_finishes_the_earlier_attempt() -> None:
    async with Transfers("saga") as transfers:
        await crash_when(transfers, lambda: transfers.ledgers["b"])
        await transfers.restore()
        await transfers.deliver(SECOND)
        assert "tx done ID 03/action" in await transfers.world.attention(GID)
        await transfers.world.coordinator.repair(GID, CallKey("03", "action"), "done", "ada", "by hand")
        assert (await transfers.end(), transfers.ledgers["c"]) == ("succeed", [])


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("then", ["step", "continue", "refuse"])
@virtually
async def test_a_workflow_halts_where_nothing_can_be_looked_up(then: str) -> None:
    async def transfer(run: Run, cents: int) -> None:
        await transfers.debit(run, cents)
        if then == "refuse" and cents == SECOND:
            raise Refused("too much")
        if cents == SECOND:
            await (run.step(transfers.confirmed.append, cents) if then == "step" else run.continue_as_new(1))

    async with Transfers("workflow") as transfers:
        transfers.function = transfer
        await transfers.deliver(FIRST)
        await transfers.forget()
        await transfers.deliver(SECOND)
        assert "by an attempt with other arguments" in await transfers.world.attention(GID)
        assert (transfers.ledgers, transfers.confirmed) == (DEBITED, [])


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", ["saga", "tcc"])
@pytest.mark.parametrize(("order", "down"), [("bca", ""), (BANKS, "a"), (BANKS, "b"), (BANKS, "c")])
@virtually
async def test_a_restored_cluster_neither_pays_twice_nor_undoes_half(
    kind: str, order: str, down: str
) -> None:
    async with Transfers(kind, None) as transfers:
        await transfers.deliver(FIRST)
        await transfers.restore()
        await transfers.world.restart()
        transfers.order, transfers.down = order, down
        assert (await transfers.deliver(FIRST), transfers.ledgers) == ("attention", PAID)


@virtually
async def test_a_redelivered_saga_whose_last_step_refuses_is_rolled_back() -> None:
    async with Transfers("saga", None) as transfers:
        await crash_when(transfers, lambda: transfers.ledgers["a"])
        await transfers.restore()
        transfers.refusing = "c"
        assert (await transfers.deliver(FIRST), transfers.ledgers["a"]) == ("failed", [FIRST, -FIRST])


@virtually
async def test_a_restored_cluster_holds_the_rollback_of_a_redelivered_workflow() -> None:
    async with Transfers("workflow", None) as transfers:
        await crash_when(transfers, lambda: transfers.ledgers["a"])
        await transfers.restore()
        transfers.refusing = "b"
        assert (await transfers.deliver(FIRST), transfers.ledgers) == ("attention", DEBITED)
        await act(transfers.world, "release?")
        assert (await transfers.end(), transfers.ledgers["a"]) == ("failed", [FIRST, -FIRST])


@virtually
async def test_a_bank_whose_clock_is_behind_does_not_take_new_work_for_old() -> None:
    async with Transfers("tcc") as transfers:
        await transfers.restore()
        transfers.clock_behind_s, transfers.order = 20, "aa"
        assert (await transfers.deliver(FIRST), transfers.confirmed) == ("succeed", [FIRST, FIRST])


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("clock_behind_s", [0, 20])
@pytest.mark.parametrize("kind", ["saga", "tcc", "workflow"])
@virtually
async def test_a_restored_cluster_rolls_new_work_back_by_itself(kind: str, clock_behind_s: int) -> None:
    async with Transfers(kind) as transfers:
        await transfers.restore()
        transfers.clock_behind_s = clock_behind_s
        transfers.refusing = "b"
        assert (await transfers.deliver(FIRST), transfers.ledgers["a"]) == ("failed", [FIRST, -FIRST])


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("cluster", ["never restored", "restored long ago"])
@pytest.mark.parametrize("kind", KINDS)
@virtually
async def test_other_clusters_send_no_further_parameter(kind: str, cluster: str) -> None:
    async with Transfers(kind, None) as transfers:
        if cluster != "never restored":
            await transfers.restore()
        if cluster == "restored long ago":
            transfers.world.node.wall_clock_ahead_ms = REDELIVERY_S * 1000
        assert await transfers.deliver(FIRST) == "succeed"
        names = {name for query in transfers.queries for name in query if name.startswith("quorumlog")}
        assert names <= {"quorumlog_digest", "quorumlog_fingerprint", "quorumlog_step", "quorumlog_needs_try"}

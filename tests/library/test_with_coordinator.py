"""Programs without an event loop, with the real coordinator and a service of their own."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from datetime import date
from pathlib import Path
from typing import Any

import pytest

from coordinator.api import dtm
from coordinator.transaction import CallKey, Operator
from quorumlog import (
    AlreadyCommitted,
    Found,
    Message,
    PolicyUnmet,
    Refused,
    Rejected,
    RolledBack,
    RollingBack,
    Saga,
    Stopped,
    Tcc,
    Xa,
)
from tests.library.bank import START, Bank
from tests.library.town import Town
from tests.support.coordinator.acks import MET, UNMET


@pytest.fixture
async def town(bank: Bank, tmp_path: Path) -> AsyncIterator[Town]:
    town = Town(bank)
    async with town.running(tmp_path / "state"):
        yield town


async def test_a_saga_that_succeeds(town: Town) -> None:
    saga = town.saga(30, 40)
    await asyncio.to_thread(town.client.run, saga)
    assert (town.bank.balance(), await asyncio.to_thread(town.client.find, saga.gid)) == (
        START - 70,
        Found("succeed", ""),
    )


async def test_a_saga_that_is_rolled_back(town: Town) -> None:
    with pytest.raises(RolledBack, match="rolled back: not enough money") as caught:
        await asyncio.to_thread(town.client.run, town.saga(30, START + 1))
    assert (type(caught.value), town.bank.balance()) == (RolledBack, START)


async def test_a_saga_that_is_still_being_rolled_back(town: Town, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dtm, "WAIT_S", 0.1)
    town.is_closed = True
    with pytest.raises(RollingBack, match="being rolled back: not enough money"):
        await asyncio.to_thread(town.client.run, town.saga(30, START + 1))
    assert town.bank.balance() == START - 30


async def test_without_a_record_only_a_step_done_by_hand_is_compensated_unasked(town: Town) -> None:
    """The first action has no barrier, the second is done by hand, and the third never arrives."""
    saga, nowhere, give = Saga(gid="g"), f"{town.url}/nowhere", f"{town.url}/give"
    for action, amount in ((f"{town.url}/unguarded", 1), (nowhere, 2), (nowhere, 4)):
        saga.step(action, compensate=give, payload=amount)
    await asyncio.to_thread(town.client.submit, saga)
    await town.wait_for_failure("g", CallKey("02", "action"))
    await town.coordinator.repair("g", CallKey("02", "action"), "done", "ada", "by hand")
    await town.wait_for_failure("g", CallKey("03", "action"))
    await town.coordinator.roll_back("g", "ada")
    await town.wait_for_failure("g", CallKey("01", "compensate"))
    assert town.bank.balance() == START + 2
    [question] = (await town.coordinator.get("g")).questions()
    await town.coordinator.answer("g", question, "run", Operator("ada"))
    assert (await town.coordinator.wait("g", 60)).effects == "possible"  # 02 may be a duplicate
    assert town.bank.balance() == START + 1 + 2


async def test_a_saga_that_an_operator_stops(town: Town) -> None:
    town.is_closed = True
    saga = town.saga(30, START + 1)
    running = asyncio.create_task(asyncio.to_thread(town.client.run, saga))
    await town.wait_for_balance(START - 30)
    await town.coordinator.stop(saga.gid, "ada")
    with pytest.raises(Stopped, match="ended as it was: "):
        await running
    with pytest.raises(Stopped):
        await asyncio.to_thread(town.client.submit, saga)
    assert (await asyncio.to_thread(town.client.find, saga.gid)).is_stopped
    assert town.bank.balance() == START - 30


async def test_a_stopped_tcc_is_not_reported_as_rolling_back(town: Town) -> None:
    loop = asyncio.get_running_loop()

    def book() -> None:
        with town.client.tcc(Tcc(gid="g")) as tries:
            tries.call(*(f"{town.url}/{path}" for path in ("take", "keep", "give")), 30)
            asyncio.run_coroutine_threadsafe(town.coordinator.stop("g", "ada"), loop).result()
            raise RollingBack("g", "a try has failed")

    with pytest.raises(Stopped):
        await asyncio.to_thread(book)


async def test_what_blocks_does_not_block_the_event_loop(town: Town) -> None:
    """The service could not answer the calls for its own transaction."""
    with pytest.raises(RuntimeError, match="use Coordinator, and await"):
        town.client.run(town.saga(30))
    with pytest.raises(RuntimeError, match="use Coordinator, and await"), town.client.tcc():
        pass


async def test_tries_are_confirmed_or_cancelled(town: Town) -> None:
    def book(*amounts: int) -> list[int]:
        with town.client.tcc(Tcc(retry_interval_s=1)) as tries:
            urls = [f"{town.url}/{path}" for path in ("take", "keep", "give")]
            return [tries.call(*urls, amount) for amount in amounts]

    assert await asyncio.to_thread(book, 30, 40) == [30, 40]
    with pytest.raises(RollingBack, match="being rolled back: not enough money"):
        await asyncio.to_thread(book, 10, START + 1)
    await town.wait_for_balance(START - 70)


async def test_a_message_is_sent_exactly_if_its_local_transaction_commits(town: Town) -> None:
    def take(cursor: sqlite3.Cursor) -> str:
        cursor.execute("UPDATE account SET balance = balance - 30")
        return "taken"

    def refuse(cursor: sqlite3.Cursor) -> None:
        take(cursor)
        raise Refused("not enough money")

    def message(gid: str) -> Message:
        return Message(gid=gid, check_back=f"{town.url}/check").step(f"{town.url}/take", payload=20)

    assert await asyncio.to_thread(town.client.send, message("a"), town.bank.connect, take) == "taken"
    with pytest.raises(Refused):
        await asyncio.to_thread(town.client.send, message("b"), town.bank.connect, refuse)
    await town.wait_for_balance(START - 50)
    assert await asyncio.to_thread(town.client.find, "b") == Found("failed", "not enough money")


def lose_barrier_rows(town: Town) -> None:
    with closing(town.bank.connect()) as connection:
        connection.cursor().execute("DELETE FROM dtm_barrier")
        connection.commit()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", [Tcc, Xa])
async def test_a_committed_block_says_so_once_the_ack_policy_is_met(town: Town, kind: Any) -> None:
    runs = []

    def book() -> None:
        with getattr(town.client, kind.KIND)(kind(gid="g")):
            runs.append("block")
            town.ack = UNMET

    for _ in range(2):
        with pytest.raises(PolicyUnmet):
            await asyncio.to_thread(book)
    town.ack = MET
    with pytest.raises(Rejected, match="already committed") as caught:
        await asyncio.to_thread(book)
    assert (type(caught.value), runs) == (AlreadyCommitted, ["block"])


@pytest.mark.parametrize(
    ("error", "raised"), [(RollingBack("g", "too late"), AlreadyCommitted), (KeyError(), KeyError)]
)
async def test_another_attempt_commits_during_the_block(town: Town, error: Exception, raised: Any) -> None:
    def book() -> None:
        with town.client.tcc(Tcc(gid="g")):
            with town.client.tcc(Tcc(gid="g")):
                pass
            raise error

    with pytest.raises(raised, match="committed"):
        await asyncio.to_thread(book)


async def test_a_retried_message_returns_its_result_and_never_runs_its_work_again(town: Town) -> None:
    runs = []

    def work(cursor: sqlite3.Cursor) -> date:
        runs.append("work")
        return date(2020, 1, len(runs))

    async def send(amount: int = 20) -> date:
        message = Message(gid="g", check_back=f"{town.url}/check").step(f"{town.url}/take", payload=amount)
        return await asyncio.to_thread(town.client.send, message, town.bank.connect, work)

    assert await send() == await send() == date(2020, 1, 1)
    await town.coordinator.wait("g", 60)
    with pytest.raises(Rejected, match="another transaction"):
        await send(21)
    lose_barrier_rows(town)
    with pytest.raises(AlreadyCommitted, match="its result cannot be read"):
        await send()
    assert (runs, town.bank.balance()) == (["work"], START - 20)


async def test_a_lost_try_needs_attention_at_once(town: Town) -> None:
    def book() -> None:
        with town.client.tcc(Tcc(gid="g")) as tries:
            tries.call(f"{town.url}/keep", f"{town.url}/take", payload=30)
            lose_barrier_rows(town)

    await asyncio.to_thread(book)
    async with asyncio.timeout(60):
        while not (why := (await town.coordinator.get("g")).attention()):  # noqa: ASYNC110 - no event tells
            await asyncio.sleep(0.01)
    assert "database does not have the try" in why and "tx done ID 01/confirm" in why
    assert town.bank.balance() == START and "?require_try=0" in why
    await town.coordinator.repair(
        "g", CallKey("01", "confirm"), "redirect", "ada", "why", f"{town.url}/take?require_try=0"
    )
    assert (await town.coordinator.wait("g", 60)).has_succeeded
    assert town.bank.balance() == START - 30

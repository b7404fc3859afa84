"""Programs without an event loop, with the real coordinator and a service of their own."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from coordinator.api import dtm
from quorumlog import (
    Found,
    Message,
    Refused,
    RolledBack,
    RollingBack,
    Stopped,
    Tcc,
)
from tests.library.bank import START, Bank
from tests.library.town import Town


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

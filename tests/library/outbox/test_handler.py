"""A consumer's function, and the batches in which it runs. databases/test_handlers.py has other databases."""

from __future__ import annotations

import asyncio
import sqlite3
from dataclasses import dataclass
from decimal import Decimal
from functools import partial

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from quorumlog import outbox, outcomes
from quorumlog.outbox import batches
from quorumlog.outbox.inbox import Record
from tests.library.outbox.scripted_broker import Reader, account, consume, consuming, orders, record, sizes
from tests.support.outbox_producer import until

__all__ = ["account", "sizes"]

pytestmark = pytest.mark.usefixtures("sizes")


@pytest.mark.parametrize("keys", [1, 7, 150])
async def test_messages_share_commits_and_keep_the_order_of_their_keys(account, sizes, keys):
    await consume(account, *orders(150, keys, m70="refuse", m90="fail"), function=account.pay)
    assert sorted(account.paid(), key=lambda n: n % keys) == sorted(
        {*range(150)} - {70, 90}, key=lambda n: n % keys
    )
    assert {number: each.cause for number, each in account.reversals.items()} == {70: "refused", 90: "failed"}
    assert len(account.payloads) == 150 + 2, "only the failure is repeated"
    assert len(sizes) < 40 and max(sizes) <= batches.MESSAGES_MAX
    assert [outcomes(account.connect, f"m{n}@account")[0].state for n in (69, 70)] == ["done", "refused"]


async def test_a_message_that_fails_once_is_not_overtaken(account):
    errors = [OSError("outage")]

    def pay(cursor, order):
        if order[0] == 30 and errors:
            raise errors.pop()
        account.pay(cursor, order)

    await consume(account, *orders(40), function=pay)
    assert account.paid() == list(range(40))


async def test_without_reverse_a_refusal_is_retried_and_blocks_only_its_key(account):
    async with consuming(account, Reader(*orders(40, 2, m21="refuse")), function=account.pay, reverses=False):
        await until(lambda: len(account.paid()) == 30 and account.payloads.count([21, "refuse"]) > 3)
    [stuck] = account.status().stuck
    assert (stuck.id, stuck.reason, stuck.behind) == ("m21@account", "refused: 余额不足", 9)


async def test_a_batch_ends_when_its_time_is_up(account, monkeypatch):
    monkeypatch.setattr(batches, "BATCH_S_MAX", 0.0)
    visible = []

    def pay(cursor, order):
        visible.append(len(account.paid()))
        account.pay(cursor, order)

    await consume(account, *orders(30, 3), function=pay)
    assert visible == list(range(30))


async def test_a_commit_that_fails_counts_only_against_its_cause(account):
    def connect(opened=account.connect):
        connection = opened()
        connection.execute("PRAGMA foreign_keys = ON")
        return connection

    def pay(cursor, order):
        account.pay(cursor, order)
        if order[1] == "orphan":
            cursor.execute("INSERT INTO tree VALUES (1, 2)")

    account.execute(
        "CREATE TABLE tree (id PRIMARY KEY, parent REFERENCES tree DEFERRABLE INITIALLY DEFERRED)"
    )
    account.connect = connect
    await consume(account, *orders(40, 2, m30="orphan"), function=pay, failures_max=1)
    assert (sorted(account.paid()), list(account.reversals)) == (sorted({*range(40)} - {30}), [30])


async def test_an_error_of_the_database_in_a_batch_is_not_counted(account):
    errors = [sqlite3.OperationalError("another message has the lock")]

    def pay(cursor, order):
        account.pay(cursor, order)
        if order[0] == 30 and errors:
            raise errors.pop()

    await consume(account, *orders(40), function=pay, failures_max=1)
    assert (account.paid(), len(account.payloads)) == (list(range(40)), 41)


@pytest.mark.parametrize("number", [0, 30])
@pytest.mark.parametrize("then", ["commit", "commit and fail", "rollback"])
async def test_a_function_that_ends_its_transaction_harms_no_other_message(account, number, then, caplog):
    def pay(cursor, order):
        account.pay(cursor, order)
        if order[0] == number:
            getattr(cursor.connection, then.split()[0])()
            assert "fail" not in then

    records = [each._replace(key=b"own") if each.id == b"m%d" % number else each for each in orders(40, 40)]
    async with consuming(account, Reader(*records), function=pay):
        await until(lambda: account.states().count("sent") == 39 and account.status().stuck)
        expected = "must neither commit nor roll back" if then == "rollback" else "has committed by itself"
        await until(lambda: expected in account.status().stuck[0].reason)
    assert sorted(account.paid()) == [n for n in range(40) if n != number or then != "rollback"]
    assert not account.reversals


async def test_it_gets_a_typed_payload_and_may_ask_for_the_rest(account):
    @dataclass
    class Order:
        yuan: Decimal

    def pay(cursor, order, message):
        seen.append((order, message))
        return object()

    seen, pay.__annotations__ = [], {"order": Order}
    long, headers = "x" * 300, {"type": "paid & é", "count": 3, "raw": b"\xff"}
    records = [
        Record(b"a b", "张".encode(), b'{"yuan": 1.10}', headers),
        Record(long.encode(), b"\xff", b'{"yuan": 2}', {}),
        Record(b"c", b"", b'{"yuan": 3}', {}),
        Record(b"d", b"", b"[4]", {}),
        Record(b"e", b"e", b'{"yuan": 5}', {}),
    ]
    await consume(account, *records, function=pay)
    assert seen == [
        (Order(Decimal("1.10")), ("a b", "张", {"type": "paid & é", "count": "3", "raw": "\udcff"})),
        (Order(Decimal(2)), (long, "\udcff", {})),
        (Order(Decimal(3)), ("c", "", {})),
        (Order(Decimal(5)), ("e", "e", {})),
    ]
    assert account.reversals[4].reason.startswith("the payload is ")


async def test_headers_that_no_column_holds_make_a_message_unreadable(account):
    await consume(account, record(1, headers={"large": "x" * 70_000}), left=1, function=account.pay)
    assert "its headers need over" in account.status().stuck[0].reason


async def test_an_asynchronous_function(account, tmp_path, sizes):
    async def pay(connection, order):
        await connection.execute(text("INSERT INTO paid VALUES (:n, :n)"), {"n": order[0]})

    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/account.db")
    await consume(account, *orders(40), function=pay, connect=engine)
    await engine.dispose()
    assert account.paid() == list(range(40)) and max(sizes) > 1


async def test_a_function_that_raises_a_cancellation_fails_only_its_own_message(account, tmp_path):
    async def pay(connection, order):
        await connection.execute(text("INSERT INTO paid VALUES (:n, :n)"), {"n": order[0]})
        if order[0] == 10:
            raise asyncio.CancelledError  # as when it awaits a task that somebody has cancelled

    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/account.db")
    await consume(account, *orders(20, 2), function=pay, connect=engine, failures_max=1)
    await engine.dispose()
    assert (sorted(account.paid()), list(account.reversals)) == (sorted({*range(20)} - {10}), [10])


@pytest.mark.filterwarnings("ignore:coroutine")
async def test_a_function_that_does_not_fit_its_driver_reverses_nothing(account, caplog):
    async def pay(cursor, order):
        calls.append(order)

    calls = []
    async with consuming(account, Reader(record(1)), function=pay, failures_max=1):
        await until(lambda: account.status().stuck)
    assert "define the work with `def`" in caplog.text
    assert (account.states(), calls) == (["waiting"], [])


@pytest.mark.parametrize("function", [lambda order: None, lambda a, b, c, d: None, 7])
def test_a_function_with_other_parameters_is_refused(function):
    with pytest.raises(TypeError, match=r"takes \(handle, payload\)"):
        outbox.Consumer(partial(sqlite3.connect, ":memory:"), "kafka://a", function, name="n")

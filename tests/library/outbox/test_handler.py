"""A consumer's function, alone and in shared transactions. databases/test_handlers.py has other databases."""

import asyncio
import logging
import sqlite3
import threading
from contextvars import ContextVar
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from typing import Annotated

import pytest
from pydantic import AfterValidator, BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from quorumlog import Refused, outbox, outcomes
from quorumlog.outbox.brokers.interface import Record
from quorumlog.outbox.consumer import handlers
from tests.library.outbox.scripted_broker import (
    Reader,
    account,
    consume,
    consuming,
    orders,
    record,
    shares,
    sizes,
)
from tests.support.outbox_producer import until

__all__ = ["account", "shares", "sizes"]

in_both_modes = pytest.mark.usefixtures("shares")


@pytest.mark.slow
@pytest.mark.parametrize("keys", [1, 7, 80])
async def test_messages_keep_the_order_of_their_keys(account, shares, sizes, keys):
    await consume(account, *orders(80, keys, m40="refuse", m50="fail"), function=account.pay, concurrency=8)
    by_key = partial(sorted, key=lambda number: number % keys)
    assert by_key(account.paid()) == by_key({*range(80)} - {40, 50})
    assert {number: each.cause for number, each in account.reversals.items()} == {40: "refused", 50: "failed"}
    assert sum(what != "fail" for _, what in account.payloads) == 79, "only the failure is repeated"
    assert 1 < max(sizes) <= handlers.MESSAGES_MAX if shares else not sizes
    assert [outcomes(account.connect, f"m{n}@account")[0].state for n in (39, 40)] == ["done", "refused"]


@pytest.mark.sampled(cases=1)
async def test_a_refusal_in_an_exception_group_is_not_retried(account, shares):
    def pay(cursor, order):
        try:
            account.pay(cursor, order)
        except Refused as refusal:
            raise ExceptionGroup("tasks", [refusal]) from None

    await consume(account, *orders(20, 2, m7="refuse"), function=pay)
    assert {number: each.cause for number, each in account.reversals.items()} == {7: "refused"}
    assert len(account.payloads) == len(account.paid()) + 1 == 20


async def test_by_default_a_message_sees_the_commits_and_none_of_the_state_of_earlier_ones(account):
    def pay(cursor, order):
        seen.append((len(account.paid()), tenant.get()))
        connections.append(cursor.connection)
        tenant.set(order[0])
        account.pay(cursor, order)

    seen, connections, tenant = [], [], ContextVar("tenant", default=None)
    await consume(account, *orders(20), function=pay)
    assert seen == [(number, None) for number in range(20)]
    assert len(set(connections)) == 20


@pytest.mark.slow
@in_both_modes
async def test_a_message_that_fails_once_is_not_overtaken(account):
    errors = [OSError("outage")]

    def pay(cursor, order):
        if order[0] == 30 and errors:
            raise errors.pop()
        account.pay(cursor, order)

    await consume(account, *orders(40), function=pay)
    assert account.paid() == list(range(40))


@pytest.mark.slow
@in_both_modes
async def test_without_reverse_a_refusal_is_retried_and_blocks_only_its_key(account):
    async with consuming(account, Reader(*orders(40, 2, m21="refuse")), function=account.pay, reverses=False):
        await until(lambda: len(account.paid()) == 30 and account.payloads.count([21, "refuse"]) > 3)
    [stuck] = account.status().stuck
    assert (stuck.id, stuck.reason, stuck.behind) == ("m21@account", "refused: 余额不足", 9)


@pytest.mark.slow
async def test_a_batch_ends_when_its_time_is_up(account, sizes, monkeypatch):
    monkeypatch.setattr(handlers, "BATCH_S_MAX", 0.0)
    visible = []

    def pay(cursor, order):
        visible.append(len(account.paid()))
        account.pay(cursor, order)

    await consume(account, *orders(30, 3), function=pay, share_transactions=True)
    assert visible == list(range(30)) and sizes


@pytest.mark.slow
@in_both_modes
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


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("wrapper", [RuntimeError, Refused])
async def test_an_error_of_the_database_in_a_batch_is_not_counted(account, sizes, wrapper):
    errors = [sqlite3.OperationalError("another message has the lock")]

    def pay(cursor, order):
        account.pay(cursor, order)
        if order[0] == 30 and errors:
            raise wrapper("cannot book the payment") from errors.pop()

    await consume(account, *orders(40), function=pay, failures_max=1, share_transactions=True)
    assert (account.paid(), len(account.payloads)) == (list(range(40)), 41)


@pytest.mark.slow
@in_both_modes
async def test_a_database_that_cannot_be_reached_counts_against_no_message(account, monkeypatch):
    monkeypatch.setattr("quorumlog._protocol.circuit_breaker.BACKOFF_S_MAX", 0.05)

    def connect():
        if threading.current_thread().name == "outbox handler" and errors:
            raise errors.pop()
        return account.connect()

    errors = [OSError("connection refused") for _ in range(10)]
    await consume(account, *orders(10, 2), function=account.pay, connect=connect, failures_max=1)
    assert (sorted(account.paid()), errors) == (list(range(10)), [])


@pytest.mark.slow
async def test_a_message_that_is_being_given_up_joins_no_batch(account, sizes):
    await consume(account, *orders(9, 9), function=account.pay)
    for table in ("paid", "dtm_barrier"):
        account.execute(f"DELETE FROM {table}")  # noqa: S608
    account.execute(
        "UPDATE quorumlog_outbox SET is_open = 1, due_unix_ms = 0,"
        " state = CASE WHEN id = 'm4@account' THEN 'asking' ELSE 'waiting' END"
    )
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(handlers.Handler, "cost", lambda _: 1)  # one poll claims all
        await consume(account, function=account.pay, share_transactions=True, concurrency=8)
    assert (list(account.reversals), 4 in account.paid(), max(sizes)) == ([4], False, 4)


@pytest.mark.slow
@in_both_modes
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
    assert account.reversals[4].cause == "failed"


class Basket(BaseModel):
    yuan: int
    gifts: dict[str, int]
    card: Annotated[str, AfterValidator(int)]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("reverses", [True, False])
async def test_a_payload_that_does_not_fit_is_logged_with_its_fields_and_no_value(account, caplog, reverses):
    def pay(cursor, basket: Basket):
        pytest.fail("it must not be called")

    body = b'{"yuan": "secret", "gifts": {"secret": null}, "card": "secret"}'
    records = [record(number, key=b"k%d" % number, body=body) for number in range(3)]
    async with consuming(account, Reader(*records), function=pay, reverses=reverses, failures_max=10_000):
        await until(lambda: len(account.status().stuck) == 3)
    [logged] = caplog.records
    assert logged.levelno == logging.ERROR and "secret" not in caplog.text
    assert logged.getMessage().endswith("yuan (int_parsing), gifts.* (int_type), card (value_error)")
    assert account.states() == ["waiting"] * 3


@pytest.mark.slow
@in_both_modes
async def test_a_payload_that_only_the_next_deploy_knows_is_not_reversed(account):
    def old_pay(cursor, order: Basket):
        pass

    async with consuming(account, Reader(*orders(6, 3)), function=old_pay, failures_max=10_000):
        await until(lambda: sum(each.failures > 1 for each in account.status().stuck) == 3)
    await consume(account, function=account.pay)
    assert (sorted(account.paid()), account.reversals) == (list(range(6)), {})


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("statements", "counts"),
    [
        (["INSERT INTO once VALUES (1)"] * 2, True),
        (["SELECT zeroblob(2000000000)"], True),
        (["SELECT ?"], True),
        (["SELECT missing FROM once"], False),
        (["PRAGMA max_page_count = 1", "INSERT INTO once VALUES (zeroblob(1000000))"], False),
    ],
    ids=[
        "a duplicate key",
        "a value that is too large",
        "no value for the driver",
        "a missing column",
        "a full disk",
    ],
)
async def test_an_error_of_the_database_counts_only_if_it_is_about_the_data(
    account, statements, counts, caplog
):
    def pay(cursor, order):
        account.pay(cursor, order)
        for each in statements if len(account.payloads) < 3 else ():
            cursor.execute(each)

    account.execute("CREATE TABLE once (number UNIQUE)")
    await consume(account, record(1), function=pay, failures_max=1)
    assert (account.paid(), list(account.reversals)) == (([], [1]) if counts else ([1], []))
    assert caplog.records[0].levelno == logging.ERROR


async def test_headers_that_no_column_holds_make_a_message_unreadable(account):
    await consume(account, record(1, headers={"large": "x" * 70_000}), left=1, function=account.pay)
    assert "its headers need over" in account.status().stuck[0].reason


@pytest.mark.slow
async def test_an_asynchronous_function(account, tmp_path, shares, sizes):
    async def pay(connection, order):
        await connection.execute(text("INSERT INTO paid VALUES (:n, :n)"), {"n": order[0]})

    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/account.db")
    await consume(account, *orders(40), function=pay, connect=engine)
    await engine.dispose()
    assert account.paid() == list(range(40)) and bool(sizes) == shares


@pytest.mark.slow
@in_both_modes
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

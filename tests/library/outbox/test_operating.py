"""What a team needs to run a consumer: tracebacks, a probe, a way back for dropped messages, and clean-up."""

import json
import logging
import sqlite3
import threading

import pytest

from quorumlog import Barrier, outbox
from quorumlog.outbox.brokers import kafka_reader
from quorumlog.outbox.consumer import handlers, loop
from tests.library.outbox.kafka_broker import QUIET, kafka, mock
from tests.library.outbox.scripted_broker import Reader, account, consume, consuming, orders, record
from tests.support.outbox_producer import until
from tests.support.ports import free_port
from tests.support.servers.kafka import PRODUCE

__all__ = ["account", "mock"]


@pytest.mark.slow
async def test_each_kind_of_failure_is_logged_once_with_its_traceback_and_its_place(account, caplog):
    def parse(text):
        return json.loads(text)

    def pay(cursor, order):
        if order[0] % 3 == 0:
            parse("x")
        if order[0] % 3 == 1:
            json.loads("y")
        raise ValueError("long " * 100)

    async with consuming(account, Reader(*orders(6, 6)), function=pay, reverses=False):
        await until(lambda: sum(each.failures > 1 for each in account.status().stuck) == 6)
    lines = [parse.__code__.co_firstlineno + offset for offset in (1, 7, 8)] * 2
    places = [each.reason.rpartition(" ")[2] for each in account.status().stuck]
    assert places == [f"(test_operating.py:{line})" for line in lines]
    logged = [(each.levelno, each.exc_info[0]) for each in caplog.records]
    assert logged == [
        (logging.ERROR, kind) for kind in (json.JSONDecodeError, json.JSONDecodeError, ValueError)
    ]


# --- the probe ----------------------------------------------------------------------------------------------


async def test_a_consumer_reports_a_broker_that_is_down_until_it_returns(account, mock, monkeypatch):
    monkeypatch.setattr(kafka_reader, "_STATISTICS_MS", 50)
    settings = mock.settings | {"reconnect.backoff.max.ms": 100}
    mock.produce("orders", b"ann", b'[1, "pay"]', b"header")
    consumer = account.consumer("kafka://orders", function=account.pay, kafka=settings)
    assert consumer.problem() == "it is not running"
    async with consumer:
        await until(lambda: account.paid() and not consumer.problem())
        mock.set_up(False)
        await until(lambda: consumer.problem().startswith("the broker cannot be read: no connection"))
        mock.set_up(True)
        await until(lambda: not consumer.problem())  # without a new record
    assert consumer.problem() == "it is not running"


@pytest.mark.slow
async def test_a_relay_reports_a_broker_that_takes_nothing(producer):
    producer.add("kafka://orders", [1])
    settings = {"bootstrap.servers": f"127.0.0.1:{free_port()}"} | QUIET
    async with producer.relay(timeout_s=0.1, kafka=settings) as relay:
        await until(lambda: relay.problem().startswith("the broker has not taken the last message: kafka://"))


@pytest.mark.slow
async def test_a_message_that_is_too_large_is_no_problem_of_the_relay(producer, mock):
    mock.fail(PRODUCE, kafka.KafkaError.MSG_SIZE_TOO_LARGE, times=1000)
    producer.add("kafka://orders", [1])
    async with producer.relay(kafka={"bootstrap.servers": mock.address} | QUIET) as relay:
        await until(lambda: producer.status().stuck)
        assert relay.problem() == ""


@pytest.mark.parametrize("table", ["quorumlog_outbox", "dtm_barrier"])
async def test_it_reports_a_database_that_fails(account, table):
    account.execute(f"ALTER TABLE {table} RENAME TO elsewhere")
    async with consuming(account, Reader(), function=account.pay) as consumer:
        await until(lambda: consumer.problem().startswith("the database") and table in consumer.problem())
        account.execute(f"ALTER TABLE elsewhere RENAME TO {table}")
        await until(lambda: not consumer.problem())


async def test_it_reports_a_database_that_hangs(producer):
    answers = threading.Event()
    async with outbox.Relay(
        lambda: answers.wait(60) and producer.connect(), timeout_s=0.1, poll_s=0.01
    ) as relay:
        await until(lambda: relay.problem().startswith("the database has not answered"))
        answers.set()
        await until(lambda: not relay.problem())


async def test_it_reports_that_no_thread_is_free(account):
    returns = threading.Event()
    options = {"function": lambda *_: returns.wait(60), "timeout_s": 0.1}
    async with consuming(account, Reader(record(1)), **options) as consumer:
        await until(lambda: consumer.problem().startswith("no thread is free"))
        returns.set()
        await until(lambda: not consumer.problem())


@pytest.mark.slow
@pytest.mark.parametrize("concurrency", [1, 8])
async def test_a_message_that_keeps_ending_the_process_is_left_as_the_only_one_stuck(
    account, concurrency, monkeypatch
):
    """It is the oldest, and all leases have expired whenever the process starts again."""

    async def run_until_it_crashes(reader):
        def connect():
            if has_crashed.is_set():
                raise sqlite3.OperationalError("the process has ended")
            return account.connect()

        def pay(cursor, order):
            if order[0] == 0:
                has_crashed.set()
                raise SystemExit
            account.pay(cursor, order)

        has_crashed = threading.Event()

        def has_ended():
            return has_crashed.is_set() or account.status().waiting == 1 < len(account.states())

        account.execute("UPDATE quorumlog_outbox SET due_unix_ms = due_unix_ms - 1000000 WHERE is_open = 1")
        options = {"connect": connect, "failures_max": 1, "concurrency": concurrency}
        async with consuming(account, reader, function=pay, **options):
            await until(has_ended)

    monkeypatch.setattr(handlers.Handler, "cost", lambda _: 1)  # one poll claims all
    reader = Reader(*orders(8, 8))
    for _ in range(4):
        await run_until_it_crashes(reader)
    [stuck] = account.status().stuck
    assert (stuck.id, stuck.failures) == ("m0@account", 0) and "the process has ended" in stuck.reason
    assert (account.paid(), account.status().waiting) == (list(range(1, 8)), 1)


# --- dropped messages ---------------------------------------------------------------------------------------


async def drop_when_stuck(account, *records, **options):
    async with consuming(account, Reader(*records), function=account.pay, **options):
        await until(lambda: account.status().stuck)
    assert outbox.drop(account.connect, "m1@account")


async def test_a_dropped_message_is_reopened_only_on_request_and_goes_behind_its_key(account):
    await drop_when_stuck(account, record(1, "fail"), record(2), reverses=False)
    assert not outbox.retry(account.connect, "m1@account")
    assert [outbox.retry(account.connect, "m1@account", dropped=True) for _ in range(2)] == [True, True]
    await consume(account, function=lambda cursor, order: account.pay(cursor, [order[0], "pay"]))
    assert (account.paid(), account.states()) == ([2, 1], ["sent"] * 2)
    assert not outbox.retry(account.connect, "m1@account", dropped=True)


async def test_a_message_that_took_effect_before_it_was_dropped_does_not_again(account):
    await consume(account, record(1), function=account.pay)
    account.execute("UPDATE quorumlog_outbox SET state = 'dropped'")
    assert outbox.retry(account.connect, "m1@account", dropped=True)
    await consume(account, function=account.pay)
    assert (len(account.payloads), account.states()) == (1, ["sent"])


@pytest.mark.parametrize(
    "message", [record(1, "refuse"), record(1, body=b"{")], ids=["reversing", "unreadable"]
)
async def test_a_message_that_must_not_be_delivered_stays_dropped(account, message):
    await drop_when_stuck(account, message, reverse=f"{account.url}/mistyped")
    assert not outbox.retry(account.connect, "m1@account", dropped=True)
    assert account.states() == ["dropped"]


# --- forgetting ---------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_it_forgets_only_the_old_ids_of_its_own_finished_messages(account, monkeypatch):
    def rows():
        return set(account.select("SELECT gid, branch_id FROM dtm_barrier"))

    monkeypatch.setattr(loop, "CLEANUP_PAGE_ROWS", 3)
    long = "x" * 125  # its id in the outbox table is a digest
    await consume(account, record(1), record(2, "refuse"), record(3), record(4), function=account.pay)
    await consume(account, record(5, id=long.encode(), key=b"bob"), function=account.pay, reverses=False)
    await consume(account, record(1), function=account.pay, name="other")
    Barrier("s1", "saga", "account", "action").call(account.connect, lambda _: None)
    Barrier("m1@account", "msg", "02", "action").call(account.connect, lambda _: None)  # the producer's
    account.execute("UPDATE quorumlog_outbox SET state = 'dropped' WHERE id = 'm3@account'")
    account.execute(
        "UPDATE quorumlog_outbox SET is_open = 1, due_unix_ms = 1e15 WHERE message_key = 'bob@account'"
    )
    account.execute("UPDATE dtm_barrier SET created_unix_s = 0 WHERE gid NOT LIKE 'm4%'")
    before = rows()
    await consume(account, function=account.pay, left=1)
    assert rows() == before, "nothing is deleted unless the service asks"

    forgotten = {("m1", "account"), ("m1@account", "00"), ("m2", "account"), ("m2@account", "00")}
    steps = []
    step = loop.BarrierCleaner._step
    monkeypatch.setattr(loop.BarrierCleaner, "_step", lambda self, db: steps.append(self) or step(self, db))
    async with consuming(account, Reader(), function=account.pay, forget_after_s=3600):
        await until(lambda: len(steps) > 2 and not steps[0]._cursor)  # it has passed the last page
    assert before - rows() == forgotten

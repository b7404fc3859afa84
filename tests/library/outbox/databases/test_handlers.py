"""A consumer's function with each database and driver, and among transactions that run at the same time."""

import asyncio
import inspect
import threading
from contextlib import closing
from functools import partial
from itertools import count

import asyncpg
import pytest
from psycopg_pool import ConnectionPool
from sqlalchemy import QueuePool, create_engine

from quorumlog import Refused, outbox
from quorumlog.databases import base
from quorumlog.outbox.consumer import handlers, loop
from quorumlog.outbox.consumer import loop as consumer
from quorumlog.outbox.relay import leases
from tests.library.databases.shop import SOURCES, close, sql
from tests.library.outbox.account import Account
from tests.library.outbox.scripted_broker import Reader, consume, consuming, orders, shares, sizes
from tests.support.outbox_producer import until
from tests.support.ports import free_port
from tests.support.servers import Postgres

__all__ = ["shares", "sizes"]

pytestmark = pytest.mark.slow


@pytest.fixture
async def account(request, servers, monkeypatch):
    """Its `source` is that of the driver."""
    monkeypatch.setattr(leases, "BACKOFF_S_MAX", 0.0)
    monkeypatch.setattr(consumer, "RETRY_S_MAX", 0.005)
    kind, open_source = SOURCES[getattr(request, "param", "psycopg")]
    server = servers(kind)
    drop = "DROP TABLE IF EXISTS quorumlog_outbox, dtm_barrier, paid"
    server.execute(drop)
    async with Account(server.connect).serve() as serving:
        serving.source, serving.is_postgres = open_source(server), isinstance(server, Postgres)
        yield serving
        await close(serving.source)
    server.execute("DROP TABLE quorumlog_outbox, paid")


def paying():
    """Return a function for any driver. What happens to an order may also be a statement."""
    places = count()

    def end(what):
        if what == "refuse":
            raise Refused("no money")
        if what == "fail":
            raise OSError("outage")

    def pay(handle, order):
        number, what = order
        inserting = sql(f"INSERT INTO paid VALUES ({next(places)}, {number})")(handle)  # noqa: S608
        statement = sql(what if what[0].isupper() else "UPDATE paid SET place = 0 WHERE 1 = 0")

        async def finish():
            await inserting
            await statement(handle)
            end(what)

        if inspect.isawaitable(inserting):
            return finish()
        statement(handle) if what[0].isupper() else end(what)
        return None

    return pay


@pytest.mark.parametrize("account", SOURCES, indirect=True)
async def test_each_driver(account, shares, sizes, caplog):
    records = orders(60, 2, m20="refuse", m31="fail", m45="INSERT INTO paid VALUES (0, 1e30)")
    await consume(account, *records, function=paying(), connect=account.source, failures_max=2)
    expected = [number for number in range(60) if number not in (20, 31, 45)]
    assert sorted(account.paid(), key=lambda n: n % 2) == sorted(expected, key=lambda n: n % 2)
    causes = {number: each.cause for number, each in account.reversals.items()}
    assert causes == {20: "refused", 31: "failed", 45: "failed"}
    assert bool(sizes) == (shares and account.is_postgres)
    assert caplog.text.count("do not share transactions") == (shares and not account.is_postgres)


@pytest.mark.parametrize("account", SOURCES, indirect=True)
async def test_a_message_whose_connection_is_lost_once_is_not_overtaken(account):
    def pay_or_die(handle, order):
        return pay(handle, [order[0], deaths.pop() if order[0] == 3 and deaths else "pay"])

    kill = "SELECT pg_terminate_backend(pg_backend_pid())" if account.is_postgres else "KILL CONNECTION_ID()"
    pay, deaths = paying(), [kill]
    await consume(account, *orders(9, 9), function=pay_or_die, connect=account.source)
    assert (account.paid(), deaths) == (list(range(9)), [])


@pytest.mark.parametrize("account", ["psycopg", "asyncpg", "pymysql", "mysql pymysql"], indirect=True)
async def test_three_processes_run_each_partition_one_at_a_time_and_in_order(account, shares):
    records = [each._replace(partition=n % 3) for n, each in enumerate(orders(300, 30))]
    options = {"function": paying(), "connect": account.source}
    await asyncio.gather(*(consume(account, *records, **options) for _ in range(3)))
    by_partition = partial(sorted, key=lambda number: number % 3)
    assert by_partition(account.paid()) == by_partition(range(300))


async def test_a_call_that_hangs_holds_its_partition_and_another_process_runs_the_others(account):
    def hang(cursor, order):
        account.pay(cursor, order)
        if order[0] == 4:
            release.wait(120)

    release, options = threading.Event(), {"function": hang, "timeout_s": 0.5}
    reader = Reader(*(each._replace(partition=n % 2) for n, each in enumerate(orders(20, 20))))
    async with consuming(account, reader, **options), consuming(account, Reader(), **options):
        try:
            await until(lambda: len(account.paid()) >= 12 and "lock timeout" in str(account.status().stuck))
            assert sorted(account.paid()) == sorted([0, 2, *range(1, 20, 2)])
        finally:
            release.set()
        await until(account.is_done)
    assert [number for number in account.paid() if number % 2 == 0] == list(range(0, 20, 2))


@pytest.mark.parametrize("account", SOURCES, indirect=True)
async def test_a_lost_connection_counts_against_no_message(account, shares):
    def pay_or_die(handle, order):
        return pay(handle, [order[0], deaths.pop() if order[0] == 10 and deaths else "pay"])

    kill = "SELECT pg_terminate_backend(pg_backend_pid())" if account.is_postgres else "KILL CONNECTION_ID()"
    pay, deaths = paying(), [kill] * 3
    await consume(account, *orders(20, 2), function=pay_or_die, connect=account.source, failures_max=1)
    assert (sorted(account.paid()), deaths) == (list(range(20)), [])


@pytest.mark.parametrize(
    "account", ["psycopg", "postgres session", "mysql pymysql", "mysql django"], indirect=True
)
async def test_a_lock_timeout_counts_against_no_message_even_if_it_is_wrapped(account, shares, monkeypatch):
    def pay(handle, order):
        try:
            sql("UPDATE paid SET place = place + 1")(handle)
        except Exception as error:
            raise RuntimeError("cannot book the payment") from error

    monkeypatch.setattr(base, "LOCK_TIMEOUT_S", 1)
    account.execute("INSERT INTO paid VALUES (0, 0)")
    with closing(account.connect()) as report:
        report.cursor().execute("SELECT * FROM paid FOR UPDATE")
        async with consuming(
            account, Reader(*orders(12, 3)), function=pay, connect=account.source, failures_max=1
        ):
            await until(lambda: len(account.status().stuck) == 3)
            report.commit()
            await until(account.is_done)
    assert (account.select("SELECT place FROM paid"), account.reversals) == ([(12,)], {})


@pytest.mark.parametrize("account", ["mysql pymysql"], indirect=True)
async def test_on_mysql_a_function_that_locks_and_then_reads_sees_the_last_commit(account, shares):
    def withdraw(cursor, order):
        has_begun.set()
        cursor.execute("SELECT 1 FROM paid WHERE place = 0 FOR UPDATE")
        cursor.execute("SELECT SUM(number) FROM paid")
        balances.append(cursor.fetchone()[0])

    has_begun, balances = threading.Event(), []
    account.execute("INSERT INTO paid VALUES (0, 100)")
    with closing(account.connect()) as web:
        web.cursor().execute("UPDATE paid SET number = 20")
        async with consuming(account, Reader(*orders(20, 20)), function=withdraw):
            await until(has_begun.is_set)
            web.commit()
            await until(account.is_done)
    assert balances == [20] * 20


@pytest.mark.parametrize("account", SOURCES, indirect=True)
async def test_a_function_that_commits_repeats_and_loses_nothing(account, shares):
    reader = Reader(*orders(40, 40, m30="COMMIT"))
    async with consuming(account, reader, function=paying(), connect=account.source):
        await until(lambda: account.states().count("sent") == 39)
        await until(lambda: "has committed by itself" in str(account.status().stuck))
    assert (sorted(account.paid()), account.reversals) == (list(range(40)), {})


@pytest.mark.parametrize("account", SOURCES, indirect=True)
@pytest.mark.parametrize("error", ["a check", "a procedure", "a missing column", "a full disk"])
async def test_an_error_of_the_database_counts_only_if_it_is_about_the_data(account, error):
    def pay_or_fail(handle, order):
        return pay(handle, [order[0], errors.pop() if errors else "pay"])

    def raising(state, number):
        if account.is_postgres:
            return f"DO 'BEGIN RAISE SQLSTATE ''{state}''; END'"
        return f"SIGNAL SQLSTATE '{state if number == 1644 else 'HY000'}' SET MYSQL_ERRNO = {number}"

    statements = {
        "a check": "INSERT INTO paid VALUES (0, -1)",
        "a procedure": raising("P0001" if account.is_postgres else "45000", 1644),
        "a missing column": "UPDATE paid SET missing = 1",
        "a full disk": raising("53100", 1114),
    }
    account.execute("ALTER TABLE paid ADD CHECK (number >= 0)")
    pay, errors = paying(), [statements[error]] * 3
    await consume(account, *orders(1), function=pay_or_fail, connect=account.source, failures_max=1)
    assert account.states() == ["reversed" if error in ("a check", "a procedure") else "sent"]


@pytest.mark.parametrize("account", ["asyncpg"], indirect=True)
async def test_a_second_connection_that_is_refused_does_not_count(account):
    async def pay(connection, order):
        if ports:
            await asyncpg.connect(host="127.0.0.1", port=ports.pop())

    ports = [free_port()] * 3
    await consume(account, *orders(1), function=pay, connect=account.source, failures_max=1)
    assert account.states() == ["sent"]


async def test_a_pool_without_a_free_connection_does_not_count(account):
    def pay(cursor, order):
        if next(calls) < 3:
            engine.connect()

    engine, calls = (
        create_engine("sqlite://", poolclass=QueuePool, pool_size=1, max_overflow=0, pool_timeout=0),
        count(),
    )
    with engine.connect():
        await consume(account, *orders(1), function=pay, failures_max=1)
    engine.dispose()
    assert account.states() == ["sent"]


async def test_a_function_can_borrow_a_second_connection_from_a_small_pool(account, servers):
    def pay(cursor, order):
        with pool.connection() as second:
            second.execute("SELECT pg_sleep(0.01)")

    with ConnectionPool(servers(Postgres).url) as pool:
        await consume(account, *orders(60, 60), function=pay, connect=pool, failures_max=1)
    assert account.states() == ["sent"] * 60


async def test_calls_that_hang_keep_one_thread_each_and_harm_no_other_key(account, shares):
    release, hung, pay = threading.Event(), [], paying()

    def hang(cursor, order):
        pay(cursor, order)
        if order[1] == "hang" and not release.is_set():
            hung.append(order[0])
            release.wait(120)

    records = orders(100, 100, m20="hang", m23="hang", m41="hang", m42="hang")
    async with consuming(
        account, Reader(*records), function=hang, timeout_s=3, failures_max=2, concurrency=8
    ):
        try:
            await until(lambda: len(account.paid()) == 96)
            await until(lambda: str(account.status().stuck).count("has still not returned") == 4)
        finally:
            release.set()
        await until(account.is_done)
    assert (sorted(hung), sorted(account.paid())) == ([20, 23, 41, 42], list(range(100)))


async def test_the_locks_of_a_batch_end_with_its_timeout(account, sizes):
    def pay(cursor, order):
        if order[0] == 20:
            release.wait(120)
        cursor.execute("UPDATE paid SET place = place + 1")

    release, options = threading.Event(), {"timeout_s": 2, "share_transactions": True, "concurrency": 8}
    account.execute("INSERT INTO paid VALUES (0, 0)")
    async with consuming(account, Reader(*orders(21)), function=pay, **options):
        try:
            await until(lambda: account.select("SELECT place FROM paid") == [(20,)])
        finally:
            release.set()
        await until(account.is_done)
    assert account.select("SELECT place FROM paid") == [(21,)] and sizes


@pytest.mark.parametrize("account", ["psycopg", "asyncpg"], indirect=True)
@pytest.mark.parametrize(("timeout_s", "statement_timeout"), [(1.5, "0"), (20, "1s")])
async def test_a_wait_for_a_lock_ends_before_other_timeouts(account, timeout_s, statement_timeout):
    account.execute("INSERT INTO paid VALUES (0, 0)")
    options = {"connect": account.source, "timeout_s": timeout_s, "failures_max": 1}
    with closing(account.connect()) as report:
        report.execute("SELECT * FROM paid FOR UPDATE")
        account.execute(f"ALTER ROLE test SET statement_timeout = '{statement_timeout}'")
        try:
            pay = sql("UPDATE paid SET place = place + 1")
            async with consuming(account, Reader(*orders(3, 3)), function=lambda db, _: pay(db), **options):
                await until(lambda: str(account.status().stuck).count("lock timeout") == 3)
                report.commit()
                await until(account.is_done)
        finally:
            account.execute("ALTER ROLE test RESET statement_timeout")
    assert (account.select("SELECT place FROM paid"), account.reversals) == ([(3,)], {})


@pytest.mark.parametrize(("error", "state"), [(None, "sent"), (OSError("too late"), "reversed")])
async def test_the_end_of_a_call_that_has_timed_out_is_what_counts(account, error, state):
    def pay(cursor, order):
        calls.append(release.wait(120))
        if error:
            raise error

    release, calls = threading.Event(), []
    async with consuming(account, Reader(*orders(1)), function=pay, timeout_s=0.5, failures_max=1):
        try:
            await until(lambda: "not returned" in str(account.status().stuck))
            assert account.states() == ["waiting"]
        finally:
            release.set()
        await until(account.is_done)
    assert (account.states(), len(calls)) == ([state], 1)


async def test_a_backlog_behind_a_function_that_slows_down_is_not_stuck(account, caplog, monkeypatch):
    monkeypatch.setattr(handlers, "WAIT_S_MAX", 0.01)
    monkeypatch.setattr(handlers.Handler, "cost", lambda _: 1)  # it claims more than it can begin
    await consume(account, *orders(40, 40), function=paying(), concurrency=2)
    assert (len(account.paid()), caplog.text) == (40, "")


async def test_it_says_so_if_no_thread_is_free(account, caplog, monkeypatch):
    monkeypatch.setattr(handlers, "WAIT_S_MAX", 0.1)
    release, options = threading.Event(), {"timeout_s": 0.5, "concurrency": 2, "failures_max": 2}
    async with consuming(account, Reader(*orders(3, 3)), function=lambda *_: release.wait(120), **options):
        try:
            await until(
                lambda: "no thread is free" in str(account.status().stuck) and "no thread is" in caplog.text
            )
            await until(lambda: "the function has not returned within 0.5 s" in caplog.text)
        finally:
            release.set()
        await until(account.is_done)
    assert account.states() == ["sent"] * 3


@pytest.mark.parametrize("concurrency", [1, 3, 20])
async def test_different_keys_run_side_by_side_up_to_the_limit(account, concurrency):
    def wait_for_the_others(cursor, order):
        threads.add(threading.current_thread())
        together.wait()

    together, threads = threading.Barrier(concurrency, timeout=60), set()
    records = orders(2 * concurrency, 2 * concurrency)
    await consume(account, *records, function=wait_for_the_others, concurrency=concurrency)
    assert (account.states(), len(threads)) == (["sent"] * len(records), concurrency)


@pytest.mark.parametrize("account", ["psycopg", "pymysql"], indirect=True)
async def test_two_processes_whose_transactions_need_the_same_rows(account, shares):
    def transfer(cursor, order):
        cursor.execute("UPDATE wallets SET yuan = yuan + 1 WHERE id = %s", [order[0] * 7 % 11])

    account.execute("CREATE TABLE wallets (id INTEGER PRIMARY KEY, yuan INTEGER)")
    try:
        account.execute(f"INSERT INTO wallets VALUES {', '.join(f'({n}, 0)' for n in range(11))}")  # noqa: S608
        records = [each._replace(key=b"k%d" % (n % 20)) for n, each in enumerate(orders(300))]
        halves = [[each for each in records if int(each.key[1:]) % 2 == half] for half in (0, 1)]
        await asyncio.gather(
            *(consume(account, *half, function=transfer, failures_max=1, concurrency=8) for half in halves)
        )
        assert (account.select("SELECT SUM(yuan) FROM wallets"), account.reversals) == ([(300,)], {})
    finally:
        account.execute("DROP TABLE wallets")


@pytest.mark.parametrize(
    "account", ["psycopg", "postgres async session", "mysql pymysql", "mariadb django"], indirect=True
)
async def test_a_dropped_message_is_reopened_and_old_ids_are_forgotten(account, monkeypatch):
    monkeypatch.setattr(loop, "CLEANUP_PAGE_ROWS", 25)
    options = {"function": paying(), "connect": account.source, "reverses": False}
    await consume(account, *orders(60, 20), **options)
    account.execute("UPDATE quorumlog_outbox SET state = 'dropped' WHERE id = 'm7@account'")
    account.execute("UPDATE dtm_barrier SET created_unix_s = 0")
    query = "SELECT gid FROM dtm_barrier WHERE op <> 'partition' ORDER BY gid"
    async with consuming(account, Reader(), forget_after_s=1, **options):
        await until(lambda: account.select(query) == [("m7",), ("m7@account",)])
        assert await asyncio.to_thread(outbox.retry, account.connect, "m7@account", dropped=True)
        await until(lambda: not account.select(query))
    assert (len(account.paid()), set(account.states())) == (60, {"sent"})

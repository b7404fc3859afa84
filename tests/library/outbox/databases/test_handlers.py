"""A consumer's function with each database and driver, and among transactions that run at the same time."""

from __future__ import annotations

import asyncio
import inspect
import threading
from itertools import count

import pytest

from quorumlog import Refused
from quorumlog.outbox import consumer, leases
from tests.library.databases.shop import SOURCES, close, sql
from tests.library.outbox.account import Account
from tests.library.outbox.scripted_broker import Reader, consume, consuming, orders, sizes
from tests.support.outbox_producer import until

__all__ = ["sizes"]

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
        serving.source = open_source(server)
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
async def test_batches_with_each_driver(account, sizes):
    records = orders(60, 2, m20="refuse", m31="fail", m45="INSERT INTO missing VALUES (1)")
    await consume(account, *records, function=paying(), connect=account.source, failures_max=2)
    expected = [number for number in range(60) if number not in (20, 31, 45)]
    assert sorted(account.paid(), key=lambda n: n % 2) == sorted(expected, key=lambda n: n % 2)
    causes = {number: each.cause for number, each in account.reversals.items()}
    assert causes == {20: "refused", 31: "failed", 45: "failed"}
    assert max(sizes) > 5


@pytest.mark.parametrize("account", SOURCES, indirect=True)
async def test_a_function_that_commits_repeats_and_loses_nothing(account, sizes):
    reader = Reader(*orders(40, 40, m30="COMMIT"))
    async with consuming(account, reader, function=paying(), connect=account.source):
        await until(lambda: account.states().count("sent") == 39)
        await until(lambda: "has committed by itself" in str(account.status().stuck))
    assert (sorted(account.paid()), account.reversals) == (list(range(40)), {})
    assert max(sizes) > 5


@pytest.mark.parametrize("number", [0, 30], ids=["alone", "in a batch"])
async def test_a_function_that_hangs_blocks_no_other_key_and_cannot_commit_later(account, sizes, number):
    release, hung, pay = threading.Event(), [], paying()

    def hang(cursor, order):
        pay(cursor, order)
        if order[0] == number:
            hung.append(threading.current_thread())
            release.wait(120)

    async with consuming(account, Reader(*orders(40, 40)), function=hang, timeout_s=1, failures_max=1):
        try:
            await until(lambda: {*account.paid(), *account.reversals} >= {*range(40)} - {number})
        finally:
            release.set()
        await until(account.is_done)
    for thread in hung:
        await asyncio.to_thread(thread.join)
    assert sorted([*account.paid(), *account.reversals]) == list(range(40))


async def test_slow_functions_run_side_by_side(account):
    """Each waits for another, once one has shown that they are slow."""
    together, pay = threading.Barrier(2, timeout=60), paying()

    def wait_and_pay(cursor, order):
        if order[0]:
            together.wait()
        pay(cursor, order)

    await consume(account, *orders(7, 7), function=wait_and_pay)
    assert sorted(account.paid()) == list(range(7))


@pytest.mark.parametrize("account", ["psycopg", "pymysql"], indirect=True)
async def test_two_processes_whose_batches_deadlock(account):
    def transfer(cursor, order):
        cursor.execute("UPDATE wallets SET yuan = yuan + 1 WHERE id = %s", [order[0] * 7 % 11])

    account.execute("CREATE TABLE wallets (id INTEGER PRIMARY KEY, yuan INTEGER)")
    try:
        account.execute(f"INSERT INTO wallets VALUES {', '.join(f'({n}, 0)' for n in range(11))}")  # noqa: S608
        records = [each._replace(key=b"k%d" % (n % 20)) for n, each in enumerate(orders(600))]
        halves = [[each for each in records if int(each.key[1:]) % 2 == half] for half in (0, 1)]
        await asyncio.gather(*(consume(account, *half, function=transfer, failures_max=1) for half in halves))
        assert (account.select("SELECT SUM(yuan) FROM wallets"), account.reversals) == ([(600,)], {})
    finally:
        account.execute("DROP TABLE wallets")

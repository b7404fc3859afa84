"""With each database and driver: mistakes in the set-up, outages, and a backlog of stuck messages."""

import gc

import asyncpg
import psycopg
import pytest
from psycopg_pool import ConnectionPool

from quorumlog import outbox
from quorumlog.databases import use
from quorumlog.databases.drivers import completed
from quorumlog.databases.outages import is_setup_error
from quorumlog.outbox import admin
from quorumlog.outbox.admin import read_backlog
from tests.library.databases.conftest import way
from tests.library.databases.drivers import ways
from tests.library.outbox.account import Account
from tests.library.outbox.scripted_broker import Reader, consuming, orders
from tests.support.outbox_producer import Producer, until
from tests.support.servers import Postgres

__all__ = ["way"]


async def is_mistake(source):
    with pytest.raises(Exception) as raised:
        await completed(outbox.status(source))
    return is_setup_error(raised.value)


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # PyMySQL leaves a socket open that it cannot connect
@ways("postgres", "mariadb")
async def test_an_outage_is_no_mistake(way, tmp_path):
    def source(**changes):
        address = way.address()
        changes = {name: value for name, value in changes.items() if name in address}
        return way.source(**changes)

    nowhere = str(tmp_path / "no_server")
    assert not await is_mistake(source(host=nowhere, unix_socket=nowhere, unix_sock=nowhere))
    gc.collect()
    assert await is_mistake(source(database="typo", dbname="typo", db="typo"))
    assert way.is_mysql or await is_mistake(source(user="typo"))  # that server admits any user
    without_tables = "template1" if way.is_postgres else "mysql"
    assert await is_mistake(source(**dict.fromkeys(("database", "dbname", "db"), without_tables)))


async def test_a_pool_that_nobody_opens_and_an_invalid_url(servers):
    url = servers(Postgres).url
    assert await is_mistake(ConnectionPool(url, open=False))
    assert await is_mistake(asyncpg.create_pool(url))
    assert await is_mistake(lambda: psycopg.connect(url.replace(":", "+psycopg:", 1)))
    assert await is_mistake(lambda: asyncpg.connect(url.replace(":", "+asyncpg:", 1)))


@ways()
async def test_stuck_keys_and_unreadable_records(way, monkeypatch):
    monkeypatch.setattr(admin, "DROP_ROWS", 2)
    store, source = Producer(way._connect_directly).store, way.source()
    bad = {"reason": "not JSON"}
    store(["unreadable://"] * 3, key=lambda _: "k@a", id="same-key@a", **bad)
    store(["unreadable://"], key=lambda _: "k@a", id="same-key@a")  # the second MiB of a record
    store(["unreadable://"], key=lambda _: "k@b", id="other@b", **bad)
    for partition, count in (("f.1", 3), ("f.2", 1), ("f.10", 2)):
        metadata = f"#trace:partition={partition}&keyless=1"
        store(["consumer://a"], id=f"{partition}@a", check_back=metadata, reason="locked")
        store(["consumer://a"] * count, check_back=metadata)

    status, has_more, unreadable = await completed(use(source, read_backlog))
    behind = [("same-key@a", 3), ("other@b", 0), ("f.1@a", 3), ("f.2@a", 1), ("f.10@a", 2)]
    assert ([(each.id, each.behind) for each in status.stuck], has_more, unreadable) == (behind, False, 4)
    assert await completed(admin.drop_unreadable(source, "a")) == 3
    status = await completed(outbox.status(source))
    assert (status.waiting, [each.id for each in status.stuck]) == (10, [name for name, _ in behind[1:]])


@pytest.mark.slow
async def test_batches_scan_no_table_that_lacks_statistics(servers):
    """A pool's connections keep the plans that they have made while the tables were small."""
    server = servers(Postgres)
    server.execute("DROP TABLE IF EXISTS quorumlog_outbox, dtm_barrier, paid")
    account, settings = Account(server.connect), []
    for table in ("quorumlog_outbox", "dtm_barrier"):
        server.execute(f"ALTER TABLE {table} SET (autovacuum_enabled = false)")

    def pay(cursor, order):
        settings.append(cursor.execute("SHOW enable_seqscan").fetchone()[0])

    with ConnectionPool(server.url, kwargs={"application_name": "batches"}) as pool:
        options = {"connect": pool, "function": pay, "reverses": False, "share_transactions": True}
        async with consuming(account, Reader(*orders(2_000, 50)), **options):
            await until(lambda: len(settings) >= 2_000)
    # A server process reports its counters when it ends.
    await until(
        lambda: not server.execute("SELECT 1 FROM pg_stat_activity WHERE application_name = 'batches'")
    )
    counted = "SELECT SUM(seq_tup_read) FROM pg_stat_user_tables WHERE relname ~ '_(outbox|barrier)$'"
    assert (server.execute(counted)[0][0] < 2_000, set(settings)) == (True, {"on"})

"""`create_table` on each database, and the recipes and privileges that the manual gives."""

import asyncio
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

from quorumlog import Barrier, Run, Workflows, create_table, forget, outbox, reservations, tables
from quorumlog.tables import UnusableTable
from quorumlog.tables.definitions import OUTBOX
from tests.docs.pages import Page
from tests.library.databases import sites
from tests.library.databases.sites import drivers, kinds
from tests.library.shelf import Shelf
from tests.library.workflows.serving import coordinator_in_thread

site = sites.site

CREATORS = (create_table, outbox.create_table, reservations.create_table)
DATABASES = ("sqlite", "postgresql", "mariadb", "mysql")
WITH_USERS = ("postgresql", "mysql")  # the MariaDB of the tests checks no privileges
GUIDE = Page.read("docs/transactions/databases.md")
REFERENCE = Page.read("docs/reference/database-support.md")
ALEMBIC_REVISION, ALEMBIC_ENV, DJANGO_MIGRATION = (text for kind, text in GUIDE.blocks() if kind == "python")
POSTGRES_GRANTS, MYSQL_GRANTS, *_ = (text.splitlines() for kind, text in REFERENCE.blocks() if kind == "sql")


def on(*names):
    return pytest.mark.parametrize("site", kinds(*names), indirect=True)


def with_each_driver_on(*names):
    return pytest.mark.parametrize(("site", "driver"), drivers(*names), indirect=["site"])


def create_all(source):
    for create in CREATORS:
        create(source)


def drop_index(site):
    site.execute("DROP INDEX quorumlog_outbox_due" + " ON quorumlog_outbox" * site.is_mysql)


@pytest.fixture
def shop(site):
    """Add the user `shop`. The result grants it what the manual says, and returns a way to connect as it."""
    site.execute("CREATE USER shop", *["GRANT SHOW VIEW ON shop.* TO shop"] * site.is_mysql)  # to log in
    owner = site.user

    def grant(*more):
        site.execute(*(MYSQL_GRANTS if site.is_mysql else POSTGRES_GRANTS), *more)
        return partial(site.connect, user="shop")

    yield grant
    site.user = owner
    site.execute(*["DROP OWNED BY shop"] * (not site.is_mysql), "DROP USER shop")


# --- workers that start together ----------------------------------------------------------------------------


@pytest.mark.slow
@with_each_driver_on(*DATABASES, "pgbouncer")
def test_eight_workers_at_once(site, driver):
    together = threading.Barrier(8)

    def work(number):
        together.wait()
        for create in (*CREATORS[number % 2 :], create_table):
            call(create)

    with site.through(driver) as call, ThreadPoolExecutor(8) as threads:
        list(threads.map(work, range(8)))
        assert site.indexes("quorumlog_outbox") == set(OUTBOX.indexes)
        drop_index(site)
        list(threads.map(work, range(8)))
    assert site.indexes("quorumlog_outbox") == set(OUTBOX.indexes)


@on("postgresql")
@pytest.mark.parametrize("isolation", ["read\\ committed", "serializable"])
def test_a_worker_that_loses_the_race(site, isolation):
    """The winner, which may be a migration, commits while the other's CREATE TABLE waits for it."""
    connect = partial(site.connect, options=f"-cdefault_transaction_isolation={isolation}")
    with ThreadPoolExecutor(1) as thread, closing(site.connect()) as winner:
        for statement in tables.ddl("postgresql"):
            winner.execute(statement)
        loser = thread.submit(create_all, connect)
        while not loser.done() and not site.execute("SELECT 1 FROM pg_locks WHERE NOT granted"):
            pass
        winner.commit()
        loser.result()


@pytest.mark.slow
@on(*DATABASES, "pgbouncer")
async def test_eight_workflows_create_the_table_of_their_transactions(site):
    with coordinator_in_thread() as url:
        flows = Workflows("tables", url)

        @flows.workflow
        async def order(run: Run) -> int:
            return await run.transaction(lambda: site.connect(), lambda cursor: 1)

        async with flows:
            assert await asyncio.gather(*(order.run(f"order-{number}") for number in range(8))) == [1] * 8
    assert site.execute("SELECT COUNT(*) FROM dtm_barrier") == [(8,)]


# --- tables that exist --------------------------------------------------------------------------------------


@with_each_driver_on(*DATABASES)
def test_it_does_not_wait_for_open_transactions(site, driver, caplog):
    site.migrate()
    with ThreadPoolExecutor(1) as thread, closing(site.connect()) as writer, site.through(driver) as call:
        outbox.add(writer, "http://a.example")
        for name in tables.NAMES:
            writer.cursor().execute(f"DELETE FROM {name}")  # noqa: S608
        for create in CREATORS:
            thread.submit(call, create).result(30)
    assert not caplog.records


@pytest.mark.sampled(cases=1)
@on("postgresql", "mariadb", "mysql")
def test_a_missing_index_is_not_worth_a_long_wait(site, caplog, monkeypatch):
    monkeypatch.setattr("quorumlog.databases.base.LOCK_TIMEOUT_S", 0)
    site.migrate()
    drop_index(site)
    options = {} if site.is_mysql else {"options": "-clock_timeout=1"}
    with closing(site.connect()) as writer, closing(site.connect(**options)) as connection:
        outbox.add(writer, "http://a.example")
        outbox.create_table(connection)
        if site.is_mysql:
            cursor = connection.cursor()
            cursor.execute("SELECT @@SESSION.lock_wait_timeout = @@GLOBAL.lock_wait_timeout")
            assert cursor.fetchall() == ((1,),)
    site.execute(caplog.messages[0].partition("run: ")[2])
    assert site.indexes("quorumlog_outbox") == set(OUTBOX.indexes)


@on(*DATABASES)
def test_an_index_may_have_another_name(site):
    site.migrate(lambda statement: statement.replace("quorumlog_outbox_", "ix_"))
    create_all(site.connect)
    assert site.indexes("quorumlog_outbox") == {"ix_due", "ix_key", "ix_id"}


# --- privileges ---------------------------------------------------------------------------------------------


@with_each_driver_on(*WITH_USERS)
def test_without_the_privilege_to_create(site, driver, shop, caplog):
    owner, site.user = site.user, "shop"
    command = f"python -m quorumlog tables {site.dialect}"
    advice = f"denied.*`{command} dtm_barrier quorumlog_reservations`"
    with site.through(driver) as call, pytest.raises(UnusableTable, match=advice):
        call(reservations.create_table)
    site.user = owner
    site.migrate()
    drop_index(site)
    shop()
    site.user = "shop"
    with site.through(driver) as call:
        for create in CREATORS:
            call(create)
    [warning] = caplog.messages
    assert "quorumlog_outbox_due ON quorumlog_outbox (is_open, due_unix_ms)" in warning


@on("sqlite")
def test_a_file_that_is_read_only(site):
    def connect():
        return sqlite3.connect(f"file:{site.address}?mode=ro", uri=True)

    with pytest.raises(
        UnusableTable, match=r"readonly.*`python -m quorumlog tables sqlite quorumlog_outbox`"
    ):
        outbox.create_table(connect)
    site.migrate()
    drop_index(site)
    create_all(connect)


@pytest.mark.slow
@on(*WITH_USERS)
async def test_the_privileges_of_the_manual_are_enough(site, shop):
    shelf = Shelf(site.connect)
    site.migrate()
    shelf.connect = connect = shop("GRANT SELECT, UPDATE ON shelf TO shop")
    assert [shelf.call(op)[:3] for op in ("reserve", "try", "cancel", "reserve")] == ["200"] * 4
    site.execute(
        "UPDATE quorumlog_reservations SET expires_unix_s = 1", "UPDATE dtm_barrier SET created_unix_s = 1"
    )
    assert (reservations.return_expired(connect), forget(connect)) == (1, 3)  # try, cancel, blocked confirm

    async def consume(reader, writer):
        await reader.readuntil(b"{}")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(consume, "127.0.0.1", 0) as consumer:
        url = f"http://127.0.0.1:{consumer.sockets[0].getsockname()[1]}/"
        with closing(connect()) as connection:
            first, second = (outbox.add(connection, url) for _ in range(2))
            connection.commit()
        assert outbox.retry(connect, first) and outbox.drop(connect, second)
        stopped = asyncio.Event()
        relay = asyncio.create_task(outbox.Relay(connect).run(stopped))
        async with asyncio.timeout(60):
            while (await asyncio.to_thread(outbox.status, connect)).waiting:
                pass
        stopped.set()
        await relay


# --- PostgreSQL's search_path -------------------------------------------------------------------------------


@pytest.fixture
def schemas(site):
    """Add the schemas `acme` and `shop`. The result returns the schemas that have an outbox."""
    site.migrate()
    site.execute("CREATE SCHEMA acme", "CREATE SCHEMA shop")
    yield lambda: {
        name for (name,) in site.execute("SELECT schemaname FROM pg_tables WHERE tablename ~ 'outbox'")
    }
    site.execute("DROP SCHEMA acme, shop CASCADE")


@pytest.mark.sampled(cases=1)
@on("postgresql")
@pytest.mark.parametrize(
    ("path", "privileges", "own"),
    [
        ("acme,public", "ALL", "acme"),
        ("shop,public", "ALL", "shop"),
        ('"$user",public', "ALL", None),
        ("acme,public", "USAGE", None),
        ("nothing,public", "ALL", None),
    ],
)
def test_the_schema_that_gets_the_tables(site, shop, schemas, path, privileges, own):
    connect = shop(f"GRANT {privileges} ON SCHEMA acme, shop TO shop")
    create_all(partial(connect, options=f"-csearch_path={path}"))
    assert schemas() == {"public", own or "public"}
    assert site.indexes("quorumlog_outbox", own) == set(OUTBOX.indexes)


@on("postgresql")
def test_a_tenant_gets_the_indexes_that_only_public_has(site, schemas):
    site.execute("SET LOCAL search_path = acme", tables.ddl("postgresql", "quorumlog_outbox")[0])
    outbox.create_table(partial(site.connect, options="-csearch_path=acme,public"))
    assert site.indexes("quorumlog_outbox", "acme") == set(OUTBOX.indexes)


@on("postgresql")
def test_a_path_that_connect_sets_holds_for_every_statement(site, schemas):
    def connect():
        connection = site.connect()
        connection.execute("SET search_path = acme, public")
        return connection

    create_all(connect)
    assert site.indexes("quorumlog_outbox", "acme") == set(OUTBOX.indexes)


@pytest.mark.slow
@on("postgresql")
async def test_an_error_of_the_work_does_not_hide_the_barrier_in_public(site, schemas):
    """A new table in the tenant's schema would not have the calls so far, and their duplicates would run."""
    errors = [FileExistsError("it exists")]

    def work(cursor):
        if errors:
            raise errors.pop()

    with coordinator_in_thread() as url:
        flows = Workflows("tables", url)

        @flows.workflow
        async def order(run: Run) -> None:
            await run.transaction(lambda: site.connect(options="-csearch_path=acme,public"), work)

        async with flows:
            await order.run("order")
    assert site.execute("SELECT to_regclass('acme.dtm_barrier')") == [(None,)]


# --- tables that cannot work --------------------------------------------------------------------------------

DTM = """CREATE TABLE dtm_barrier (
    id BIGINT PRIMARY KEY, trans_type VARCHAR(45), gid VARCHAR(128), branch_id VARCHAR(128), op VARCHAR(45),
    barrier_id VARCHAR(45), reason VARCHAR(45), create_time DATE, update_time DATE,
    UNIQUE (gid, branch_id, op, barrier_id))"""


@on(*DATABASES)
def test_the_table_of_dtm_is_refused(site):
    site.execute(DTM)
    with pytest.raises(
        UnusableTable, match="DTM's own client, and it lacks the columns answer, created_unix_s"
    ):
        create_table(site.connect)


@on(*DATABASES)
def test_a_table_without_its_key_is_refused(site):
    site.migrate(lambda statement: statement.replace("(gid, branch_id, op, barrier_id)", "(gid)"))
    with pytest.raises(UnusableTable, match=r"lacks the primary key \(gid, branch_id, op, barrier_id\)"):
        create_table(site.connect)


@pytest.mark.parametrize(
    ("site", "old", "new", "named"),
    [
        ("sqlite", "VARCHAR(128)", "VARCHAR(128) COLLATE nocase", "NOCASE"),
        ("postgresql", "VARCHAR(128)", "citext", "citext"),
        ("postgresql", "VARCHAR(128)", "VARCHAR(128) COLLATE any_case", "any_case"),
        ("mariadb", "utf8mb4_bin", "utf8mb4_general_ci", "utf8mb4_general_ci"),
        (
            "mariadb",
            "InnoDB ROW_FORMAT=DYNAMIC DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_bin",
            "MyISAM",
            "MyISAM",
        ),
        pytest.param("mysql", " COLLATE=utf8mb4_bin", "", "utf8mb4_0900_ai_ci", marks=pytest.mark.slow),
        pytest.param(
            *("mysql", "InnoDB ROW_FORMAT=DYNAMIC DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_bin"),
            *("MyISAM CHARSET=latin1", "MyISAM"),
            marks=pytest.mark.slow,
        ),
    ],
    indirect=["site"],
)
def test_collations_and_engines_that_are_refused(site, old, new, named):
    site.add_inexact_types()
    site.migrate(lambda statement: statement.replace(old, new))
    for create in CREATORS:
        with pytest.raises(UnusableTable, match=f"is unusable: .*{named} .*`python -m quorumlog tables "):
            create(site.connect)
    if site.is_mysql:  # as the manual says
        for name in tables.NAMES:
            site.execute(f"ALTER TABLE {name} ENGINE=InnoDB")
            site.execute(f"ALTER TABLE {name} CONVERT TO CHARACTER SET utf8mb4 COLLATE utf8mb4_bin")
        create_all(site.connect)


@on("mariadb", "mysql")
def test_the_defaults_of_the_server_do_not_matter(site):
    site.execute("SET GLOBAL innodb_default_row_format = compact")
    try:
        create_all(partial(site.connect, init_command="SET default_storage_engine = MyISAM"))
    finally:
        site.execute("SET GLOBAL innodb_default_row_format = DEFAULT")
    for gid in ("a", "A", "\N{RED APPLE}", "\N{GREEN APPLE}"):
        assert Barrier(gid, "saga", "01", "action").call(site.connect, lambda cursor, gid=gid: gid) == gid


# --- the manual's recipes -----------------------------------------------------------------------------------


def python(directory, *arguments):
    command = [sys.executable, "-m", *arguments]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=300)
    return done.returncode, done.stdout + done.stderr


def succeed(directory, *arguments):
    status, output = python(directory, *arguments)
    assert status == 0, output
    return output


@pytest.mark.slow
@on(*DATABASES)
def test_alembic(site, tmp_path):
    site.move_to_new_database("with_alembic")  # autogenerate would find the tables of other tests
    succeed(tmp_path, "alembic", "init", "migrations")
    ini, env = tmp_path / "alembic.ini", tmp_path / "migrations/env.py"
    ini.write_text(ini.read_text().replace("driver://user:pass@localhost/dbname", site.url()))
    env.write_text(env.read_text().replace("= None", "= __import__('sqlalchemy').MetaData()"))
    succeed(tmp_path, "alembic", "revision", "-m", "quorumlog")
    [revision] = (tmp_path / "migrations/versions").glob("*.py")
    revision.write_text(f"{revision.read_text()}\n{ALEMBIC_REVISION}")
    succeed(tmp_path, "alembic", "upgrade", "head")
    status, output = python(tmp_path, "alembic", "check")
    assert status != 0 and all(name in output for name in (*tables.NAMES, *OUTBOX.indexes))

    definitions, _, call = ALEMBIC_ENV.strip().rpartition("\n")
    before, _, online = env.read_text().rpartition("context.configure(")
    env.write_text(f"{definitions}\n{before}{call}{online.partition(')')[2]}")
    assert "No new upgrade operations detected" in succeed(tmp_path, "alembic", "check")


@pytest.mark.slow
@on(*DATABASES)
def test_django(site, tmp_path):
    def manage(*arguments):
        return succeed(tmp_path, "django", *arguments, "--settings=settings")

    site.move_to_new_database("with_django")
    (tmp_path / "shop").mkdir()
    settings = f"INSTALLED_APPS = ['shop']\nDATABASES = {{'default': {site.django_settings()}}}"
    (tmp_path / "settings.py").write_text(settings)
    manage("makemigrations", "--empty", "--name", "quorumlog", "shop")
    migration = tmp_path / "shop/migrations/0001_quorumlog.py"
    migration.write_text(migration.read_text().partition("class ")[0] + DJANGO_MIGRATION)
    create_table(site.connect)  # a service that has run without migrations so far
    manage("migrate")
    assert site.indexes("quorumlog_outbox") == set(OUTBOX.indexes)
    assert "No changes detected" in manage("makemigrations", "--check")
    manage("migrate", "shop", "zero")
    assert site.execute("SELECT COUNT(*) FROM quorumlog_reservations") == [(0,)]

"""However little MySQL reveals of an open transaction, reads are accepted, and no write is lost."""

from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any

import pytest

from tests.library.databases.drivers import DATABASE, TAKE, Way, execute, ways

SERVERS = ("mysql", "mysql-no-log", "mysql-filtered")
READ = "SELECT count(*) FROM wallet GROUP BY euros"
"""It writes to an internal temporary table."""


@pytest.fixture
def teller(way: Way) -> None:
    """A user who has no global privilege."""
    way.sql("DROP USER IF EXISTS teller", "CREATE USER teller", f"GRANT ALL ON {DATABASE}.* TO teller")


@pytest.fixture
def connection(way: Way, teller: None) -> Iterator[Any]:
    with closing(way.connect(user="teller")) as connection:
        yield connection


def run(connection: Any, *statements: str) -> None:
    for statement in statements:
        execute(connection, statement)


@ways(*SERVERS, layers="alone")
@pytest.mark.parametrize("own", [(), (TAKE, "COMMIT"), (TAKE, "DROP TABLE IF EXISTS absent")], ids=len)
async def test_a_read_before_each_call(way: Way, connection: Any, own: tuple[str, ...]) -> None:
    for gid in "abc":
        run(connection, *own, READ)
        assert await way.call(connection, gid=gid) == "done"
    assert way.euros() == (-80 if own else 10)


@ways(*SERVERS, layers="alone")
@pytest.mark.parametrize("earlier_calls", [0, 2])
async def test_a_write_is_refused_and_left_open(way: Way, connection: Any, earlier_calls: int) -> None:
    for number in range(earlier_calls):
        await way.call(connection, gid=str(number))
    run(connection, TAKE, READ)
    for _ in range(2):
        with pytest.raises(ValueError, match="uncommitted writes"):
            await way.call(connection)
    assert way.euros() == 100 - 30 * earlier_calls
    connection.commit()
    assert way.euros() == 70 - 30 * earlier_calls


@ways("mysql-no-log", layers="alone", drivers="pymysql mysqlclient")
async def test_a_write_after_an_own_commit_is_refused_if_it_came_last(way: Way, connection: Any) -> None:
    run(connection, TAKE, "COMMIT", TAKE)
    with pytest.raises(ValueError, match="uncommitted writes"):
        await way.call(connection)


@ways(*SERVERS, layers="alone session", drivers="pymysql mysqlclient connector")
@pytest.mark.usefixtures("teller")
async def test_a_write_that_the_server_hides_is_kept(way: Way) -> None:
    async with way.opened(user="teller") as handle:
        for statement in (TAKE, "COMMIT", TAKE, READ):
            execute(handle, statement)

        def source() -> Iterator[Any]:
            yield handle

        with suppress(ValueError):
            await way.call(source, "DO 0")
        handle.commit()
    assert way.euros() == 40


@ways(*SERVERS, layers="alone", drivers="pymysql")
@pytest.mark.usefixtures("teller")
async def test_the_privilege_process_reveals_every_write(way: Way) -> None:
    way.sql("GRANT PROCESS ON *.* TO teller")
    with closing(way.connect(user="teller")) as connection:
        run(connection, TAKE, "COMMIT", TAKE, READ)
        with pytest.raises(ValueError, match="uncommitted writes"):
            await way.call(connection)
        run(connection, "ROLLBACK", READ)
        assert await way.call(connection) == "done"
    assert way.euros() == 40


@ways("mariadb", "mysql", layers="alone", drivers="pymysql")
async def test_a_call_leaves_no_transaction_open(way: Way) -> None:
    with closing(way.connect()) as connection:
        await way.call(connection)
        run(connection, "SET TRANSACTION READ WRITE")  # an error inside a transaction

"""Text is stored as it is, or refused with the name of the encoding. Two ids never become equal."""

import json
from typing import Any

import pytest

from quorumlog import answer_call, outbox
from quorumlog.databases.drivers import completed
from quorumlog.reservations import Column
from quorumlog.responses import answer_reservation
from tests.library.databases.drivers import TAKE, Way, ways
from tests.library.databases.everything import use_everything
from tests.library.databases.shop import query_of

SMILE, FROWN = "\N{GRINNING FACE}", "\N{CRYING FACE}"


def use_encoding(way: Way, encoding: str) -> None:
    way.use_database(encoding.lower(), f"ENCODING '{encoding}' LOCALE 'C' TEMPLATE template0")


async def assert_only_foreign_text_is_refused(way: Way, source: Any, encoding: str) -> None:
    await use_everything(way, source)
    assert [await way.call(source, gid=gid, answer=gid) for gid in ("é", "è", "é")] == ["é", "è", "é"]
    for gid in (SMILE, FROWN):
        call = (source, lambda handle, payload: way.work(TAKE)(handle), query_of("action", gid, "saga"), b"")
        response = await completed(answer_call(*call))
        assert response.status == 400 and encoding in response.body
    with pytest.raises(ValueError, match=encoding):
        await way.call(source, lambda handle: outbox.add(handle, "http://a/", key=SMILE))
    column = Column("wallet", key="owner", column="euros", reserved_s=600)
    for names in ({"key": SMILE, "reservation": "cart"}, {"key": "ann", "reservation": SMILE}):
        payload = json.dumps({"amount": 1, **names}).encode()
        response = await completed(answer_reservation(source, column, {"op": "reserve"}, payload))
        assert response.status == 409 and encoding in response.body
    assert (way.euros(), way.count("quorumlog_outbox")) == (10, 1)


@ways("postgres", layers="alone")
@pytest.mark.slow
async def test_sql_ascii(way: Way) -> None:
    use_encoding(way, "SQL_ASCII")
    await use_everything(way, way.source())
    if way.name in ("psycopg2", "pg8000"):  # which take the name literally
        with pytest.raises(ValueError, match="SQL_ASCII"):
            await way.call(way.source(), gid=SMILE)
    else:
        assert [await way.call(way.source(), gid=SMILE, answer=n) for n in range(2)] == [0, 0]


@ways("postgres")
@pytest.mark.slow
async def test_latin1(way: Way) -> None:
    use_encoding(way, "LATIN1")
    await assert_only_foreign_text_is_refused(way, way.source(), "LATIN1")


@pytest.mark.sampled(cases=1)
@ways("mariadb", "mysql", layers="alone")
@pytest.mark.parametrize("charset", ["latin1", "utf8"])
async def test_character_sets_of_mysql_outside_strict_mode(way: Way, charset: str) -> None:
    if (way.name, way.database, charset) == ("connector", "mysql", "utf8"):
        charset = "utf8mb3"  # it takes utf8 to mean utf8mb4 there
    source = way.source(charset=charset, init_command="SET sql_mode = ''")
    await assert_only_foreign_text_is_refused(way, source, charset)


@ways("mariadb", "mysql", layers="alone", drivers="pymysql")
async def test_a_column_that_would_change_a_value(way: Way) -> None:
    way.use_database("narrow")
    way.sql("ALTER TABLE quorumlog_outbox MODIFY message_key VARCHAR(128) COLLATE latin1_bin NOT NULL")
    source = way.source(sql_mode="")
    with pytest.raises(ValueError, match="MySQL changed a value"):
        await way.call(source, "SET sql_mode = ''", lambda handle: outbox.add(handle, "http://a/", key=SMILE))
    assert way.count("quorumlog_outbox") == 0

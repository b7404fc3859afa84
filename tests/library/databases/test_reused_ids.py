"""On each database, the barrier recognizes the rows of an earlier use of an id."""

from __future__ import annotations

import asyncio
import time

import pytest

from quorumlog import Barrier, Refused, Response, answer_call
from quorumlog._protocol.answers import CONFLICT
from tests.library.databases.drivers import Way, ways
from tests.library.databases.shop import query_of


@ways(layers="alone", drivers="sqlite3 psycopg pymysql")
def test_only_the_same_digest_gets_the_recorded_result(way: Way) -> None:
    def call(digest: str, result: int) -> int:
        return Barrier("reused", "saga", "01", "action", digest=digest).call(way.connect, lambda _: result)

    assert [call("11111111", 1), call("11111111", 2), call("", 3)] == [1, 1, 1]
    with pytest.raises(Refused, match="used before"):
        call("22222222", 4)


@ways("postgres", "mariadb", "mysql", layers="alone", drivers="psycopg pymysql")
@pytest.mark.parametrize("branch_id", ["01", "02"])
async def test_an_xa_branch_is_not_repeated_after_a_restore(way: Way, coordinator, branch_id: str) -> None:
    runs = []
    coordinator.transactions["moved"] = {"status": "prepared"}

    async def call(op: str, cents: int, **more: str) -> Response:
        query = {**query_of(op, "moved"), "branch_id": "01", **more}
        return await asyncio.to_thread(answer_call, way.connect, lambda *_: runs.append(cents), query, b"")

    assert [(await call(op, 850, quorumlog_restored="1")).status for op in ("action", "commit")] == [200, 200]
    again = {"branch_id": branch_id, "quorumlog_restored": str(int(time.time()) + 60)}
    assert (await call("action", 900, **again)).status == 409
    assert (CONFLICT in (await call("rollback", 900, **again)).body, runs) == (True, [850])

"""On each database, the barrier recognizes the rows of an earlier use of an id."""

import asyncio
import json
import time

import pytest

from quorumlog import Barrier, Refused, Response, answer_call
from quorumlog._protocol.answers import CONFLICT
from quorumlog._protocol.step_rows import LIST_PARAMETER, STEP_PARAMETER, parse_listing
from tests.library.databases.drivers import Way, ways
from tests.library.databases.shop import query_of


@ways(layers="alone", drivers="sqlite3 psycopg pymysql")
def test_only_the_same_digest_gets_the_recorded_result(way: Way) -> None:
    def call(digest: str, result: int) -> int:
        return Barrier("reused", "saga", "01", "action", digest=digest).call(way.connect, lambda _: result)

    assert [call("11111111", 1), call("11111111", 2), call("", 3)] == [1, 1, 1]
    with pytest.raises(Refused, match="used before"):
        call("22222222", 4)


@ways(layers="alone", drivers="sqlite3 psycopg pymysql")
def test_the_steps_of_a_workflow_are_listed(way: Way) -> None:
    def call(branch_id: str, op: str = "action", **more: str) -> Response:
        query = {"gid": "listed", "trans_type": "workflow", "branch_id": branch_id, "op": op, **more}
        return answer_call(way.connect, lambda *_: None, query | {STEP_PARAMETER: "0123abcd:pay"}, b"")

    for branch_id, op in ("01", "action"), ("02", "action"), ("02", "compensate"), ("g1-01", "action"):
        call(branch_id, op)
    later = {LIST_PARAMETER: str(int(time.time()) + 60)}
    second = {"g1-01": "done"}
    for branch_id, expected in ("03", {"01": "done", "02": "undone", **second}), ("g1-02", second):
        rows = parse_listing(json.loads(call(branch_id, **later).body)["message"])
        listed = {(row.state, row.tag, row.name, row.branch_id) for row in rows}
        assert listed == {(state, "0123abcd", "pay", each) for each, state in expected.items()}
        assert all(abs(int(row.created_unix_s) - time.time()) < 600 for row in rows)
    assert call("03", **{LIST_PARAMETER: "1"}).status == 200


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

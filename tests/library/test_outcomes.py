"""What became of calls, as a participant tells it from its barrier table."""

import json
import sqlite3
from contextlib import suppress

import pytest

from quorumlog import Barrier, Refused, answer_check_back, create_table, outcomes


@pytest.fixture
def database():
    connection = sqlite3.connect(":memory:")
    create_table(connection)
    return connection


def call(database, gid, branch_id, op, answer=None):
    def work(cursor):
        if isinstance(answer, Refused):
            raise answer
        return answer

    with suppress(Refused):
        Barrier(gid, "saga", branch_id, op).call(database, work)


def ask(database, branch_id, op):
    query = {"gid": "g", "trans_type": "saga", "branch_id": branch_id, "op": op}
    status, body, _ = answer_check_back(database, query)
    return status, json.loads(body)


def test_a_check_back_answers_as_the_call_did(database) -> None:
    assert ask(database, "01", "action") == (404, {"message": "never came"})
    call(database, "g", "01", "action", {"seat": 7})
    call(database, "g", "02", "action", Refused("sold out"))
    call(database, "g", "03", "compensate")
    assert ask(database, "01", "action") == (200, {"seat": 7})
    assert ask(database, "02", "action") == (409, {"message": "sold out"})
    assert ask(database, "03", "action") == (409, {"message": "compensated before it arrived"})
    assert ask(database, "03", "compensate") == (200, None)


def test_all_outcomes_in_pages(database) -> None:
    for gid in ("a", "b", "c"):
        call(database, gid, "01", "action", gid)
        call(database, gid, "02", "action", Refused("no"))
    found, last = [], None
    while page := outcomes(database, after=last, limit=4):
        last = page[-1]
        found += [(each.gid, each.branch_id, each.state, each.answer) for each in page]
    assert found == [
        each for gid in "abc" for each in ((gid, "01", "done", gid), (gid, "02", "refused", "no"))
    ]
    assert [each.gid for each in outcomes(database, "b")] == ["b", "b"]
    with pytest.raises(ValueError, match="limit must be"):
        outcomes(database, limit=0)

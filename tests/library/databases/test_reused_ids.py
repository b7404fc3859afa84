"""Each database returns the digest that the barrier keeps in its column `trans_type`."""

from __future__ import annotations

import pytest

from quorumlog import Barrier, Refused
from tests.library.databases.drivers import Way, ways


@ways(layers="alone", drivers="sqlite3 psycopg pymysql")
def test_only_the_same_digest_gets_the_recorded_result(way: Way) -> None:
    def call(digest: str, result: int) -> int:
        return Barrier("reused", "saga", "01", "action", digest=digest).call(way.connect, lambda _: result)

    assert [call("11111111", 1), call("11111111", 2), call("", 3)] == [1, 1, 1]
    with pytest.raises(Refused, match="used before"):
        call("22222222", 4)

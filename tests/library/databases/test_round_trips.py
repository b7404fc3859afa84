"""Without synchronous replication, the check that a commit was replicated adds no statement to a call."""

from functools import partial
from typing import Any

import pytest

from quorumlog import answer_check_back
from tests.library.databases.shop import GID, SLOW_MYSQL, Shop, query_of
from tests.library.fake_coordinator import FakeCoordinator
from tests.support.servers import Mariadb, Postgres, Server


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", [Postgres, Mariadb, SLOW_MYSQL])
async def test_the_statements_of_each_call(
    kind: type[Server], servers: Any, coordinator: FakeCoordinator
) -> None:
    sent: list[str] = []

    def counting(cursor: type[Any]) -> type[Any]:
        class Counting(cursor):  # type: ignore[misc]
            def execute(self, query: str, *arguments: Any) -> Any:
                sent.append(query)
                return super().execute(query, *arguments)

        return Counting

    server = servers(kind)
    shop = Shop(kind.__name__, server, server.connecting_with(counting))
    coordinator.transactions |= {gid: {"status": "prepared"} for gid in (GID, "undone")}
    saga = partial(shop.call, gid="saga", kind="saga")
    check_back = partial(shop.run, answer_check_back)
    # The numbers are those without the check, on PostgreSQL and on MySQL or MariaDB.
    for request, on_postgres, on_mysql in (
        (partial(saga, "action"), 7, 10),
        (partial(saga, "action"), 4, 7),
        (partial(saga, "compensate"), 7, 10),
        (partial(check_back, query_of("compensate", "saga", "saga")), 4, 7),
        (partial(check_back, query_of("msg", "message", "msg")), 2, 6),
        (partial(check_back, query_of("msg", "message", "msg")), 4, 7),
        (partial(shop.call, "action"), 13, 19),
        (partial(shop.call, "commit"), 7, 13),
        (partial(shop.call, "commit"), 7, 11),
        (partial(shop.call, "action", gid="undone"), 13, 19),
        (partial(shop.call, "rollback", gid="undone"), 8, 14),
    ):
        sent.clear()
        await request()
        assert len(sent) == (on_postgres if kind is Postgres else on_mysql), sent

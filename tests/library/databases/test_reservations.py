"""Reservations on PostgreSQL, MariaDB and MySQL, where transactions lock rows and not everything."""

import asyncio
from collections.abc import Callable

import pytest

from quorumlog import reservations
from tests.library.databases.shop import SLOW_MYSQL
from tests.library.fake_coordinator import FakeCoordinator
from tests.library.shelf import Shelf
from tests.support.servers import Mariadb, Postgres, Server


@pytest.fixture(params=[Postgres, Mariadb, SLOW_MYSQL])
def shelf(request: pytest.FixtureRequest, servers: Callable[[type[Server]], Server]) -> Shelf:
    return Shelf(servers(request.param).connect)


@pytest.mark.sampled(cases=1)
def test_concurrent_reservations_never_oversell(shelf: Shelf) -> None:
    answers = shelf.rush()
    assert answers.count("200 None") == 5, answers
    assert (shelf.free(), shelf.reserved()) == (0, 10)


def test_from_the_reservation_to_the_end(shelf: Shelf) -> None:
    """The clock of the database decides what has expired."""
    assert shelf.call("reserve") == "200 {'expires_in_s': 600}"
    assert (reservations.return_expired(shelf.connect), shelf.free()) == (0, 6)
    shelf.expire()
    assert (reservations.return_expired(shelf.connect), shelf.free()) == (1, 10)
    assert [shelf.call("try"), shelf.call("confirm"), shelf.call("confirm")] == ["200 None"] * 3
    assert (shelf.free(), shelf.reserved()) == (6, 0)


@pytest.mark.parametrize("op", ["reserve", "try", "action"])
def test_a_key_of_the_wrong_type_is_refused(shelf: Shelf, op: str) -> None:
    """It is the same when the call is repeated, which would hold up all others."""
    said = "no: the key is a string where the table has numbers, or the reverse"
    assert [shelf.call(op, key=7) for _ in range(2)] == [said] * 2
    assert shelf.call(op, gid="other") != said


async def test_a_part_of_an_xa_transaction(shelf: Shelf, monkeypatch: pytest.MonkeyPatch) -> None:
    """The database keeps the apples until the decision, without a row for a reservation."""
    coordinator = FakeCoordinator()
    coordinator.transactions["g"] = {"status": "prepared"}
    async with coordinator.serve(1):
        monkeypatch.setenv("QUORUMLOG_COORDINATOR", coordinator.urls)
        assert await asyncio.to_thread(shelf.call, "action", kind="xa") == "200 None"
        assert shelf.free() == 10
        assert await asyncio.to_thread(shelf.call, "commit", kind="xa") == "200 None"
    assert (shelf.free(), shelf.reserved()) == (6, 0)

"""`quorumlog tx orphans` with real databases, and a fake coordinator."""

import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from types import SimpleNamespace

import pytest

from quorumlog_cli import main as cli
from tests.library.databases.shop import SLOW_MYSQL
from tests.support.coordinator.fake import FakeCoordinator, transaction
from tests.support.servers import Mariadb, Postgres, Server


@pytest.fixture
def fake() -> Iterator[FakeCoordinator]:
    with FakeCoordinator() as fake:
        fake.add(transaction("going", status="prepared"), transaction("ended", status="failed", stopped=True))
        yield fake


@pytest.fixture
def server(request: pytest.FixtureRequest, servers: Callable[[type[Server]], Server]) -> Iterator[Server]:
    """A server with four prepared transactions."""
    server = servers(request.param)
    server.execute("CREATE TABLE IF NOT EXISTS forgotten (number INTEGER)")
    for name in ("going-01", "lost-01", "ended-01", "foreign"):
        xid = f"'{name}', '{int(time.time()) - 90} shop'"
        begin, end = f"XA START {xid}", [f"XA END {xid}", f"XA PREPARE {xid}"]
        if isinstance(server, Postgres):
            begin, end = "SELECT 1", [f"PREPARE TRANSACTION '{name}'"]
        with closing(server.connect()) as connection, closing(connection.cursor()) as cursor:
            for statement in (begin, "INSERT INTO forgotten VALUES (1)", *end):
                cursor.execute(statement)
    yield server
    server.end_all()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("server", [Postgres, Mariadb, SLOW_MYSQL], indirect=True)
def test_only_what_nobody_will_end_is_listed(
    server: Server,
    fake: FakeCoordinator,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(connect=server.connect))
    monkeypatch.setattr(sys, "path", [*sys.path])
    asked = ["tx", "orphans", "shop:connect", "--coordinator", fake.url]
    assert cli.main([*asked, "-o", "json"]) == 0
    found = {each["name"]: each for each in json.loads(capfd.readouterr().out)}
    assert {name: each["why"] for name, each in found.items()} == {
        "lost-01": "the coordinator does not know lost",
        "ended-01": "ended was stopped",
        "foreign": "another program prepared it",
    }
    if isinstance(server, Postgres):
        assert found["lost-01"]["locks"] == ["forgotten (RowExclusiveLock)"]
        assert 0 <= found["lost-01"]["age_s"] < 60
    else:
        assert (found["lost-01"]["database"], found["lost-01"]["locks"]) == ("shop", None)
        assert 90 <= found["lost-01"]["age_s"] < 150
    assert cli.main(asked) == 0
    header, *rows = capfd.readouterr().out.splitlines()
    assert (header.split()[0], len(rows)) == ("PREPARED", 3)

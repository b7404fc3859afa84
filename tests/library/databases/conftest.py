from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.library.databases.drivers import Way
from tests.library.databases.shop import GID, SOURCES, Shop, close
from tests.library.fake_coordinator import FakeCoordinator
from tests.library.workflows.serving import coordinator_in_thread


@pytest.fixture
async def coordinator(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeCoordinator]:
    """A fake coordinator, with which participants register their XA branches."""
    fake = FakeCoordinator()
    async with fake.serve(1):
        monkeypatch.setenv("QUORUMLOG_COORDINATOR", fake.urls)
        yield fake


@pytest.fixture
async def shop(
    request: pytest.FixtureRequest, servers: Any, coordinator: FakeCoordinator
) -> AsyncIterator[Shop]:
    """A shop with the source that the parameter names. The XA transaction `GID` has begun."""
    kind, open_source = SOURCES[request.param]
    server = servers(kind)
    coordinator.transactions[GID] = {"status": "prepared"}
    source = open_source(server)
    yield Shop(request.param, server, source)
    server.end_all()  # the locks of a failed test would block all later ones
    await close(source)


@pytest.fixture
async def way(request: pytest.FixtureRequest, servers: Any, tmp_path: Path) -> AsyncIterator[Way]:
    """The database, driver and layer that the parameter names. See `ways`."""
    way = Way(request.param, servers, tmp_path)
    yield way
    await way.close()


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    """That of a real coordinator, which the tests of a module share."""
    with coordinator_in_thread() as url:
        yield url

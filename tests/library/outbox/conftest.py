"""A producer whose relays retry failed calls at once, and the servers that they call."""

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from kvstore.store import Store
from quorumlog.outbox.relay import leases
from tests.library.outbox.network import Endpoints
from tests.support.coordinator.real import coordinator_on
from tests.support.coordinator.serving import SETTINGS, ApiServer
from tests.support.outbox_producer import Producer, connect_fast


@pytest.fixture
def producer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Producer:
    monkeypatch.setattr(leases, "BACKOFF_S_MAX", 0.0)
    return Producer(partial(connect_fast, tmp_path / "producer.db"))


@pytest.fixture
async def url(tmp_path: Path) -> AsyncIterator[str]:
    """The coordinator's."""
    store = Store(str(tmp_path / "store"))
    async with coordinator_on(store) as coordinator, ApiServer(coordinator, SETTINGS) as api:
        yield str(api.make_url("")).rstrip("/")
    store.close()


@pytest.fixture
async def endpoints() -> AsyncIterator[Endpoints]:
    async with Endpoints().serve() as serving:
        yield serving

"""A producer whose relays retry failed calls at once, and an HTTP server for them to call."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from quorumlog.outbox import leases
from tests.library.outbox.network import Endpoints
from tests.library.outbox.producer import Producer, connect_fast


@pytest.fixture
def producer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Producer:
    monkeypatch.setattr(leases, "BACKOFF_S_MAX", 0.0)
    return Producer(partial(connect_fast, tmp_path / "producer.db"))


@pytest.fixture
async def endpoints() -> AsyncIterator[Endpoints]:
    async with Endpoints().serve() as serving:
        yield serving

from collections.abc import AsyncIterator, Iterator

import pytest
from aiohttp.test_utils import TestClient

from coordinator.coordinator import Coordinator
from coordinator.storage.queries import Page, Query
from tests.support.coordinator.idle import idle_coordinator
from tests.support.coordinator.openapi import check_responses
from tests.support.coordinator.serving import SETTINGS, ApiServer


@pytest.fixture(autouse=True)
def responses_match_the_openapi_file(monkeypatch) -> Iterator[None]:
    mismatches = check_responses(monkeypatch)
    yield
    assert not mismatches


@pytest.fixture
async def coordinator() -> AsyncIterator[Coordinator]:
    async with idle_coordinator() as coordinator:
        yield coordinator


@pytest.fixture
def queries(coordinator, monkeypatch) -> list[Query]:
    """The searches that the API passes to the coordinator."""
    queries, find = [], coordinator.find

    async def record(query: Query) -> Page:
        queries.append(query)
        return await find(query)

    monkeypatch.setattr(coordinator, "find", record)
    return queries


@pytest.fixture
async def api(coordinator) -> AsyncIterator[TestClient]:
    async with TestClient(ApiServer(coordinator, SETTINGS)) as client:
        yield client

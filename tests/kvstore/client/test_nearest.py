"""Which member may take over from the current one. The cluster simulator tests the moves themselves."""

import asyncio

import pytest

from kvstore.client import Client, SyncClient, Unavailable, nearest
from kvstore.pb.rpc_pb2 import StatusResponse
from tests.support.endpoints import refusing_endpoint, silent_endpoint
from tests.support.relay import Relay


def status(cluster_id=1, revision=5, leader=3, **others):
    header = {"cluster_id": cluster_id, "member_id": 7, "revision": revision}
    return StatusResponse(header=header, leader=leader, **others)


def test_a_member_must_be_healthy_and_have_caught_up():
    assert nearest.is_healthy(status(errors=["memberID:77 alarm:CORRUPT "]), status())
    for unfit in (
        status(cluster_id=2),
        status(revision=4),
        status(leader=0),
        status(isLearner=True),
        status(errors=["memberID:7 alarm:NOSPACE "]),
    ):
        assert not nearest.is_healthy(unfit, status())


def test_a_gain_must_be_large_in_relative_and_absolute_terms():
    assert nearest.is_clearly_nearer(0.001, 0.01)
    assert not nearest.is_clearly_nearer(0.06, 0.1)
    assert not nearest.is_clearly_nearer(0.0002, 0.002)


class Distant(Relay):
    async def hold(self, splice, data, *, is_outward):
        await asyncio.sleep(0.05)


@pytest.mark.slow
async def test_a_client_returns_with_either_server(endpoint, key, monkeypatch):
    for name in "CHECK_INTERVAL_S", "SAMPLE_INTERVAL_S":
        monkeypatch.setattr(nearest, name, 0)
    async with (
        Distant(int(endpoint.rpartition(":")[2])) as far,
        Client([endpoint, f"127.0.0.1:{far.port}"], timeout_s=60, connect_timeout_s=60) as client,
        asyncio.timeout(60),
    ):
        client._calls._avoid(endpoint)
        while client._calls._preferred != endpoint:
            await client.put(key)


def test_the_race_does_not_wait_for_a_silent_endpoint(endpoint, key):
    with (
        silent_endpoint() as silent,
        SyncClient([silent, endpoint], nearest=True, timeout_s=60, connect_timeout_s=60) as client,
    ):
        client.put(key)


async def test_a_race_without_a_winner_gives_the_reasons():
    with refusing_endpoint() as one, refusing_endpoint() as other:
        async with Client([one, other], nearest=True, timeout_s=60) as client:
            with pytest.raises(Unavailable, match=r"connection refused; .*connection refused"):
                await client.put("key")

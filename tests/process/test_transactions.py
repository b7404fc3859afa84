"""Distributed transactions on real nodes whose leader is killed."""

import asyncio
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from dtmcli import msg, saga

from tests.soak import in_flight
from tests.support.cluster.cluster import HANG_S, started, wait_until
from tests.support.cluster.coordinators import Coordinators
from tests.support.coordinator.real import Services, Shop, query, run_tcc

pytestmark = pytest.mark.ours


async def test_another_node_goes_on_when_the_leader_is_killed(tmp_path: Path) -> None:
    """Transactions that the leader has started finish while it is down."""
    transactions = 20
    participant = in_flight.Participant()
    with Coordinators(tmp_path) as cluster:
        await started(cluster)
        await in_flight.submit(cluster, f"http://127.0.0.1:{participant.port}/", transactions)
        leader = await cluster.leader()
        cluster.kill(leader)
        async with participant.listening():

            async def are_called() -> bool:
                return len(participant.calls) == transactions

            await wait_until(are_called, "every participant is called")
            cluster.start(leader)
            await cluster.finish(HANG_S)


class FatalShop(Shop):
    """A service that kills the leader while it answers the first call."""

    def __init__(self, cluster: Coordinators, leader: int) -> None:
        super().__init__()
        self._cluster = cluster
        self._leader = leader

    async def _answer(self, request: web.Request) -> web.Response:
        if not self.calls:
            self._cluster.kill(self._leader)
        return await super()._answer(request)


def submit_saga(services: Services, gid: str) -> None:
    transfer = saga.Saga(services.dtm, gid)
    for path in ("out", "in"):
        transfer.add({"amount": 30}, f"{services.shop}/{path}", f"{services.shop}/{path}/undo")
    transfer.submit()


def submit_message(services: Services, gid: str) -> None:
    message = msg.Msg(services.dtm, gid)
    for path in ("mail", "points"):
        message.add({"order": 17}, f"{services.shop}/{path}")
    message.prepare(f"{services.shop}/committed")
    message.submit()


async def leader_but(cluster: Coordinators, entry: int) -> int:
    """Return the leader. If it is the node `entry`, let another one lead first."""
    while (leader := await cluster.leader()) == entry:
        cluster.kill(entry)
        await cluster.leader(among=cluster.running())
        cluster.start(entry)
        await cluster.wait_healthy()
    return leader


@pytest.mark.slow
@pytest.mark.parametrize("entry", [0, 1, 2])
async def test_transactions_that_begin_at_this_node_survive_the_leader(tmp_path: Path, entry: int) -> None:
    with Coordinators(tmp_path) as cluster:
        await started(cluster)
        for run in (submit_saga, submit_message, run_tcc):
            leader = await leader_but(cluster, entry)
            shop = FatalShop(cluster, leader)
            async with TestServer(shop.app) as service:
                services = Services(
                    f"{cluster.urls[entry]}/api/dtmsvr", str(service.make_url("")).rstrip("/")
                )
                if run is run_tcc:
                    gid = await asyncio.to_thread(run_tcc, services, "flight")
                    assert gid
                else:
                    gid = run.__name__
                    await asyncio.to_thread(run, services, gid)

                async def has_succeeded(gid: str = gid, services: Services = services) -> bool:
                    return (await asyncio.to_thread(query, services, gid))[0] == "succeed"

                await wait_until(has_succeeded, f"{gid} has succeeded", poll_s=0.2)
            cluster.start(leader)
            await cluster.wait_healthy()

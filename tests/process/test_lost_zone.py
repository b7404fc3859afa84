"""The ack policy requires a member in a second zone, and the first zone is lost for good under load."""

import asyncio
import itertools
import json
import shutil
from collections import Counter
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import Coordinator, PolicyUnmet, Run, Saga, Tcc, TransactionError, Workflows
from tests.process.backups import QUORUMLOG
from tests.support.cluster.cluster import HANG_S, run, wait_until
from tests.support.cluster.coordinators import Coordinators

pytestmark = [pytest.mark.ours, pytest.mark.slow]

FIRST_ZONE, SURVIVOR = (0, 1), 2
KINDS = ("saga", "tcc", "workflow")
EACH = 20
"""Transactions of each kind that succeed before the first zone is lost."""


class Shop:
    """A service that begins transactions of all kinds, and takes part in them."""

    def __init__(self) -> None:
        self.url = ""
        self.called: set[str] = set()
        self.finished: set[str] = set()
        """Transactions whose last step was called."""
        self.acknowledged: list[str] = []
        self.refused = 0
        self._numbers = itertools.count()
        self.app = web.Application()
        self.app.router.add_post("/{step}", self._answer)

    async def _answer(self, request: web.Request) -> web.Response:
        self.called.add(request.query["gid"])
        if request.match_info["step"] == "last":
            self.finished.add(request.query["gid"])
        return web.json_response({})

    def workflows(self, urls: list[str]) -> Workflows:
        flows = Workflows("shop", urls)

        @flows.workflow
        async def order(run: Run) -> None:
            await run.post(f"{self.url}/first")
            await run.event("approval")
            await run.post(f"{self.url}/last")

        self._order = order
        return flows

    async def _begin(self, client: Coordinator, kind: str, gid: str) -> None:
        if kind == "saga":
            saga = Saga(gid=gid)
            for step in ("first", "last"):
                saga.step(f"{self.url}/{step}", compensate=f"{self.url}/undo")
            await client.submit(saga)
        elif kind == "tcc":
            async with client.tcc(Tcc(gid=gid)) as tries:
                await tries.call(f"{self.url}/first", f"{self.url}/last", f"{self.url}/undo")
        else:
            await self._order.start(gid)
            await self._order.send(gid, "approval")

    async def load(self, client: Coordinator, kind: str) -> None:
        while True:
            gid = f"{kind}-{next(self._numbers)}"
            try:
                await self._begin(client, kind, gid)
                self.acknowledged.append(gid)
            except TransactionError as error:
                self.refused += isinstance(error, PolicyUnmet) or isinstance(error.__cause__, PolicyUnmet)


async def lose_first_zone(cluster: Coordinators, shop: Shop) -> None:
    """The link between the zones fails first, so that the first zone has more than the second."""

    async def has_enough() -> bool:
        counts = Counter(gid.partition("-")[0] for gid in shop.acknowledged)
        return all(counts[kind] >= EACH for kind in KINDS)

    urls = [cluster.urls[index] for index in FIRST_ZONE]
    async with Coordinator(urls) as client, shop.workflows(urls):
        loads = [asyncio.create_task(shop.load(client, kind)) for kind in KINDS * 3]
        try:
            await wait_until(has_enough, "transactions succeed")
            cluster.pause(SURVIVOR)
            before = len(shop.acknowledged)

            async def is_ahead() -> bool:
                return shop.refused >= 3 or len(shop.acknowledged) > before + EACH

            await wait_until(is_ahead, "the first zone has gone on alone")
            cluster.kill(*FIRST_ZONE, SURVIVOR)
        finally:
            for load in loads:
                load.cancel()
            await asyncio.wait(loads)
    for index in FIRST_ZONE:
        shutil.rmtree(cluster.members[index].data_dir)


@pytest.mark.parametrize("wait_point", ["after_apply", "before_apply"])
async def test_every_acknowledged_transaction_finishes_in_the_second_zone(tmp_path: Path, wait_point) -> None:
    shop = Shop()
    with Coordinators(tmp_path) as cluster:
        for index in range(3):
            cluster.start(index, labels="zone=dr" if index == SURVIVOR else "zone=main")
        await cluster.wait_healthy()

        async def succeeds(*words: str) -> bool:
            return (await run(QUORUMLOG, *words))[0] == 0

        policy = ("ack", "set", "--require", "zone=dr:1", "--wait-point", wait_point, "--wait-timeout", "2s")
        await wait_until(lambda: succeeds(*policy, "--endpoints", cluster.endpoints[0]), "the policy is set")
        async with TestServer(shop.app) as service, aiohttp.ClientSession() as session:
            shop.url, url = str(service.make_url("")).rstrip("/"), cluster.urls[SURVIVOR]
            await lose_first_zone(cluster, shop)
            called = set(shop.called)

            assert await succeeds(
                "force-new-cluster", "--data-dir", str(cluster.members[SURVIVOR].data_dir), "--yes"
            )
            cluster.start(SURVIVOR, labels="zone=dr")
            await wait_until(lambda: succeeds("tx", "resume", "--yes", "--coordinator", url), "it is resumed")

            async def statuses() -> dict[str, str]:
                async with session.get(f"{url}/v1/export") as response:
                    found = [json.loads(line) for line in (await response.text()).splitlines()]
                return {each["gid"]: each["status"] for each in found}

            kept = (await statuses()).keys()
            assert not set(shop.acknowledged) - kept
            if wait_point == "before_apply":
                assert not called - kept

            async def have_succeeded() -> bool:
                return set(map((await statuses()).get, shop.acknowledged)) == {"succeed"}

            async with shop.workflows([url]):
                await wait_until(have_succeeded, "all acknowledged transactions have succeeded", HANG_S)
    assert not set(shop.acknowledged) - shop.finished

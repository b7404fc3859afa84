"""A coordinator on a real store, and services that use it through DTM's own Python client."""

import asyncio
import os
import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import NamedTuple

import requests
from aiohttp import web
from dtmcli import tcc, utils

from coordinator.acks import AckBarrier, no_policy
from coordinator.clocks.clock import Clock
from coordinator.coordinator import Coordinator
from coordinator.dependencies import Dependencies
from coordinator.participants.admission import Admission
from coordinator.participants.allowed import AllowList
from coordinator.participants.client import Participants
from coordinator.storage.kv import KV
from coordinator.storage.store_kv import StoreKV
from kvstore.client import Client
from kvstore.store import Store
from tests.support.coordinator.on_etcd import etcd_kv, private_etcd
from tests.support.kvstore.replicas import LocalReplica


class Called(NamedTuple):
    path: str
    op: str
    branch_id: str
    body: str


class Shop:
    """A service that accepts everything except `/refuse`, and remembers its requests."""

    def __init__(self) -> None:
        self.calls: list[Called] = []
        self._changed = asyncio.Condition()
        self.app = web.Application()
        self.app.router.add_route("*", "/{path:.*}", self._answer)

    async def _answer(self, request: web.Request) -> web.Response:
        called = Called(request.path, request.query["op"], request.query["branch_id"], await request.text())
        async with self._changed:
            self.calls.append(called)
            self._changed.notify_all()
        return web.json_response({"dtm_result": "SUCCESS"}, status=409 if request.path == "/refuse" else 200)

    async def paths(self, count: int) -> list[str]:
        """Wait for this number of calls, and return their paths."""
        async with asyncio.timeout(20), self._changed:
            await self._changed.wait_for(lambda: len(self.calls) >= count)
        return [called.path for called in self.calls]


@dataclass(frozen=True)
class Services:
    dtm: str
    shop: str


@asynccontextmanager
async def coordinator_on(store: Store, ack_barrier: AckBarrier = no_policy) -> AsyncIterator[Coordinator]:
    """Run a coordinator that calls participants on loopback. With QUORUMLOG_TEST_KIND=etcd, its records are
    in an etcd of its own instead of `store`."""
    if os.environ.get("QUORUMLOG_TEST_KIND") == "etcd":
        async with (
            private_etcd() as etcd,
            etcd_kv(Client(etcd.endpoints)) as kv,
            _coordinator_on(kv, ack_barrier) as coordinator,
        ):
            yield coordinator
    else:
        async with _coordinator_on(StoreKV(store, LocalReplica(store)), ack_barrier) as coordinator:
            yield coordinator


@asynccontextmanager
async def _coordinator_on(kv: KV, ack_barrier: AckBarrier) -> AsyncIterator[Coordinator]:
    participants = Participants(AllowList(["127.0.0.1"]))
    await participants.start()
    deps = Dependencies(
        kv=kv,
        clock=Clock(time.monotonic),
        participants=participants,
        admission=Admission(),
        random=random.Random(1),
        unix_ms=lambda: time.time_ns() // 1_000_000,
        node="n1",
        ack_barrier=ack_barrier,
    )
    try:
        coordinator = Coordinator(deps, cluster="1", is_leader=lambda: True)
        async with coordinator.running():
            yield coordinator
    finally:
        await participants.close()


def query(services: Services, gid: str) -> tuple[str, list[str]]:
    """Return the status of a transaction and the statuses of its calls, in DTM's order."""
    found = requests.get(f"{services.dtm}/query", params={"gid": gid}, timeout=8).json()
    return found["transaction"]["status"], [branch["status"] for branch in found["branches"]]


def run_tcc(services: Services, second_try: str) -> str:
    """Return the gid if the transaction was submitted, or an empty string, as DTM's client does."""

    def order(transaction: tcc.Tcc) -> None:
        for thing, path in (("room", "room"), ("flight", second_try)):
            urls = [f"{services.shop}/{each}" for each in (path, f"{thing}/confirm", f"{thing}/cancel")]
            transaction.call_branch({"thing": thing}, *urls)

    return tcc.tcc_global_transaction(services.dtm, utils.gen_gid(services.dtm), order)

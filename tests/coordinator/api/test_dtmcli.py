"""DTM's own Python client, unchanged, runs transactions between real services.

The functions `run_*` take the addresses of the coordinator and the services, so they also work with other
clusters.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import NamedTuple

import pytest
import requests
from aiohttp import web
from aiohttp.test_utils import TestServer
from dtmcli import msg, saga, tcc, utils

from coordinator.api import read_tokens
from coordinator.clock import Clock
from coordinator.coordinator import Coordinator
from coordinator.participants import Admission, AllowList, Participants
from coordinator.storage.kv import KV
from coordinator.storage.store_kv import StoreKV
from coordinator.tools import Tools
from kvstore import Store
from kvstore.client import Client
from tests.coordinator.api.conftest import SETTINGS
from tests.support.coordinator.on_etcd import etcd_kv, private_etcd
from tests.support.coordinator.serving import ApiServer
from tests.support.kvstore.replicas import LocalReplica

TOKEN = "initiator-0123456789"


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


class AlwaysLeads:
    def is_held(self):
        return True

    def since_revision(self):
        return 0


@asynccontextmanager
async def coordinator_on(store: Store) -> AsyncIterator[Coordinator]:
    """Run a coordinator that calls participants on loopback. With QUORUMLOG_TEST_KIND=etcd, its records are
    in an etcd of its own instead of `store`."""
    if os.environ.get("QUORUMLOG_TEST_KIND") == "etcd":
        async with (
            private_etcd() as etcd,
            etcd_kv(Client(etcd.endpoints)) as kv,
            _coordinator_on(kv) as coordinator,
        ):
            yield coordinator
    else:
        async with _coordinator_on(StoreKV(store, LocalReplica(store))) as coordinator:
            yield coordinator


@asynccontextmanager
async def _coordinator_on(kv: KV) -> AsyncIterator[Coordinator]:
    participants = Participants(AllowList(["127.0.0.1"]))
    await participants.start()
    tools = Tools(
        kv=kv,
        clock=Clock(time.monotonic),
        participants=participants,
        admission=Admission(),
        random=random.Random(1),
        unix_ms=lambda: time.time_ns() // 1_000_000,
        node="n1",
    )
    try:
        coordinator = Coordinator(tools, cluster="1", leadership=AlwaysLeads())
        async with coordinator.running():
            yield coordinator
    finally:
        await participants.close()


@pytest.fixture
def shop() -> Shop:
    return Shop()


@pytest.fixture
async def services(tmp_path, shop) -> AsyncIterator[Services]:
    store = Store(str(tmp_path / "state"))
    tokens = tmp_path / "tokens"
    tokens.write_text(f"{TOKEN} submit,read")
    tokens.chmod(0o600)
    async with coordinator_on(store) as coordinator:
        settings = replace(SETTINGS, tokens=read_tokens(tokens))
        async with ApiServer(coordinator, settings) as api, TestServer(shop.app) as service:
            yield Services(
                f"http://any:{TOKEN}@{api.host}:{api.port}/api/dtmsvr", str(service.make_url("")).rstrip("/")
            )
    store.close()


def query(services: Services, gid: str) -> tuple[str, list[str]]:
    """Return the status of a transaction and the statuses of its calls, in DTM's order."""
    found = requests.get(f"{services.dtm}/query", params={"gid": gid}, timeout=8).json()
    return found["transaction"]["status"], [branch["status"] for branch in found["branches"]]


# --- sagas --------------------------------------------------------------------------------------------------


def run_saga(services: Services, gid: str, second_step: str) -> None:
    """Return when the saga has succeeded. Raises DTMFailureError if it was rolled back."""
    transfer = saga.Saga(services.dtm, gid)
    transfer.trans_base.wait_result = True
    transfer.add({"amount": 30}, f"{services.shop}/out", f"{services.shop}/out/undo")
    transfer.add({"amount": 30}, f"{services.shop}/{second_step}", f"{services.shop}/in/undo")
    transfer.submit()


async def test_a_saga_that_succeeds(services, shop) -> None:
    await asyncio.to_thread(run_saga, services, "g", "in")
    assert shop.calls == [
        Called("/out", "action", "01", '{"amount": 30}'),
        Called("/in", "action", "02", '{"amount": 30}'),
    ]
    expected = ("succeed", ["prepared", "succeed", "prepared", "succeed"])
    assert await asyncio.to_thread(query, services, "g") == expected


async def test_a_saga_that_is_rolled_back(services, shop) -> None:
    with pytest.raises(utils.DTMFailureError):
        await asyncio.to_thread(run_saga, services, "g", "refuse")
    assert [called.path for called in shop.calls] == ["/out", "/refuse", "/in/undo", "/out/undo"]
    expected = ("failed", ["succeed", "succeed", "succeed", "failed"])
    assert await asyncio.to_thread(query, services, "g") == expected


# --- TCC ----------------------------------------------------------------------------------------------------


def run_tcc(services: Services, second_try: str) -> str:
    """Return the gid if the transaction was submitted, or an empty string, as DTM's client does."""

    def order(transaction: tcc.Tcc) -> None:
        for thing, path in (("room", "room"), ("flight", second_try)):
            urls = [f"{services.shop}/{each}" for each in (path, f"{thing}/confirm", f"{thing}/cancel")]
            transaction.call_branch({"thing": thing}, *urls)

    return tcc.tcc_global_transaction(services.dtm, utils.gen_gid(services.dtm), order)


async def test_tcc_that_is_confirmed(services, shop) -> None:
    assert await asyncio.to_thread(run_tcc, services, "flight")
    assert await shop.paths(4) == ["/room", "/flight", "/flight/confirm", "/room/confirm"]


async def test_tcc_that_is_cancelled(services, shop) -> None:
    assert await asyncio.to_thread(run_tcc, services, "refuse") == ""
    assert await shop.paths(4) == ["/room", "/refuse", "/flight/cancel", "/room/cancel"]


# --- messages -----------------------------------------------------------------------------------------------


def run_message(services: Services, gid: str, error: Exception | None) -> None:
    """Send two messages if the local transaction is committed. It may end with `error`."""
    message = msg.Msg(services.dtm, gid)
    for path in ("mail", "points"):
        message.add({"order": 17}, f"{services.shop}/{path}")

    def commit(barrier: object) -> None:
        if error is not None:
            raise error

    message.do_and_submit(f"{services.shop}/committed", commit)


async def test_a_message_after_a_local_transaction(services, shop) -> None:
    await asyncio.to_thread(run_message, services, "g", None)
    assert await shop.paths(2) == ["/mail", "/points"]


async def test_a_message_whose_initiator_lost_its_database_during_the_commit(services, shop) -> None:
    """The initiator's connection to its database broke during the commit. The client asks the service,
    which says yes."""
    with pytest.raises(OSError, match="broke"):
        await asyncio.to_thread(run_message, services, "g", OSError("the connection broke"))
    assert await shop.paths(3) == ["/committed", "/mail", "/points"]


async def test_a_message_that_is_not_sent(services, shop) -> None:
    with pytest.raises(utils.DTMFailureError, match="no stock"):
        await asyncio.to_thread(run_message, services, "g", utils.DTMFailureError("no stock"))
    assert await asyncio.to_thread(query, services, "g") == ("failed", ["prepared", "prepared"])
    assert shop.calls == []

"""DTM's own Python client, unchanged, runs transactions between real services.

The functions `run_*` take the addresses of the coordinator and the services, so they also work with other
clusters.
"""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest
from aiohttp.test_utils import TestServer
from dtmcli import msg, saga, utils

from coordinator.api.access import read_tokens
from kvstore.store import Store
from tests.support.coordinator.real import (
    Called,
    Services,
    Shop,
    coordinator_on,
    query,
    run_tcc,
)
from tests.support.coordinator.serving import SETTINGS, ApiServer

TOKEN = "initiator-0123456789"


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

"""DTM's Java client as the initiator, and its barrier in a participant on MariaDB."""

import re
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest

from coordinator.api import dtm
from tests.interop.shop import SLOW_S
from tests.support import ROOT
from tests.support.coordinator.guarded import TOKENS
from tests.support.coordinator.idle import idle_coordinator
from tests.support.coordinator.over_grpc import serving
from tests.support.coordinator.serving import SETTINGS
from tests.support.servers import Mariadb
from tests.support.servers.java import class_path, running_java

pytestmark = pytest.mark.slow

SOURCE = Path(__file__).with_name("java") / "DtmShop.java"
PAGE = ROOT / "docs/reference/transaction-api.md"
TABLES = (
    "java_ledger (gid varchar(128), what text)",
    """barrier (trans_type varchar(45), gid varchar(128), branch_id varchar(128), op varchar(45),
        barrier_id varchar(45), reason varchar(45), PRIMARY KEY (gid, branch_id, op, barrier_id))""",
)


class JavaShop:
    def __init__(self, program, url, database, gid):
        self._program, self._url, self._database, self._gid = program, url, database, gid

    async def run(self, kind, *steps):
        """A step is a URL, or a path of the participant. Return "done", "failed", or the HTTP status with
        which the coordinator has caused a FailureException."""
        urls = [self._url + step if step.startswith("/") else step for step in steps]
        return await self._program.ask(kind, self._gid, f"{self._url}/book", *urls)

    async def call(self, trans_type, op):
        query = {"gid": self._gid, "trans_type": trans_type, "branch_id": "01", "op": op}
        async with aiohttp.request("POST", f"{self._url}/book", params=query) as response:
            assert response.status == 200

    def ledger(self):
        rows = self._database.execute("SELECT gid, what FROM java_ledger ORDER BY what")
        return " ".join(what for gid, what in rows if gid == self._gid)


@pytest.fixture
async def java(servers, client):
    classes, database = class_path("dtmcli-java"), servers(Mariadb)
    for table in TABLES:
        database.execute(f"CREATE TABLE IF NOT EXISTS {table}")
    shown = re.search(r'new DtmClient\("(.+?)"\)', PAGE.read_text("utf-8"))[1]
    address = shown.replace("HOST:36789", client.address)
    url = f"jdbc:mariadb://localhost/shop?user=root&sslMode=disable&localSocket={database.socket}"
    async with running_java(SOURCE, classes, address, url) as program:
        yield JavaShop(program, await program.read(), database, client.gid)


@pytest.mark.parametrize("kind", ["saga", "concurrent"])
async def test_a_saga(java, kind):
    assert (await java.run(kind, "/book", "/book"), java.ledger()) == ("done", "01:action 02:action")


async def test_a_saga_that_is_refused(java):
    """The client's barrier also runs the compensation of an action that had no effect, as the manual says."""
    assert await java.run("saga", "/book", "/refuse") == "409"
    assert java.ledger() == "01:action 01:compensate 02:compensate"


async def test_a_saga_that_advances_is_awaited_beyond_the_limit_of_one_request(java, shop, monkeypatch):
    monkeypatch.setattr(dtm, "WAIT_S", SLOW_S / 4)
    monkeypatch.setattr(dtm, "JAVA_WAIT_S", 8 * SLOW_S)
    assert await java.run("saga", *[shop.url("/slow")] * 15) == "done"
    assert shop.story().count("slow") == 15


async def test_a_saga_that_waits_for_a_retry_is_reported_as_still_running(java, shop, client):
    assert await java.run("saga", shop.url("/broken")) == "425"
    assert (await client.query())["status"] == "submitted"


async def test_tcc_is_confirmed(java, client):
    assert await java.run("tcc", "/book", "/book") == "done"
    assert (await client.end(), java.ledger()) == ("succeed", "01:confirm 01:try 02:confirm 02:try")


async def test_tcc_is_cancelled(java, client):
    assert await java.run("tcc", "/book", "/refuse") == "failed"
    assert (await client.end(), java.ledger()) == ("failed", "01:cancel 01:try")


async def test_its_barrier_skips_duplicates_and_a_late_try_but_no_late_action(java):
    for op in ("cancel", "try"):
        await java.call("tcc", op)
    assert java.ledger() == ""
    for op in ("compensate", "action", "action", "compensate"):
        await java.call("saga", op)
    assert java.ledger() == "01:action 01:compensate"


async def test_a_token_needs_a_stub_of_ones_own():
    classes = class_path("dtmcli-java")
    settings = replace(SETTINGS, tokens=[TOKENS["unbound submit"]])
    async with idle_coordinator() as coordinator, serving(coordinator, settings) as address:
        for arguments, result in (
            ([f"any:secret%20unbound%20submit@{address}", ""], "401"),
            ([address, "", "secret unbound submit"], "400"),  # it is admitted, and its URL is refused
        ):
            async with running_java(SOURCE, classes, *arguments) as program:
                await program.read()
                assert await program.ask("saga", "g", *["http://forbidden.example"] * 2) == result

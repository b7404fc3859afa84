"""The patterns that need a database. The initiator speaks DTM's protocol, and the barrier is our own."""

import asyncio
from contextlib import closing

import grpc
import pytest
from google.protobuf.wrappers_pb2 import BytesValue

from quorumlog import Barrier, Refused, create_table, grpc_check_back, grpc_participant
from tests.support.servers.postgres import Postgres

pytestmark = pytest.mark.slow


class Ledger:
    """Has a row for each piece of work that is committed."""

    def __init__(self, server, gid):
        self._server, self._gid = server, gid
        create_table(server.connect)
        server.execute("CREATE TABLE IF NOT EXISTS interop_ledger (gid text, what text)")

    def book(self, cursor, what):
        cursor.execute("INSERT INTO interop_ledger VALUES (%s, %s)", [self._gid, what])

    def commit_locally(self):
        with closing(self._server.connect()) as connection:
            Barrier(self._gid, "msg", "00", "msg").call(connection, lambda cursor: self.book(cursor, "local"))

    def rows(self):
        rows = self._server.execute("SELECT gid, what FROM interop_ledger ORDER BY what")
        return [what for gid, what in rows if gid == self._gid]


@pytest.fixture
def ledger(servers, client, shop, monkeypatch):
    server = servers(Postgres)
    ledger = Ledger(server, client.gid)
    monkeypatch.setenv("QUORUMLOG_COORDINATOR", f"http://{client.address}")  # where XA registers its branches

    @grpc_participant(server.connect)
    def book(cursor, request, context):
        ledger.book(cursor, dict(context.invocation_metadata())["dtm-op"])

    @grpc_participant(server.connect)
    def refuse(cursor, request, context):
        raise Refused("sold out")

    def on_loop(method):
        return lambda data, context: asyncio.to_thread(method, BytesValue.FromString(data), context)

    methods = {"Book": book, "BookRefuse": refuse, "AskDatabase": grpc_check_back(server.connect)}
    shop.handlers |= {name: on_loop(method) for name, method in methods.items()}
    return ledger


async def test_a_saga_with_the_barrier(client, ledger):
    await client.stub.Submit(client.saga(("Book", "Book"), ("BookRefuse", "Book")))
    assert (await client.end()).startswith("failed")
    assert ledger.rows() == ["action", "compensate"]


async def test_a_message_with_a_local_transaction(client, ledger):
    message = client.message("Book", check_back="AskDatabase")
    await client.stub.Prepare(message)
    ledger.commit_locally()
    await client.stub.Submit(message)
    assert (await client.end(), ledger.rows()) == ("succeed Book:01:action", ["action", "local"])


async def test_a_sender_that_dies_after_its_commit(client, ledger):
    ledger.commit_locally()  # before the check-back can come
    await client.stub.Prepare(client.message("Book", check_back="AskDatabase", timeout_to_fail=1))
    assert await client.end() == "succeed AskDatabase:00:msg Book:01:action"


async def test_a_sender_that_dies_before_its_commit(client, ledger):
    await client.stub.Prepare(client.message("Book", check_back="AskDatabase", timeout_to_fail=1))
    assert (await client.end(), ledger.rows()) == ("failed AskDatabase:00:msg", [])


async def test_xa_is_committed(client, shop, ledger):
    async with client.two_phases("xa", headers={"tenant": "7"}):
        await client.call("Book", "xa", "01", "action", phase2_url=shop.url("Book"))
        assert ledger.rows() == []
    assert (await client.end(), ledger.rows()) == ("succeed Book:01:action Book:01:commit", ["action"])
    assert shop.calls[1].metadata["tenant"] == "7"


async def test_xa_is_rolled_back(client, shop, ledger):
    with pytest.raises(grpc.aio.AioRpcError, match="ABORTED"):
        async with client.two_phases("xa"):
            await client.call("Book", "xa", "01", "action", phase2_url=shop.url("Book"))
            await client.call("Refuse", "xa", "02", "action")
    assert await client.end() == "failed Book:01:action Refuse:02:action Book:01:rollback"
    assert ledger.rows() == []

"""A database loses a payment, and the order is rolled back: with a real member, service and command."""

import asyncio
import re
import shlex
import sqlite3
import sys
from asyncio.subprocess import PIPE
from contextlib import AsyncExitStack, closing
from functools import partial

import grpc
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import (
    Coordinator,
    Saga,
    Workflows,
    aiohttp_participant,
    create_table,
    grpc_participant,
    grpc_signature_interceptor,
)
from tests.support.grpc_protos import bank as pb
from tests.support.grpc_protos import bank_services
from tests.support.members import config_for, running
from tests.support.ports import free_port
from tests.support.signing_secrets import SECRET


class Wallet:
    """A participant over HTTP and gRPC. The step after a payment brings its `fault`, and then refuses."""

    def __init__(self, path, secret, fault, **options):
        self.connect, self._fault = partial(sqlite3.connect, path), fault
        self._options = {"signing_secret": secret, **options}
        create_table(self.connect)
        self.sql("CREATE TABLE wallet AS SELECT 100 AS euros")

    def sql(self, statement):
        with closing(self.connect()) as connection, connection:
            return connection.execute(statement).fetchone()

    async def serve(self, stack):
        def change(cursor, op):
            cursor.execute("UPDATE wallet SET euros = euros + ?", [-30 if op == "action" else 30])

        @aiohttp_participant(self.connect, **self._options)
        def pay(cursor, payload, request):
            change(cursor, request.query["op"])

        async def ship(request):
            self.sql("DELETE FROM dtm_barrier")
            if self._fault == "loses the payment":
                self.sql("UPDATE wallet SET euros = 100")
            return web.Response(status=409)

        class Bank(bank_services.BankServicer):
            @grpc_participant(self.connect, **self._options)
            def Move(self, cursor, request, context):
                change(cursor, dict(context.invocation_metadata())["dtm-op"])

        app = web.Application()
        app.add_routes([web.post("/pay", pay), web.post("/ship", ship)])
        http = await stack.enter_async_context(TestServer(app, port=free_port()))
        server = grpc.aio.server(interceptors=[grpc_signature_interceptor()])
        bank_services.add_BankServicer_to_server(Bank(), server)
        self.method = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}/bank.Bank/Move"
        self.pay, self.ship = str(http.make_url("/pay")), str(http.make_url("/ship"))
        await server.start()
        stack.push_async_callback(server.stop, 0)


async def command(url, line):
    words = "-m", "quorumlog", "tx", *shlex.split(line.removeprefix("quorumlog tx")), "--coordinator", url
    process = await asyncio.create_subprocess_exec(sys.executable, *words, stdout=PIPE)
    output, _ = await process.communicate()
    assert process.returncode == 0
    return output.decode()


async def start_order(stack, kind, url, wallet, secret):
    if kind == "workflow":
        flows = Workflows("shop", url, signing_secret=secret)

        @flows.workflow
        async def order(run):
            await run.post(wallet.pay, undo=wallet.pay)
            await run.post(wallet.ship)

        await stack.enter_async_context(flows)
        await order.start("order-1")
        return
    pay, payload = (wallet.method, pb.Moves()) if kind == "grpc" else (wallet.pay, None)
    async with Coordinator(url) as client:
        await client.submit(Saga(gid="order-1").step(pay, compensate=pay, payload=payload).step(wallet.ship))


async def until_shown(url, pattern):
    while not re.search(pattern, shown := await command(url, "show order-1")):
        pass
    return shown


@pytest.mark.sampled(cases=6)
@pytest.mark.parametrize("decider", ["operator", "program"])
@pytest.mark.parametrize(("fault", "answer"), [("loses the payment", "skip"), ("loses its record", "run")])
@pytest.mark.parametrize("secret", [None, SECRET], ids=["unsigned", "signed"])
@pytest.mark.parametrize("kind", ["http", "grpc", "workflow"])
async def test_the_customer_ends_with_what_they_had(tmp_path, kind, secret, fault, answer, decider):
    url, options = f"http://127.0.0.1:{free_port()}", {"if_no_record": answer} if decider == "program" else {}
    flags = ["--listen-coordinator-urls", url, "--participant-allow", "127.0.0.1"]
    if secret:
        (tmp_path / "secret").write_text(secret)
        flags += ["--coordinator-signing-secret-file", str(tmp_path / "secret")]
    wallet = Wallet(tmp_path / "wallet.db", secret, fault, **options)
    async with (
        asyncio.timeout(60),
        running(config_for(tmp_path / "data", *flags)),
        AsyncExitStack() as stack,
    ):
        await wallet.serve(stack)
        await start_order(stack, kind, url, wallet, secret)
        if decider == "operator":
            shown = await until_shown(url, "tx answer order-1")
            assert "needs attention" in shown and "failures in a row" not in shown
            assert wallet.sql("SELECT euros FROM wallet") == (100 if answer == "skip" else 70,)
            await command(
                url, re.search(rf"`(quorumlog tx answer \S+ \S+ {answer} .*?)`", shown, re.DOTALL)[1]
            )
        assert "it is safe to repeat the work" in await until_shown(url, r"status +rolled back")
    assert wallet.sql("SELECT euros FROM wallet") == (100,)

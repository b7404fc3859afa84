"""Participants and initiators on grpcio, with and without asyncio."""

import asyncio
import subprocess
import sys
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace

import grpc
import pytest
from google.protobuf.struct_pb2 import Struct
from grpc import StatusCode
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from coordinator.participants.allowed import AllowList
from coordinator.participants.client import Participants
from coordinator.participants.protocol import Request
from coordinator.transaction import Result
from kvstore.store import Store
from quorumlog import (
    Coordinator,
    Message,
    Refused,
    Rejected,
    RolledBack,
    RollingBack,
    Saga,
    SyncCoordinator,
    grpc_check_back,
    grpc_participant,
    grpc_signature_interceptor,
    grpc_stop,
)
from quorumlog._protocol.signing import configured_keys
from tests.library.bank import START
from tests.support.coordinator.over_grpc import Recorder, serving
from tests.support.coordinator.real import coordinator_on
from tests.support.coordinator.serving import SETTINGS
from tests.support.grpc_protos import bank as pb
from tests.support.grpc_protos import bank_services
from tests.support.ports import free_port
from tests.support.signing_secrets import OTHER, SECRET

KINDS = ("threads", "aio", pytest.param("aio with threads", marks=pytest.mark.slow))


def abort_and_go_on(context):
    with suppress(Exception):
        context.abort(StatusCode.DATA_LOSS, "swallowed")


CRASHES = 4
ENDINGS = {
    1: lambda context: context.abort(StatusCode.ABORTED, "aborted"),
    2: lambda context: context.abort(StatusCode.NOT_FOUND, "no such account"),
    3: lambda context: context.set_code(StatusCode.PERMISSION_DENIED),
    CRASHES: lambda context: 1 / 0,
    5: abort_and_go_on,
}
"""By the account of a request: how its work ends after it has changed the balance."""


def change_of(request, context):
    op = dict(context.invocation_metadata())["dtm-op"]
    return {"compensate": 1, "cancel": 1, "confirm": 0}.get(op, -1) * sum(request.amounts)


def receipt(balance, request, context):
    if balance < 0:
        raise Refused("not enough money")
    for account in request.accounts:
        ENDINGS[account](context)
    return pb.Receipt(balance=balance)


@asynccontextmanager
async def service(kind, connect, tmp_path, *, interceptors=(), secret=None):
    """Yield the address of the bank."""
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'bank.db'}")

    class Blocking(bank_services.BankServicer):
        CheckBack = grpc_check_back(connect, signing_secret=secret)

        @grpc_participant(connect, signing_secret=secret)
        def Move(self, cursor, request, context):
            cursor.execute("UPDATE account SET balance = balance + ?", [change_of(request, context)])
            return receipt(cursor.execute("SELECT balance FROM account").fetchone()[0], request, context)

    class Asynchronous(bank_services.BankServicer):
        CheckBack = grpc_check_back(engine, asynchronous=True, signing_secret=secret)

        @grpc_participant(engine, signing_secret=secret)
        async def Move(self, connection, request, context):
            change = {"change": change_of(request, context)}
            await connection.execute(text("UPDATE account SET balance = balance + :change"), change)
            return receipt(await connection.scalar(text("SELECT balance FROM account")), request, context)

    with ThreadPoolExecutor(4) as threads:
        server = (grpc.server if kind == "threads" else grpc.aio.server)(threads, interceptors=interceptors)
        bank_services.add_BankServicer_to_server(Asynchronous() if kind == "aio" else Blocking(), server)
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start() if kind == "threads" else await server.start()
        try:
            yield address
        finally:
            await (asyncio.to_thread(server.stop(0).wait) if kind == "threads" else server.stop(0))
            await engine.dispose()


@pytest.fixture
async def urls(tmp_path):
    """Those of a real coordinator."""
    store = Store(str(tmp_path / "state"))
    async with coordinator_on(store) as coordinator, serving(coordinator, SETTINGS) as address:
        yield f"http://{address}"
    store.close()


async def call(address, gid, op, amount=30, account=None, method="Move"):
    """Return the balance in the response, or the code and the message of an error."""
    metadata = [("dtm-gid", gid), ("dtm-trans_type", "saga"), ("dtm-branch_id", "01"), ("dtm-op", op)]
    async with grpc.aio.insecure_channel(address) as channel:
        request = pb.Moves(amounts=[amount], accounts=[account] if account else [])
        try:
            return (
                await getattr(bank_services.BankStub(channel), method)(request, metadata=metadata)
            ).balance
        except grpc.aio.AioRpcError as error:
            return error.code().name, error.details()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", KINDS)
async def test_the_barrier(kind, bank, tmp_path):
    async with service(kind, bank.connect, tmp_path) as address:
        assert [await call(address, "a", "action") for _ in range(2)] == [START - 30] * 2
        assert await call(address, "a", "action", method="CheckBack") == 0
        assert [await call(address, "a", "compensate") for _ in range(2)] == [START] * 2
        assert await call(address, "b", "action", method="CheckBack") == ("NOT_FOUND", "never came")
        assert await call(address, "b", "compensate") == 0
        assert await call(address, "b", "action") == ("ABORTED", "too late, after compensate")
        assert await call(address, "c", "action", START + 1) == ("ABORTED", "not enough money")
        assert await call(address, "c", "action") == ("ABORTED", "not enough money")
        assert await call(address, "", "action") == ("INVALID_ARGUMENT", "gid is missing")
    assert bank.balance() == START


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", KINDS)
async def test_work_that_reports_an_error_is_not_committed(kind, bank, tmp_path):
    async with service(kind, bank.connect, tmp_path) as address:
        codes = [(await call(address, f"g{account}", "action", account=account))[0] for account in ENDINGS]
        assert codes == ["ABORTED", "NOT_FOUND", "PERMISSION_DENIED", "UNKNOWN", "DATA_LOSS"]
        assert bank.balance() == START
        assert await call(address, "g1", "action") == ("ABORTED", "aborted"), "the refusal is recorded"
        assert await call(address, "g2", "action") == START - 30


@pytest.mark.parametrize(("sent", "required"), [(None, None), (SECRET, None), (SECRET, SECRET)], ids=range(3))
async def test_a_compensation_runs_if_its_action_is_done_and_a_confirm_needs_its_try(
    bank, tmp_path, sent, required
):
    participants = Participants(AllowList(["127.0.0.1"]), signing_keys=lambda: configured_keys(sent))
    await participants.start()
    interceptors = [grpc_signature_interceptor()]
    async with service(
        "threads", bank.connect, tmp_path, interceptors=interceptors, secret=required
    ) as address:
        payload = pb.Moves(amounts=[3]).SerializeToString()
        request = Request(f"{address}/bank.Bank/Move", "g", "saga", "01", "compensate", payload, {}, 20, 1, 1)
        confirm = replace(
            request, gid="h", op="confirm", digest="0123abcd", extra_parameters={"quorumlog_needs_try": "1"}
        )
        requests = request, replace(request, gid="done", is_action_done=True), confirm
        results = [(await participants.call(each)).result for each in requests]
        await participants.close()
    assert (results, bank.balance()) == ([Result.DONE, Result.DONE, Result.REFUSED], START + 3)


@pytest.mark.parametrize("kind", KINDS)
async def test_signed_calls(kind, bank, tmp_path):
    async def answer(address, secret, op="action", method="Move"):
        participants = Participants(AllowList(["127.0.0.1"]), signing_keys=lambda: configured_keys(secret))
        await participants.start()
        payload = b"\x10\x02\x10\x04"  # not packed, so serializing it again would give other bytes
        request = Request(f"{address}/bank.Bank/{method}", "g", "saga", "01", op, payload, {}, 20, 1, 1)
        request.extra_parameters = {"quorumlog_can_look_up": "1"}
        try:
            found = await participants.call(request)
        finally:
            await participants.close()
        return found.detail or found.result

    interceptors = [grpc_signature_interceptor()]
    async with service(kind, bank.connect, tmp_path, interceptors=interceptors, secret=SECRET) as address:
        assert "UNAUTHENTICATED: the call's signature is wrong" in await answer(address, OTHER)
        assert "UNAUTHENTICATED: the call is not signed" in await answer(address, None)
        assert "not signed" in await answer(address, None, method="CheckBack")
        assert bank.balance() == START
        assert (
            await answer(address, SECRET) is await answer(address, SECRET, method="CheckBack") is Result.DONE
        )
    async with service(kind, bank.connect, tmp_path, secret=SECRET) as address:
        assert "no grpc_signature_interceptor()" in await answer(address, SECRET, "compensate")
    assert bank.balance() == START - 3


@asynccontextmanager
async def abandoned_call(bank, tmp_path, op, account=None):
    """Yield a server whose client has cancelled a call, and the event for which the call's work waits."""
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'bank.db'}")
    began, ended, may_end = asyncio.Event(), asyncio.Event(), asyncio.Event()

    class Slow(bank_services.BankServicer):
        @grpc_participant(engine, require_try=False)
        async def Move(self, connection, request, context):
            assert not began.is_set(), "the work runs once"
            context.add_done_callback(lambda _: ended.set())
            began.set()
            await may_end.wait()
            await connection.execute(text("UPDATE account SET balance = balance - 30"))
            return receipt(START - 30, request, context)

    server = grpc.aio.server()
    bank_services.add_BankServicer_to_server(Slow(), server)
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    async with asyncio.timeout(20):
        calling = asyncio.create_task(call(address, "g", op, account=account))
        await began.wait()
        calling.cancel()
        await ended.wait()
        yield server, address, may_end
    await server.stop(0)
    await engine.dispose()


@pytest.mark.parametrize("op", ["action", "confirm"])
async def test_work_outlasts_its_call(bank, tmp_path, op):
    async with abandoned_call(bank, tmp_path, op) as (_, address, may_end):
        may_end.set()
        assert await call(address, "g", op) == bank.balance() == START - 30


async def test_a_server_that_stops_waits_for_work_within_its_grace_period(bank, tmp_path):
    async with abandoned_call(bank, tmp_path, "action") as (server, _, may_end):
        await grpc_stop(server, 0.01)
        assert bank.balance() == START
        may_end.set()
        await grpc_stop(server, 600)
        assert bank.balance() == START - 30


async def test_work_that_fails_after_its_call_is_logged(bank, tmp_path, caplog):
    async with abandoned_call(bank, tmp_path, "action", account=CRASHES) as (server, _, may_end):
        may_end.set()
        await grpc_stop(server, 600)
    assert bank.balance() == START
    assert "failed after its call had ended" in caplog.text and "ZeroDivisionError" in caplog.text


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("variable", ["http_proxy", "https_proxy", "grpc_proxy"])
@pytest.mark.parametrize("is_exempt", [False, True])
async def test_tries_use_a_proxy_unless_their_host_is_exempt(urls, monkeypatch, variable, is_exempt):
    requests = []

    async def refuse(reader, writer):
        requests.append(await reader.readline())
        writer.close()

    async with Recorder().running() as recorder, await asyncio.start_server(refuse, "127.0.0.1") as proxy:
        for name in ("grpc_proxy", "https_proxy", "http_proxy", "no_proxy"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("no_grpc_proxy", "127.0.0.1" if is_exempt else "other.example")
        monkeypatch.setenv(variable, f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        with suppress(RollingBack):
            async with Coordinator(urls) as coordinator, coordinator.tcc() as tries:
                await tries.call(recorder.url(), "", "")
    assert (bool(requests), recorder.calls.qsize()) == ((False, 1) if is_exempt else (True, 0))


async def test_an_initiator_with_protobuf_messages(bank, tmp_path, urls):
    async with service("aio", bank.connect, tmp_path) as address, Coordinator(urls) as coordinator:
        move = f"{address}/bank.Bank/Move"
        saga = Saga().step(move, compensate=move, payload=pb.Moves(amounts=[30])).check(move)
        await coordinator.run(saga)
        assert bank.balance() == START - 30
        saga = Saga().step(move, compensate=move, payload=pb.Moves(amounts=[30]).SerializeToString())
        with pytest.raises(RolledBack, match="not enough money"):
            await coordinator.run(saga.step(move, payload=pb.Moves(amounts=[START])))
        assert bank.balance() == START - 30
        with pytest.raises(Rejected, match="takes a protobuf message"):
            await coordinator.run(Saga().step(move, payload={"amount": 1}))
        message = Message(check_back=f"{address}/bank.Bank/CheckBack").step(
            move, payload=pb.Moves(amounts=[1])
        )
        await coordinator.send(message, bank.connect, lambda cursor: None)
        await coordinator.run(message)
        assert bank.balance() == START - 31


async def test_tries(bank, tmp_path, urls):
    def reserve(url, amount):
        with SyncCoordinator(urls, signing_secret=SECRET) as blocking, blocking.tcc() as tries:
            return tries.call(url, confirm_url="", cancel_url="", payload=pb.Moves(amounts=[amount]))

    interceptors = [grpc_signature_interceptor()]
    async with (
        service("threads", bank.connect, tmp_path, interceptors=interceptors, secret=SECRET) as address,
        Coordinator(urls, signing_secret=SECRET) as coordinator,
    ):
        move = f"{address}/bank.Bank/Move"
        async with coordinator.tcc() as tries:
            response = await tries.call(move, "", "", pb.Moves(amounts=[30]), returns=pb.Receipt)
        assert response == pb.Receipt(balance=START - 30)
        assert pb.Receipt.FromString(await asyncio.to_thread(reserve, move, 30)).balance == START - 60
        for url, error, said in [
            (move, RollingBack, ": not enough money$"),
            (f"127.0.0.1:{free_port()}/bank.Bank/Move", RollingBack, "Move: gRPC UNAVAILABLE"),
            ("etcd:///bank/bank.Bank/Move", ValueError, "does not resolve service names"),
            ("direct:///a:1,b:1/bank.Bank/Move", ValueError, "specify a single HOST:PORT"),
            (f"direct:///{move}", RollingBack, ": not enough money$"),
            (f"http://{address}/move", ValueError, "not a gRPC method"),
        ]:
            with pytest.raises(error, match=said):
                await asyncio.to_thread(reserve, url, START)


async def test_a_refusal_with_a_long_reason_rolls_back(urls):
    reason = "余" * 2_000
    async with Recorder().running() as recorder, Coordinator(urls) as coordinator:
        with pytest.raises(RolledBack, match=reason[:200]):
            await coordinator.run(Saga().check(recorder.url("ABORTED"), payload=reason.encode()))
        with pytest.raises(RollingBack) as caught:
            async with coordinator.tcc() as tries:
                await tries.call(recorder.url("ABORTED"), "", "", reason.encode())
    assert (caught.value.reason, caught.value.may_be_committed) == (reason, False)


async def test_a_branch_of_xa_learns_where_to_register(urls):
    async with (
        Recorder().running() as recorder,
        Coordinator(urls) as coordinator,
        coordinator.xa() as branches,
    ):
        await branches.call(recorder.url())
        metadata = (await recorder.next()).metadata
        assert (metadata["dtm-dtm"], metadata["dtm-phase2_url"]) == (
            urls.removeprefix("http://"),
            recorder.url(),
        )


def test_a_dataclass_that_resembles_a_protobuf_message_is_sent_as_json():
    @dataclass
    class Amount:  # as betterproto generates it
        euros: int

        def SerializeToString(self):
            return b"\x08\x03"

    assert Saga().step("http://pay/take", payload=Amount(3)).to_wire()["payloads"] == ['{"euros": 3}']


@pytest.mark.parametrize("url", ["http://pay/take", "topic://orders"])
def test_a_struct_is_sent_as_json_except_to_a_grpc_method(url):
    order = Struct()
    order.update({"item": "apples", "boxes": [{"count": 3}], "note": None})
    message = Message(check_back="").step(url, payload=order).step("pay:1/B/Move", payload=order)
    as_json, binary = message.to_wire()["payloads"]
    assert as_json == '{"boxes": [{"count": 3.0}], "item": "apples", "note": null}'
    assert Struct.FromString(b64decode(binary["base64"])) == order


def test_the_host_of_a_method_does_not_count_for_the_digest():
    def digest(url, payload):
        return Message(gid="g", check_back="").step(url, payload=payload)._digests().payload

    assert digest("a:1/B/Move", b"token 1") == digest("etcd:///b/B/Move", b"token 1")
    assert (
        len(
            {
                digest("a:1/B/Move", b"token 1"),
                digest("a:1/B/Move", b"token 2"),
                digest("a:1/B/Pay", b"token 1"),
            }
        )
        == 3
    )


@pytest.mark.slow
def test_the_library_works_without_grpcio():
    code = (
        "import sys; sys.modules['grpc'] = sys.modules['google'] = None\n"
        "from quorumlog import *\n"
        "SyncCoordinator().close(); print(Saga().step('a:1/B/Move', payload=b'1').to_wire()['payloads'])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.stdout == "[{'base64': 'MQ=='}]\n", done.stderr

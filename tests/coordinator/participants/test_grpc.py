"""Calls to gRPC methods of a service on plain grpcio."""

import asyncio
from dataclasses import replace
from ipaddress import ip_address

import grpc
import pytest
from aiohttp import web

from coordinator.participants import channels
from coordinator.participants.allowed import AllowList
from coordinator.participants.client import Participants
from coordinator.participants.protocol import Request
from coordinator.participants.target import address_of, route_of
from coordinator.transaction import Result
from quorumlog._protocol.answers import NEVER_CAME
from quorumlog._protocol.redaction import redact, secrets_of
from tests.support.certificates import make_authority, make_certificate
from tests.support.coordinator.over_grpc import Recorder
from tests.support.ports import free_port

REGISTRY: dict[str, list[str]] = {}


def request(url: str, payload: bytes = b"", **changes) -> Request:
    return replace(Request(url, "g-1", "saga", "01", "action", payload, {}, 20, 7, 2), **changes)


@pytest.fixture
async def service():
    async with Recorder().running() as service:
        yield service


@pytest.fixture
async def participants():
    async def find(name):
        return REGISTRY.get(name, [])

    async def look_up(name):
        return [ip_address("127.0.0.1")]

    participants = Participants(AllowList(["127.0.0.1"], look_up=look_up), find_service=find)
    await participants.start()
    yield participants
    await participants.close()
    REGISTRY.clear()


async def test_the_payload_and_the_metadata(participants, service):
    headers = {"Authorization": "Bearer x", "Content-Type": "text/plain", "key-bin": "é"}
    call = request(service.url(), bytes(range(256)), headers=headers, digest="0123abcd")
    answer = await participants.call(call)
    assert (answer.result, answer.status, answer.detail) == (Result.DONE, None, "")
    received = await service.next()
    assert received.message == bytes(range(256))
    assert received.metadata.pop("user-agent").startswith("quorumlog")
    assert received.metadata == {
        "dtm-gid": "g-1",
        "dtm-trans_type": "saga",
        "dtm-branch_id": "01",
        "dtm-op": "action",
        "dtm-dtm": "",
        "dtm-quorumlog_digest": "0123abcd",
        "authorization": "Bearer x",
        "key-bin": "é".encode(),
        "x-quorumlog-epoch": "7",
        "x-quorumlog-attempt": "2",
    }


async def test_what_each_status_means(participants, service):
    for code, text, result, detail in [
        ("ABORTED", "no money", Result.REFUSED, "no money"),
        ("ABORTED", "ONGOING", Result.ONGOING, "gRPC ABORTED: ONGOING"),
        ("FAILED_PRECONDITION", "wait", Result.ONGOING, "gRPC FAILED_PRECONDITION: wait"),
        ("UNAVAILABLE", "busy", Result.UNREACHABLE, "gRPC UNAVAILABLE: busy"),
        ("DEADLINE_EXCEEDED", "", Result.TIMEOUT, "gRPC DEADLINE_EXCEEDED:"),
        ("CANCELLED", "FAILURE", Result.BAD_ANSWER, "gRPC CANCELLED: FAILURE"),
        ("UNKNOWN", "bad\n\x1b s3cret", Result.BAD_ANSWER, "gRPC UNKNOWN: bad ***"),
    ]:
        answer = await participants.call(
            request(service.url(code), text.encode(), headers={"token": "s3cret"})
        )
        assert (answer.result, answer.detail, answer.was_sent) == (result, detail, True)
    answer = await participants.call(request(service.url("NOT_FOUND"), NEVER_CAME.encode()))
    assert (answer.status, answer.detail) == (404, NEVER_CAME)
    service.trailers = (("grpc-retry-pushback-ms", "2500"),)
    assert (await participants.call(request(service.url("RESOURCE_EXHAUSTED")))).retry_after_s == 2.5


@pytest.mark.parametrize(("characters", "is_kept"), [(2_000, True), (7_000, True), (300_000, False)])
async def test_a_refusal_with_a_long_reason_is_a_refusal(participants, service, characters, is_kept):
    """nghttp2 drops a trailer of over 64 KiB, together with the connection. The status comes before it."""
    answer = await participants.call(request(service.url("ABORTED"), "余".encode() * characters))
    assert answer.result is Result.REFUSED
    assert not is_kept or answer.detail == "余" * 297 + "..."
    assert (await participants.call(request(service.url()))).result is Result.DONE


async def test_an_unknown_method_and_an_oversized_response(participants, service):
    answer = await participants.call(request(f"127.0.0.1:{service.port}/t.Other/Do"))
    assert (answer.result, answer.detail[:18]) == (Result.BAD_ANSWER, "gRPC UNIMPLEMENTED")
    assert (await participants.call(request(service.url("Large"), b"3000000"))).result is Result.DONE
    answer = await participants.call(request(service.url("Large"), b"5000000"))
    assert (answer.result, answer.was_sent) == (Result.BAD_ANSWER, True)
    assert "RESOURCE_EXHAUSTED" in answer.detail and str(channels.RESPONSE_BYTES_MAX) in answer.detail


async def test_ports_that_speak_no_grpc(participants):
    runner = web.ServerRunner(web.Server(lambda _: web.Response()), shutdown_timeout=0)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        for port, said in ((runner.addresses[0][1], "http1"), (free_port(), "connection refused")):
            answer = await participants.call(request(f"127.0.0.1:{port}/t.Test/Do"))
            assert (answer.result, answer.was_sent) == (Result.UNREACHABLE, False)
            assert answer.detail.startswith("no gRPC connection") and said in answer.detail.lower()
    finally:
        await runner.cleanup()


async def test_a_port_that_accepts_and_says_nothing(participants):
    writers = []
    async with await asyncio.start_server(lambda _, writer: writers.append(writer), "127.0.0.1") as silent:
        url = f"127.0.0.1:{silent.sockets[0].getsockname()[1]}/t.Test/Do"
        answer = await participants.call(request(url, timeout_s=0.05))
        for writer in writers:
            writer.close()
    assert (answer.result, answer.detail, answer.was_sent) == (
        Result.TIMEOUT,
        "no connection within 0.05 s",
        False,
    )


async def test_a_method_that_hangs_delays_no_other_and_its_connection_is_replaced(participants, service):
    hanging = asyncio.create_task(participants.call(request(service.url("Hang"))))
    first = (await service.next()).peer
    assert (await participants.call(request(service.url()))).result is Result.DONE
    assert (await service.next()).peer == first
    answer = await participants.call(request(service.url("Hang"), timeout_s=0.02))
    assert (answer.result, answer.was_sent) == (Result.TIMEOUT, True)
    await participants.call(request(service.url("Later")))
    while (received := await service.next()).method != "Later":
        pass
    assert received.peer != first
    assert not hanging.done(), "the old connection stays for the call that it still has"
    await participants.close()
    assert (await hanging).was_sent


async def test_a_call_that_may_have_arrived_goes_to_no_other_instance(participants, service):
    async with Recorder().running() as other:
        dying, healthy = sorted((service, other), key=lambda each: str(each.port))
        REGISTRY["pay"] = [f"127.0.0.1:{each.port}" for each in (dying, healthy)]
        call = asyncio.create_task(participants.call(request("pay.quorumlog.alt/t.Test/Hang")))
        await dying.next()
        await dying.server.stop(0)
        answer = await call
        assert answer.was_sent and answer.result in (Result.UNREACHABLE, Result.BAD_ANSWER)
        assert healthy.calls.empty()
        for _ in range(2):  # whichever is tried first
            assert (await participants.call(request("pay.quorumlog.alt/t.Test/Do"))).result is Result.DONE


async def test_a_call_goes_to_another_address_when_its_instance_has_stopped(service):
    async def look_up(name):
        return [ip_address("127.0.0.1"), ip_address("127.0.0.2")]

    participants, other = Participants(AllowList(["127.0.0.0/24"], look_up=look_up)), Recorder()
    other.host, other.port, call = "127.0.0.2", service.port, request(f"pay:{service.port}/t.Test/Do")
    await participants.start()
    assert (await participants.call(call)).result is Result.DONE
    async with other.running():
        [first] = participants._channels._open
        await service.server.stop(20)
        while first.channel.is_ready:  # noqa: ASYNC110 - a channel has no event for that
            await asyncio.sleep(0.01)
        assert (await participants.call(call)).result is Result.DONE
        assert other.calls.qsize() == 1
    await participants.close()


async def test_names_of_registries(participants, service):
    url = f"etcd://127.0.0.1:{service.port}/pay.rpc/t.Test/Do"
    answer = await participants.call(request(url))
    assert (answer.result, answer.was_sent) == (Result.UNREACHABLE, False)
    assert "etcd:///pay.rpc is registered in the coordinator's own store" in answer.detail
    REGISTRY["etcd:///pay.rpc"] = [f"127.0.0.1:{service.port}"]
    assert (await participants.call(request(url))).result is Result.DONE
    REGISTRY["etcd:///pay.rpc"] = [f"127.0.0.2:{service.port}"]
    assert (await participants.call(request(url))).result is Result.FORBIDDEN


@pytest.mark.parametrize(
    ("target", "address"),
    [
        ("dns:///Pay:1", "grpc://pay:1"),
        ("direct:///pay:1", "grpc://pay:1"),
        ("direct:///b:1,[::1]:2,A:1", "direct:///[::1]:2,a:1,b:1"),
        ("etcd:///a:1,b:2?key=pay.rpc", "etcd:///pay.rpc"),
        ("etcd:///a:1?key=%2Fshop%2Fpay%3Av1", "etcd:///%2Fshop%2Fpay:v1"),
        ("etcd://a:1,b:2/shop/pay", "etcd:///shop%2Fpay"),
    ],
)
def test_the_targets_of_go_zero(target, address):
    url = f"{target}/t.Test/Do"
    assert (address_of(url), route_of(url)) == (address, f"{address}/t.Test/Do")
    assert address_of(address) == address_of(route_of(url)) == address, "executors report these"
    assert (redact(url), secrets_of({}, [url])) == (url, [])


async def test_listed_instances_take_turns_and_one_that_is_down_is_skipped(participants, service):
    async with Recorder().running() as other:
        endpoints = ",".join(f"127.0.0.1:{port}" for port in (service.port, other.port, free_port()))
        for _ in range(3):
            answer = await participants.call(request(f"direct:///{endpoints}/t.Test/Do"))
            assert answer.result is Result.DONE
    assert {service.calls.qsize(), other.calls.qsize()} == {1, 2}


def test_the_allow_list_and_the_scopes_of_circuit_breakers():
    allowed = AllowList(["127.0.0.1:1-10"])
    allowed.deny_own([("127.0.0.1", 2)])
    allowed.check("127.0.0.1:1/t.Test/Do")
    for url, said in (
        ("127.0.0.1:11/T/Do", "not allowed"),
        ("127.0.0.1:2/T/Do", "this cluster"),
        ("127.0.0.1:1", "METHOD"),
        ("dns:///127.0.0.1:11/T/Do", "not allowed"),
        ("direct:///127.0.0.1:1,127.0.0.1:11/T/Do", "127.0.0.1:11 is not allowed"),
        ("direct:///127.0.0.1:1,127.0.0.1:2/T/Do", "this cluster"),
    ):
        with pytest.raises(ValueError, match=said):
            allowed.check(url)
    for url, address in (
        ("pay:1/v2024.Pay2024/Do", "grpc://pay:1"),
        ("etcd://a:1/pay/v2024.Pay2024/Do", "etcd:///pay"),
    ):
        assert (address_of(url), route_of(url)) == (address, f"{address}/v2024.Pay2024/Do")
        assert address_of(address) == address_of(route_of(url)) == address, "executors report these"


async def test_idle_channels_are_closed(participants, service, monkeypatch):
    monkeypatch.setattr(channels, "IDLE_CHANNELS_MAX", 2)
    for host in "abca":
        await participants.call(request(f"{host}:{service.port}/t.Test/Do"))
    assert len({(await service.next()).peer for _ in range(4)}) == 4
    pool = participants._channels
    for left in (2, 0):
        pool._sweep.cancel()
        pool._close_idle()
        assert len(pool._open) == left


async def test_tls_verifies_the_name(participants, tmp_path, monkeypatch):
    make_authority(tmp_path)
    make_certificate(tmp_path, "pay", hosts="DNS:pay.example")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
    pair = [(tmp_path / name).read_bytes() for name in ("pay.key", "pay.crt")]
    async with Recorder().running(grpc.ssl_server_credentials([pair])) as service:
        for server, is_done in (
            ("grpcs://pay.example", True),
            ("grpcs://other", False),
            ("pay.example", False),
        ):
            answer = await participants.call(request(f"{server}:{service.port}/t.Test/Do"))
            assert (answer.result is Result.DONE, answer.was_sent) == (is_done, is_done), answer

"""DTM's gRPC service, called with plain grpcio, and the rules for transactions with gRPC methods."""

import asyncio
import json
import logging
import tracemalloc
from base64 import b64encode
from contextlib import asynccontextmanager
from dataclasses import replace

import aiohttp
import grpc
import pytest
from aiohttp.test_utils import TestServer
from grpc import StatusCode

import ngrpc
from coordinator.api import bodies
from coordinator.api import dtm as dtm_over_http
from coordinator.api.dtm_grpc import GrpcServer
from coordinator.api.lint import lint
from coordinator.errors import BadRequest
from coordinator.operations import repairs
from coordinator.storage import encoding, keys
from coordinator.storage.kv import KVUnavailable
from coordinator.transaction import CallKey
from kvstore.store import Store
from quorumlog._protocol.fingerprints import hash_fingerprint
from tests.support.coordinator.acks import DEGRADED, UNMET
from tests.support.coordinator.guarded import TOKENS
from tests.support.coordinator.over_grpc import Recorder, serving
from tests.support.coordinator.real import Shop, coordinator_on
from tests.support.coordinator.serving import SETTINGS
from tests.support.grpc_protos import dtm, dtm_services, request_of

BINARY = bytes(range(256))
METHOD = "127.0.0.1:1/t.Test/Do"
HTTP = "http://127.0.0.1:1/do"


class Node:
    """A real coordinator, its port, and a participant."""

    ack = None

    async def barrier(self):
        await self.gate.wait()
        return self.ack

    @asynccontextmanager
    async def running(self, directory, settings=SETTINGS):
        store, self.gate = Store(str(directory / "state")), asyncio.Event()
        self.gate.set()
        try:
            async with (
                Recorder().running() as self.service,
                coordinator_on(store, self.barrier) as self.coordinator,
                serving(self.coordinator, settings) as self.address,
                grpc.aio.insecure_channel(self.address) as self.channel,
            ):
                self.stub = dtm_services.DtmStub(self.channel)
                yield self
        finally:
            store.close()

    async def version(self, gid):
        return encoding.decode((await self.coordinator.kv.get(keys.state_key(gid))).value)["v"]

    async def get(self, path):
        async with aiohttp.request("GET", f"http://{self.address}{path}") as response:
            return await response.json()


@pytest.fixture
async def node(tmp_path):
    async with Node().running(tmp_path) as node:
        yield node


def saga(*steps, gid="g", payloads=None, **fields):
    """Each step is the URL of its action and of its compensation."""
    request = request_of({"gid": gid, "trans_type": "saga", **fields})
    request.steps = json.dumps([{"action": action, "compensate": compensate} for action, compensate in steps])
    request.payloads.extend(payloads or [b""] * len(steps))
    return request


async def failure(call):
    """Return the code, the message and the trailers of a call that fails."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return caught.value.code(), caught.value.details(), dict(tuple(caught.value.trailing_metadata()))


async def test_a_saga_with_both_protocols(node):
    shop, do = Shop(), node.service.url()
    async with TestServer(shop.app) as server:
        http = str(server.make_url("/do"))
        gid = (await node.stub.NewGid(dtm.Empty())).id
        request = saga((do, do), (http, http), gid=gid, payloads=[BINARY, b'{"a": 1}'], wait_result=True)
        parent = f"00-{'1' * 32}-{'2' * 16}-01"
        for _ in range(2):  # a retry changes nothing
            await node.stub.Submit(request, metadata=[("traceparent", parent)])
    received = await node.service.next()
    assert (received.message, received.metadata["traceparent"]) == (BINARY, parent)
    assert [call.body for call in shop.calls] == ['{"a": 1}'] and node.service.calls.empty()
    shown = await node.get(f"/v1/transactions/{gid}?payloads=true")
    assert [(call["payload"], call["is_binary"]) for call in shown["calls"][1::2]] == [
        (b64encode(BINARY).decode(), True),
        ('{"a": 1}', False),
    ]
    assert (await node.get(f"/api/dtmsvr/query?gid={gid}"))["branches"][0]["bin_data"] == b64encode(
        BINARY
    ).decode()
    request.payloads[0] = BINARY[1:]
    assert await failure(node.stub.Submit(request)) == (
        StatusCode.ALREADY_EXISTS,
        f"there is another transaction with the id {gid}",
        {"quorumlog-applied": "no", "quorumlog-reason": "id_taken"},
    )


async def test_a_saga_that_is_refused_or_still_running(node, monkeypatch):
    url = node.service.url
    request = saga((url("ABORTED"), url("Undo")), payloads=[b"no money"], wait_result=True)
    assert await failure(node.stub.Submit(request)) == (
        StatusCode.ABORTED,
        "no money",
        {"quorumlog-applied": "yes", "quorumlog-status": "failed", "quorumlog-may-be-committed": "false"},
    )
    assert [(await node.service.next()).metadata["dtm-op"] for _ in range(2)] == ["action", "compensate"]
    monkeypatch.setattr(dtm_over_http, "WAIT_S", 0.01)
    code, text, _ = await failure(
        node.stub.Submit(saga((url("FAILED_PRECONDITION"), ""), gid="h", wait_result=True))
    )
    assert (code, text) == (
        StatusCode.FAILED_PRECONDITION,
        "the transaction is still running: it is submitted",
    )
    assert await node.version("h") == encoding.V_GRPC
    with pytest.raises(BadRequest, match="between HTTP and gRPC"):
        repairs.redirect(await node.coordinator.get("h"), CallKey("01", "action"), 0, HTTP)


@pytest.mark.parametrize(
    ("model", "decision", "op"),
    [("tcc", "Submit", "confirm"), ("tcc", "Abort", "cancel"), ("xa", "Submit", "commit")],
)
async def test_two_phases(node, model, decision, op):
    request, url = request_of({"gid": "g", "trans_type": model}), node.service.url
    urls = {"url": url("commit")} if model == "xa" else {name: url(name) for name in ("confirm", "cancel")}
    await node.stub.Prepare(request)
    for _ in range(2):
        await node.stub.RegisterBranch(dtm.Branch(id="g", type=model, branch="01", data=urls, payload=BINARY))
    await getattr(node.stub, decision)(request)
    received = await node.service.next()
    assert (received.method, received.metadata["dtm-op"], received.message) == (op, op, BINARY)


@pytest.mark.slow
async def test_a_message_to_a_topic_after_its_check_back(node):
    url, topic = node.service.url, "orders/é"
    await node.stub.Subscribe(dtm.Topic(name=topic, url=url("Notify")))
    request = dtm.Request(id="g", type="msg", check_back=url("Ask"), payloads=[BINARY])
    request.steps, request.options.timeout_to_fail = json.dumps([{"action": f"topic://{topic}"}]), 1
    await node.stub.Prepare(request)
    asked, notified = await node.service.next(), await node.service.next()
    assert (asked.message, asked.metadata["dtm-branch_id"], asked.metadata["dtm-op"]) == (b"", "00", "msg")
    assert (notified.method, notified.message) == ("Notify", BINARY)
    await node.stub.Unsubscribe(dtm.Topic(name=topic, url=url("Notify")))
    assert [each.urls for each in await node.coordinator.topics()] == [{}]
    await node.stub.DeleteTopic(dtm.Topic(name=topic))
    assert (await failure(node.stub.DeleteTopic(dtm.Topic(name=topic))))[0] is StatusCode.NOT_FOUND


@pytest.mark.slow
async def test_a_workflow_is_resumed_with_its_binary_steps(node):
    custom = json.dumps({"name": "order", "data": b64encode(b"\xff\x00").decode()})
    request = dtm.Request(id="w", type="workflow", custom=custom, check_back=node.service.url("Execute"))
    request.options.retry_interval = 1
    assert (await node.stub.PrepareWorkflow(request)).state.status == "prepared"
    outcome = {"op": "action", "status": "succeed"}
    await node.stub.RegisterBranch(
        dtm.Branch(id="w", type="workflow", branch="01", data=outcome, payload=BINARY)
    )
    resumed = await node.service.next()
    assert (resumed.metadata["dtm-op"], resumed.message) == ("order", b"\x0a\x02\xff\x00")
    [step] = (await node.stub.PrepareWorkflow(request)).steps
    assert (step.branch, step.op, step.status, step.data) == ("01", "action", "succeed", BINARY)
    for path in ("/v1/transactions/w?payloads=true", "/v1/transactions/w/story", "/api/dtmsvr/query?gid=w"):
        assert not {"error", "message"} & (await node.get(path)).keys()
    request.extras.update(status="succeed", result="b2s=")
    await node.stub.Submit(request)
    state = (await node.stub.PrepareWorkflow(request)).state
    assert (state.status, state.result) == ("succeed", "b2s=")


@pytest.fixture
def renewals(node, monkeypatch):
    """A queue with an item for each check whether a transaction advances. These come in quick succession."""
    checks, is_advancing = asyncio.Queue(), node.coordinator.is_advancing

    async def check(gid):
        checks.put_nowait(gid)
        return await is_advancing(gid)

    monkeypatch.setattr(dtm_over_http, "WAIT_S", 0.01)
    monkeypatch.setattr(node.coordinator, "is_advancing", check)
    return checks


async def waiting(stub, request, renewals):
    """Submit a transaction, and return the call once its wait has been renewed."""
    request.options.wait, request.options.request_timeout = True, 600
    call = stub.Submit(request)
    async with asyncio.timeout(20):
        for _ in range(3):
            while await renewals.get() != request.id:
                pass
    return call


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(
    ("steps", "code"),
    [
        ([("Held", "Undo"), ("Do", "Undo")], "OK"),
        ([("Do", "Held"), ("ABORTED", "Undo")], "ABORTED"),
        ([("Held", "Undo"), ("FAILED_PRECONDITION", "Undo")], "FAILED_PRECONDITION"),
        ([("Held", "Undo"), ("INTERNAL", "Undo")], "FAILED_PRECONDITION"),
    ],
)
async def test_a_call_waits_for_the_result_while_the_transaction_advances(node, renewals, steps, code):
    call = await waiting(node.stub, saga(*(map(node.service.url, step) for step in steps)), renewals)
    node.service.released.set()
    assert (await call.code()).name == code


async def test_a_call_does_not_wait_for_the_delay_of_a_message(node, renewals):
    request = dtm.Request(id="g", type="msg", custom='{"delay": 600}', payloads=[b""], options={"wait": True})
    request.steps = json.dumps([{"action": node.service.url()}])
    assert (await failure(node.stub.Submit(request)))[0] is StatusCode.FAILED_PRECONDITION


async def test_waiting_calls_are_limited_and_end_with_their_clients(node, renewals, monkeypatch):
    released, release = asyncio.Queue(), GrpcServer._release
    monkeypatch.setattr(GrpcServer, "_release", lambda *args: released.put_nowait(release(*args)))
    monkeypatch.setattr(dtm_over_http, "WAITS_MAX", 1)
    step = (node.service.url("Held"), "")
    first = await waiting(node.stub, saga(step), renewals)
    excess = node.stub.Submit(saga(step, gid="h", wait_result=True, request_timeout=600), timeout=20)
    assert await excess.code() is StatusCode.FAILED_PRECONDITION
    first.cancel()
    for _ in range(2):
        await asyncio.wait_for(released.get(), 20)
    last = await waiting(node.stub, saga(step, gid="i"), renewals)
    node.service.released.set()
    await last


async def test_a_waiting_call_is_answered_when_the_server_stops(node, renewals):
    async with asyncio.timeout(20), serving(node.coordinator, SETTINGS, grace_s=600) as address:
        channel = grpc.aio.insecure_channel(address)
        call = await waiting(dtm_services.DtmStub(channel), saga((node.service.url("Held"), "")), renewals)
    code, _, trailers = await failure(call)
    assert (code, trailers) == (StatusCode.FAILED_PRECONDITION, {"quorumlog-applied": "yes"})
    node.service.released.set()
    await channel.close()


async def no_majority():
    raise KVUnavailable("no majority", may_be_applied=False)


@pytest.mark.skipif(bool(ngrpc.WHY_GRPCIO), reason="grpcio cannot end a single connection")
@pytest.mark.parametrize("has_given_up", [False, True])
async def test_a_node_without_a_majority_sends_its_client_away(node, monkeypatch, has_given_up):
    entered, may_fail = asyncio.Event(), asyncio.Event()

    async def fail_later():
        entered.set()
        await may_fail.wait()
        await no_majority()

    held = saga((node.service.url("Held"), ""), wait_result=True, request_timeout=600)
    monkeypatch.setattr(dtm_over_http, "WAIT_S", 600)
    in_flight = node.stub.Submit(held)
    await node.service.next()
    monkeypatch.setattr(node.coordinator.kv, "catch_up", fail_later)
    call = node.stub.Abort(dtm.Request(id="t", type="tcc"))
    await entered.wait()
    if has_given_up:
        call.cancel()
        await node.stub.NewGid(dtm.Empty())  # on the same connection, so the server has seen the cancellation
    may_fail.set()
    assert await call.code() is (StatusCode.CANCELLED if has_given_up else StatusCode.UNAVAILABLE)
    await asyncio.wait_for(node.channel.wait_for_state_change(grpc.ChannelConnectivity.READY), 20)
    await node.stub.NewGid(dtm.Empty())
    node.service.released.set()
    await in_flight


async def test_a_node_without_a_majority_closes_an_http_connection(node, monkeypatch):
    async def post(path, body):
        async with session.post(f"http://{node.address}/api/{path}", json=body) as response:
            return response.status, response.headers.get("Connection")

    tcc = {"gid": "t", "trans_type": "tcc"}
    async with aiohttp.ClientSession() as session:
        node.ack = UNMET
        assert await post("dtmsvr/prepare", tcc) == (503, None), "another node would say the same"
        monkeypatch.setattr(node.coordinator.kv, "catch_up", no_majority)
        assert await post("dtmsvr/abort", tcc) == (503, "close")
        rpc = {"jsonrpc": "2.0", "id": "1", "method": "abort", "params": tcc}
        assert await post("json-rpc", rpc) == (200, "close")


async def test_only_a_transaction_that_has_failed_is_aborted(node):
    async def refusal(call):
        code, _, trailers = await failure(call)
        return code.name, trailers.get("quorumlog-status"), trailers.get("quorumlog-stopped")

    def branch(gid, number, payload=b""):
        urls = dict.fromkeys(("confirm", "cancel"), node.service.url("Hang"))
        return node.stub.RegisterBranch(
            dtm.Branch(id=gid, type="tcc", branch=number, data=urls, payload=payload)
        )

    yes, no = (dtm.Request(id=gid, type="tcc") for gid in ("yes", "no"))
    for request in (yes, no):
        await node.stub.Prepare(request)
        await branch(request.id, "01")
    assert await refusal(branch("yes", "01", b"other")) == ("ALREADY_EXISTS", None, None)
    assert await refusal(node.stub.Abort(dtm.Request(id="yes", type="xa"))) == ("ALREADY_EXISTS", None, None)
    await node.stub.Submit(yes)
    await node.stub.Abort(no)
    for call in (node.stub.Abort(yes), node.stub.Prepare(yes), branch("yes", "02")):
        assert await refusal(call) == ("ALREADY_EXISTS", "submitted", None)
    for call in (node.stub.Submit(no), node.stub.Prepare(no), branch("no", "02")):
        assert await refusal(call) == ("ABORTED", "aborting", None)
    await node.coordinator.stop("yes", "an operator")
    assert await refusal(node.stub.Submit(yes)) == ("ABORTED", "failed", "true")

    for end, late, code in (("failed", "succeed", "ABORTED"), ("succeed", "failed", "ALREADY_EXISTS")):
        await node.stub.PrepareWorkflow(dtm.Request(id=end, type="workflow"))
        await node.stub.Submit(dtm.Request(id=end, type="workflow", extras={"status": end}))
        request = dtm.Request(id=end, type="workflow", extras={"status": late})
        assert await refusal(node.stub.Submit(request)) == (code, end, None)

    await node.stub.Subscribe(topic := dtm.Topic(name="t", url=METHOD))
    assert await refusal(node.stub.Subscribe(topic)) == ("ALREADY_EXISTS", None, None)


async def test_a_fingerprint_in_the_metadata_decides_what_is_a_retry(node):
    def submit(payload, fingerprint):
        request = saga((node.service.url(), ""), payloads=[payload], wait_result=True)
        return node.stub.Submit(request, metadata=[("quorumlog-fingerprint", fingerprint)])

    assert (await failure(submit(b"", "")))[0] is StatusCode.INVALID_ARGUMENT
    await submit(b"apples, pears", "order 7")
    await submit(b"pears, apples", "order 7")
    assert (await failure(submit(b"apples, pears", "order 8")))[0] is StatusCode.ALREADY_EXISTS
    assert (await node.service.next()).message == b"apples, pears" and node.service.calls.empty()
    assert (await node.coordinator.get("g")).fingerprint_hash == hash_fingerprint("g", "order 7")


async def test_bad_requests(node):
    broken, passing = saga((METHOD, "")), saga((METHOD, ""))
    broken.steps = "[{"
    passing.options.passthrough.append("token")
    results = {"custom_data": '{"results": true}', "payloads": [b"\x08", b'{"$result": "01"}']}
    for request, code, said in [
        (broken, StatusCode.INVALID_ARGUMENT, "steps is not JSON"),
        (passing, StatusCode.INVALID_ARGUMENT, "passthrough_headers is not supported"),
        (saga(("forbidden:1/t.Test/Do", "")), StatusCode.INVALID_ARGUMENT, "is not allowed"),
        (saga((METHOD, ""), retry_limit=-1), StatusCode.INVALID_ARGUMENT, "retry_limit"),
        (saga((METHOD, ""), gid="é"), StatusCode.INVALID_ARGUMENT, "must be ASCII"),
        (saga((METHOD, ""), branch_headers={"DTM-op": "x"}), StatusCode.INVALID_ARGUMENT, "DTM-op cannot"),
        (saga((METHOD, ""), branch_headers={"name": "é"}), StatusCode.INVALID_ARGUMENT, "printable ASCII"),
        (saga((METHOD, ""), (HTTP, ""), **results), StatusCode.INVALID_ARGUMENT, "result of a gRPC method"),
        (saga((METHOD, ""), payloads=[bytes(800_000)]), StatusCode.RESOURCE_EXHAUSTED, "1048576"),
        (saga((METHOD, ""), payloads=[bytes(2_000_000)]), StatusCode.RESOURCE_EXHAUSTED, "1048576"),
    ]:
        found, text, _ = await failure(node.stub.Submit(request))
        assert found is code and said in text, text
    assert await node.coordinator.get("g") is None
    for method, code in (("Submit", StatusCode.INVALID_ARGUMENT), ("Query", StatusCode.UNIMPLEMENTED)):
        assert (await failure(node.channel.unary_unary(f"/dtmgimp.Dtm/{method}")(b"\xff")))[0] is code


async def test_the_largest_payload_arrives(node):
    payload = BINARY * 3_000
    assert len(payload) * 4 / 3 > 0.97 * bodies.REQUEST_BYTES_MAX
    await node.stub.Submit(saga((node.service.url(), ""), payloads=[payload], wait_result=True))
    assert (await node.service.next()).message == payload


@pytest.mark.parametrize(
    ("payload", "said"),
    [
        ({"base64": "CAM="}, ""),
        ("", ""),
        ("{}", "takes a protobuf message"),
        ({"base64": "C"}, "must be a string"),
    ],
)
def test_payloads_in_json(payload, said):
    found = lint(
        json.dumps({"trans_type": "saga", "steps": [{"action": METHOD}], "payloads": [payload]}).encode()
    )
    assert said in found[0] if said else not found


def test_a_result_cannot_come_from_a_check_back_over_grpc():
    request = {
        "trans_type": "saga",
        "custom_data": '{"results": true}',
        "steps": [{"action": HTTP, "check_back": METHOD}, {"action": HTTP}],
        "payloads": ["{}", '{"$result": "01"}'],
    }
    assert "the result of a gRPC method" in lint(json.dumps(request).encode())[0]


def test_a_long_topic_name_is_not_kept_in_memory():
    request = {"trans_type": "msg", "steps": [{"action": "topic://" + "t" * 500_000}]}
    lint(json.dumps({**request, "steps": [{"action": "topic://t"}]}).encode())  # fills the bounded caches
    body = json.dumps(request).encode()
    tracemalloc.start()
    try:
        lint(body)
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept_bytes < 500_000


async def test_roles_and_the_audit_log(tmp_path, caplog):
    def token(name):
        return [("authorization", f"Bearer secret {name}")]

    async with Node().running(tmp_path, replace(SETTINGS, tokens=[*TOKENS.values()])) as node:
        request, topic = request_of({"gid": "g", "trans_type": "tcc"}), dtm.Topic(name="t", url=METHOD)
        with caplog.at_level(logging.WARNING, "quorumlog.audit"):
            assert (await failure(node.stub.Prepare(request)))[0] is StatusCode.UNAUTHENTICATED
            await node.stub.Prepare(request, metadata=token("shop submit"))
            for call in (
                node.stub.Abort(request, metadata=token("billing submit")),
                node.stub.Subscribe(topic, metadata=token("unbound submit")),
                node.stub.Submit(request, metadata=[*token("shop submit"), ("x-quorumlog-epoch", "1")]),
            ):
                assert (await failure(call))[0] is StatusCode.PERMISSION_DENIED
            await node.stub.Subscribe(topic, metadata=token("unbound operate"))
    assert len(caplog.messages) == 5
    assert caplog.messages[-1].endswith(
        "subscribe from 127.0.0.1 with the token of unbound operate: 200 topic='t'"
    )


async def test_an_unmet_ack_policy_is_neither_success_nor_failure(node):
    node.ack = UNMET
    code, text, trailers = await failure(node.stub.Submit(saga(("", ""))))
    assert (code, trailers["quorumlog-applied"], trailers["quorumlog-ack-met"]) == (
        StatusCode.UNAVAILABLE,
        "yes",
        "no",
    )
    assert "ack policy unmet" in text
    code, _, trailers = await failure(node.stub.Prepare(request_of({"gid": "t", "trans_type": "tcc"})))
    assert (code, trailers["quorumlog-applied"]) == (StatusCode.UNAVAILABLE, "no")
    node.ack = DEGRADED
    assert (await node.stub.Submit(saga(("", ""))).trailing_metadata())["quorumlog-ack-state"] == "degraded"


async def test_a_request_is_carried_out_after_its_client_has_left(node, monkeypatch):
    entered, left, create = asyncio.Event(), asyncio.Event(), node.coordinator._create

    async def create_later(*args):
        entered.set()
        await left.wait()
        return await create(*args)

    monkeypatch.setattr(node.coordinator, "_create", create_later)
    call = node.stub.Submit(saga((node.service.url(), "")))
    await entered.wait()
    call.cancel()
    await node.stub.NewGid(dtm.Empty())  # on the same connection, so the server has seen the cancellation
    left.set()
    assert (await node.service.next()).metadata["dtm-gid"] == "g"

"""What responses say about the ack policy, and what the library makes of it."""

import asyncio
import json
import sqlite3
from collections.abc import AsyncIterator

import pytest
from aiohttp.test_utils import TestClient

from coordinator.api.acks import with_ack_barrier
from coordinator.api.app import api_routes
from coordinator.api.messages import Request, Response
from coordinator.storage.kv import KVUnavailable
from coordinator.transaction import Branch, Result, Status, Transaction
from quorumlog import (
    Ack,
    Coordinator,
    Message,
    OutcomeUnknown,
    PolicyUnmet,
    RolledBack,
    Saga,
    Tcc,
    Unavailable,
    Xa,
)
from quorumlog.io import LoopIo
from quorumlog.nodes import Nodes
from tests.support.coordinator.acks import DEGRADED, MET, UNKNOWN, UNMET, UNMET_BEFORE_APPLY
from tests.support.coordinator.serving import SETTINGS, ApiServer
from tests.support.coordinator.world import World

SUBMIT = "/api/dtmsvr/submit"
SAGA = {"gid": "g", "trans_type": "saga", "steps": [{"action": "http://a.example/do"}], "payloads": ["{}"]}
PREPARE = {"gid": "g", "trans_type": "tcc"}
WITHOUT_REPORT = {
    "/api/dtmsvr/newGid",
    "/api/json-rpc",  # it has its own test
    *(f"/v1/workflows/{name}" for name in ("poll", "await", "leave", "journals", "last_restore")),
}


@pytest.fixture
async def world() -> AsyncIterator[World]:
    async with World() as world:
        yield world


@pytest.fixture
def coordinator(world: World):
    return world.living.coordinator


@pytest.fixture
async def client(coordinator) -> AsyncIterator[Coordinator]:
    async with ApiServer(coordinator, SETTINGS) as api, Coordinator(str(api.make_url(""))) as client:
        yield client


def a_saga() -> Saga:
    saga = Saga(gid="g")
    saga.step("http://a.example/do", compensate="http://a.example/undo")
    return saga


def headers_of(response) -> list[str | None]:
    names = ("ack-met", "acked", "ack-needed", "ack-state")
    return [response.headers.get(f"quorumlog-{name}") for name in names]


@pytest.mark.parametrize(
    ("ack", "status", "headers", "verdict"),
    [
        (None, 200, [None] * 4, None),
        (MET, 200, ["yes", "2", "2", "sync"], None),
        (DEGRADED, 200, ["no", "1", "2", "degraded"], "degraded"),
        (UNMET, 503, ["no", "1", "2", "sync"], "unmet"),
        (UNKNOWN, 503, ["unknown", "0", "2", "sync"], "unknown"),
    ],
)
async def test_a_submit_and_its_retry_report_the_policy(
    world: World, api: TestClient, ack, status, headers, verdict
) -> None:
    world.ack = ack
    for _ in range(2):
        response = await api.post(SUBMIT, json=SAGA)
        body = await response.json()
        assert (response.status, headers_of(response)) == (status, headers)
        assert body.get("ack", {}).get("verdict") == verdict
        assert body.get("dtm_result") == ("SUCCESS" if status == 200 else None)
    assert await world.client.get("g") is not None


async def test_every_route_that_changes_something_reports_the_policy(world: World, coordinator) -> None:
    async def succeed(_: Request) -> Response:
        return Response(b"{}")

    world.ack = UNMET_BEFORE_APPLY
    routes = [route for route in api_routes(coordinator, SETTINGS) if route.role not in (None, "read")]
    silent = set()
    for route in routes:
        guarded = with_ack_barrier(route._replace(handler=succeed), coordinator.ack_barrier)
        response = await guarded.handler(Request(route.method, route.path))
        if (response.status, "ack" in json.loads(response.body)) != (503, True):
            silent.add(route.path)
    assert silent == WITHOUT_REPORT


async def test_an_operator_learns_that_the_action_was_applied(world: World, api: TestClient, caplog) -> None:
    world.participants.answers["action"] = [Result.ONGOING]
    await api.post(SUBMIT, json=SAGA)
    world.ack = UNMET
    response = await api.post("/v1/transactions/g/stop")
    assert (response.status, (await response.json())["applied"]) == (503, "yes")
    assert (await world.client.get("g")).is_stopped
    assert "POST /v1/transactions/g/stop from 127.0.0.1: 503" in caplog.text  # no token is needed here


async def test_a_refused_request_is_not_called_stored(world: World, api: TestClient) -> None:
    world.ack = UNMET
    response = await api.post(SUBMIT, json=SAGA | {"steps": "none"})
    assert (response.status, headers_of(response)) == (400, [None] * 4)


async def test_json_rpc_reports_the_policy(world: World, api: TestClient) -> None:
    async def ask(params: dict) -> dict:
        call = {"jsonrpc": "2.0", "id": "1", "method": "submit", "params": params}
        return await (await api.post("/api/json-rpc", json=call)).json()

    world.ack = UNMET
    assert "stored, ack policy unmet" in (await ask(SAGA))["error"]["message"]
    assert "stored" not in (await ask(SAGA | {"steps": "none"}))["error"]["message"]
    world.ack = DEGRADED
    assert (await ask(SAGA))["result"]["ack"]["verdict"] == "degraded"
    world.ack = MET
    assert await ask(SAGA) == {"jsonrpc": "2.0", "id": "1", "error": None, "result": None}


@pytest.mark.parametrize("method", ["submit", "run"])
async def test_the_library_tells_the_three_cases_apart(world: World, client, method: str, caplog) -> None:
    send = getattr(client, method)
    world.ack = UNMET
    with pytest.raises(PolicyUnmet, match=r"transaction g: stored on a majority, .* \(acked 1 of 2\)"):
        await send(a_saga())
    world.ack = DEGRADED
    assert await send(a_saga()) == await send(a_saga()) == Ack(is_degraded=True)
    assert caplog.text.count("ack policy is degraded") == 1
    world.ack = MET
    assert await send(a_saga()) == Ack(is_degraded=False)


async def test_the_library_asks_again_after_a_change_of_leader(coordinator) -> None:
    acks = [UNKNOWN, UNKNOWN, DEGRADED]

    async def barrier():
        return acks.pop(0)

    coordinator.ack_barrier = barrier
    async with ApiServer(coordinator, SETTINGS) as api, Coordinator(str(api.make_url(""))) as client:
        assert (await client.submit(a_saga())).is_degraded


@pytest.mark.parametrize(
    ("failing", "may_be_applied", "expected"),
    [("write", False, Unavailable), ("write", True, OutcomeUnknown), ("get", False, OutcomeUnknown)],
)
async def test_the_library_knows_whether_a_failed_request_was_stored(
    coordinator, monkeypatch, failing: str, may_be_applied: bool, expected
) -> None:
    """A write is refused with `before_apply` and `fail`. The read comes after the saga has been stored."""

    async def fail(*_) -> None:
        raise KVUnavailable("too few members acknowledge", may_be_applied=may_be_applied)

    monkeypatch.setattr(coordinator.kv, failing, fail)
    io, replies = LoopIo(), []
    async with ApiServer(coordinator, SETTINGS) as api:
        nodes = Nodes(io, [str(api.make_url("")).rstrip("/")], "", 600)
        monkeypatch.setattr(io, "sleep", lambda _: asyncio.sleep(0, replies.append(None)))
        now = io.now
        monkeypatch.setattr(io, "now", lambda: now() + 600 * len(replies))  # time out after one attempt
        with pytest.raises(expected, match="too few members"):
            await nodes.post("submit", SAGA | {"wait_result": True})
        await nodes.close()


async def test_a_rollback_is_never_reported_as_stored_work(world: World, client) -> None:
    world.ack, world.participants.answers["action"] = UNMET, [Result.REFUSED]
    with pytest.raises(RolledBack):
        await client.run(a_saga())


async def test_no_try_is_made_for_a_branch_that_is_not_safely_stored(world: World, client) -> None:
    """Programs catch Unavailable, and run the block again under a generated id."""
    with pytest.raises(Unavailable, match="no work was started") as caught:
        async with client.tcc() as tries:
            world.ack = UNMET
            await tries.call("http://127.0.0.1:1/try")
    assert caught.value.__notes__ == ["The block is rolled back, so a retry needs a new id."]
    assert (caught.value.is_rolled_back, caught.value.may_be_committed) == (True, False)


async def test_a_block_passes_on_that_another_transaction_is_unavailable(client) -> None:
    with pytest.raises(Unavailable) as caught:
        async with client.tcc():
            raise Unavailable("other", "no node answers")
    assert not hasattr(caught.value, "__notes__")


@pytest.mark.parametrize("kind", [Tcc, Xa])
async def test_a_block_that_could_not_begin_leaves_nothing_behind(world: World, client, kind) -> None:
    async def order() -> None:
        async with getattr(client, kind.KIND)(kind(gid="order-1", tags=["t"])):
            pass

    world.ack = UNMET
    with pytest.raises(Unavailable, match="no work was started"):
        await order()
    assert not [key for key in world.disk.items if "order-1" in key]
    world.ack = MET
    await order()


@pytest.mark.parametrize("obstacle", ["an earlier prepare", "before_apply"])
async def test_a_prepare_that_stays_promises_no_retry(world: World, coordinator, client, obstacle) -> None:
    if obstacle == "an earlier prepare":
        await client._prepare(PREPARE)
    world.ack = UNMET_BEFORE_APPLY if obstacle == "before_apply" else UNMET
    with pytest.raises(OutcomeUnknown, match="the transaction is stored") as caught:
        async with client.tcc(Tcc(gid="g")):
            pytest.fail("the block has begun")
    assert isinstance(caught.value, Unavailable), "retry loops catch that"
    assert not isinstance(caught.value, PolicyUnmet)
    assert (await client.find("g")).status == "prepared"


@pytest.mark.parametrize("model", ["tcc", "msg"])
async def test_a_prepare_is_not_withdrawn_once_its_duplicate_has_succeeded(coordinator, model: str) -> None:
    steps = [Branch("01", {"action": "http://a.example/do"}, "{}")] if model == "msg" else []
    first, second = (Transaction("g", model, Status.PREPARED, 0, 0, branches=[*steps]) for _ in range(2))
    new = await coordinator.prepare(first)
    assert await coordinator.prepare(second) is None
    assert not await coordinator.withdraw(new)
    assert await coordinator.get("g") is not None


async def test_json_rpc_withdraws_a_prepare_too(world: World, api: TestClient) -> None:
    world.ack, call = UNMET, {"jsonrpc": "2.0", "id": "1", "method": "prepare", "params": PREPARE}
    assert "not stored" in (await (await api.post("/api/json-rpc", json=call)).json())["error"]["message"]
    assert await world.client.get("g") is None


async def test_the_decision_of_a_block_reports_the_policy(world: World, client) -> None:
    async with client.tcc() as tries:
        world.ack = DEGRADED
    assert tries.ack.is_degraded
    with pytest.raises(PolicyUnmet):
        async with client.xa():
            world.ack = UNMET


async def test_a_sender_commits_only_if_its_message_is_safely_stored(world: World, client, tmp_path) -> None:
    message = Message(check_back="http://a.example/committed")
    message.step("http://a.example/do")
    world.ack, done = UNMET, asyncio.Event()
    with pytest.raises(Unavailable):
        await client.send(message, lambda: sqlite3.connect(tmp_path / "db"), lambda _: done.set())
    assert not done.is_set()
    assert await client.find(message.gid) is None

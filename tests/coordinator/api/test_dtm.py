"""DTM's API for initiators. Its clients must understand each answer."""

import gzip
import json
from dataclasses import replace

import pytest

from coordinator.api.bodies import REQUEST_BYTES_MAX
from coordinator.transaction import (
    Attempt,
    Call,
    CallKey,
    CallStatus,
    Effects,
    Result,
    Status,
    TransactionOutcome,
)
from tests.coordinator.samples import SAGA, URL
from tests.support.coordinator.idle import store, submitted

TCC = {"gid": "t", "trans_type": "tcc"}
BRANCH = {**TCC, "branch_id": "01", "data": "{}", "confirm": URL, "cancel": URL}
MESSAGE = {
    "gid": "m",
    "trans_type": "msg",
    "steps": [{"action": URL}],
    "payloads": ["{}"],
    "query_prepared": URL,
}

SUCCESS = (200, {"dtm_result": "SUCCESS"})


@pytest.fixture
def call(api):
    async def call(name: str, body: object) -> tuple[int, dict]:
        async with api.post(f"/api/dtmsvr/{name}", json=body) as answer:
            assert answer.content_type == "application/json"
            return answer.status, await answer.json()

    return call


@pytest.fixture(autouse=True)
def waits_s(coordinator, monkeypatch) -> list[float]:
    """The timeouts of requests that wait for a result. They expire immediately."""
    waits_s, wait = [], coordinator.wait

    async def expire(gid: str, timeout_s: float) -> TransactionOutcome:
        waits_s.append(timeout_s)
        return await wait(gid, 0)

    monkeypatch.setattr(coordinator, "wait", expire)
    return waits_s


async def test_a_gid_is_new_and_says_success(api) -> None:
    answers = [await (await api.get("/api/dtmsvr/newGid")).json() for _ in range(2)]
    assert all(answer["dtm_result"] == "SUCCESS" for answer in answers)
    assert len({answer["gid"] for answer in answers}) == 2


async def test_a_saga(call, coordinator) -> None:
    assert await call("submit", SAGA) == SUCCESS
    assert await call("submit", SAGA) == SUCCESS
    assert (await coordinator.get("s")).status is Status.SUBMITTED
    status, answer = await call("prepare", {**SAGA, "gid": "s2"})
    assert (status, "submitted without being prepared" in answer["message"]) == (400, True)


@pytest.mark.parametrize("register", ["registerBranch", "registerTccBranch", "registerXaBranch"])
async def test_tcc(call, coordinator, register) -> None:
    assert await call("prepare", TCC) == SUCCESS
    assert await call(register, BRANCH) == SUCCESS
    assert await call("abort", {**TCC, "rollback_reason": "no money" * 1000}) == SUCCESS
    reason = "no money" * 125
    assert (await coordinator.get("t")).rollback_reason == reason
    assert await call("submit", TCC) == (
        409,
        {
            "dtm_result": "FAILURE",
            "message": f"current status 'aborting' ({reason}), transaction t cannot be submitted",
            "status": "aborting",
            "rollback_reason": reason,
            "may_be_committed": True,
        },
    )


async def test_the_answer_does_not_wait_for_what_follows_the_steps(call, coordinator) -> None:
    saga = {**SAGA, "steps": [*SAGA["steps"], {"then": URL}], "payloads": None, "wait_result": True}
    status, answer = await call("submit", saga)
    assert (status, answer["dtm_result"]) == (425, "ONGOING")
    found = await coordinator.get(SAGA["gid"])
    found.calls = {CallKey(step.branch_id, "action"): Call(CallStatus.SUCCEED) for step in found.branches}
    await store(coordinator, found)
    assert await call("submit", saga) == SUCCESS


async def test_a_warning_of_a_step_without_a_compensation(call) -> None:
    steps = [{"action": URL}, {"action": URL, "compensate": URL}]
    status, answer = await call("submit", {**SAGA, "steps": steps, "payloads": None})
    assert (status, answer["dtm_result"]) == (200, "SUCCESS")
    [warning] = answer["warnings"]
    assert "steps[0].action has no compensate, and would stay done if steps[1] refused" in warning


async def test_xa(call, coordinator) -> None:
    """Go's client registers a branch with `registerBranch`, older ones with the other name."""
    xa = {"gid": "x", "trans_type": "xa"}
    assert await call("prepare", xa) == SUCCESS
    for branch_id, register in (("01", "registerBranch"), ("02", "registerXaBranch")):
        assert await call(register, {**xa, "branch_id": branch_id, "url": URL}) == SUCCESS
    assert await call("submit", xa) == SUCCESS
    found = await coordinator.get("x")
    assert (found.status, [branch.branch_id for branch in found.branches]) == (Status.SUBMITTED, ["01", "02"])


async def test_a_message(call, coordinator) -> None:
    assert await call("prepare", MESSAGE) == SUCCESS
    assert await call("submit", MESSAGE) == SUCCESS
    assert (await coordinator.get("m")).status is Status.SUBMITTED
    status, answer = await call("prepare", {**MESSAGE, "query_prepared": None})
    assert (status, "query_prepared is missing" in answer["message"]) == (400, True)


async def test_only_a_message_that_was_prepared_is_submitted_without_steps(call, coordinator) -> None:
    bare = {"gid": "m", "trans_type": "msg"}
    status, answer = await call("submit", bare)
    assert (status, "steps is missing" in answer["message"], await coordinator.get("m")) == (400, True, None)
    await call("prepare", MESSAGE)
    assert await call("submit", bare) == SUCCESS


async def test_a_message_to_topics(call, coordinator) -> None:
    message = {**MESSAGE, "steps": [{"action": "topic://orders"}]}
    status, answer = await call("prepare", message)
    assert (status, "'orders'" in answer["message"], await coordinator.get("m")) == (400, True, None)
    for url in ("http://b.example", "http://c.example"):
        await coordinator.add_topic_url("orders", url, "")
    assert await call("prepare", message) == SUCCESS
    branches = (await coordinator.get("m")).branches
    assert [(branch.branch_id, branch.urls["action"]) for branch in branches] == [
        ("01-01", "http://b.example"),
        ("01-02", "http://c.example"),
    ]
    await coordinator.remove_topic("orders")
    assert await call("submit", message) == SUCCESS  # it keeps its original subscribers


async def test_subscribers_count_against_the_size_of_a_message(call, coordinator) -> None:
    for number in range(3):
        await coordinator.add_topic_url("orders", f"http://{number}.example", "")
    message = {
        **MESSAGE,
        "steps": [{"action": "topic://orders"}],
        "payloads": ["x" * (REQUEST_BYTES_MAX // 2)],
    }
    status, answer = await call("submit", message)
    assert (status, "steps and payloads total" in answer["message"]) == (400, True)


# --- waiting for the result ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        (Status.SUCCEED, SUCCESS),
        (
            Status.FAILED,
            (
                409,
                {
                    "dtm_result": "FAILURE",
                    "message": "no money",
                    "status": "failed",
                    "rollback_reason": "no money",
                    "may_be_committed": False,
                },
            ),
        ),
        (
            Status.ABORTING,
            (425, {"dtm_result": "ONGOING", "message": "the transaction is still running: it is aborting"}),
        ),
    ],
)
async def test_the_answer_waits_for_the_result(call, coordinator, monkeypatch, status, expected) -> None:
    async def finish(gid: str, timeout_s: float):
        await store(coordinator, replace(await coordinator.get(gid), status=status))
        return TransactionOutcome(status, "no money", status.is_final, effects=Effects.NONE)

    monkeypatch.setattr(coordinator, "wait", finish)
    assert await call("submit", {**SAGA, "wait_result": True}) == expected


async def test_who_waits_learns_what_fails(call, coordinator) -> None:
    done = Attempt(1, "01", "action", "n1", 1, 1, 1, Result.DONE)
    failed = replace(done, number=2, result=Result.BAD_ANSWER, detail="HTTP 404: " + "x" * 999)
    await store(coordinator, submitted(SAGA), [done, failed])
    status, answer = await call("submit", {**SAGA, "wait_result": True})
    again = f"will retry {SAGA['steps'][0]['action']} (bad answer: HTTP 404: {'x' * 90})"
    assert (status, answer["message"]) == (
        425,
        f"the transaction is still running: it is submitted, and {again}",
    )


@pytest.mark.parametrize(("request_timeout", "longest_s"), [(0, 4.0), (8, 4.0), (2, 1.6)])
async def test_nobody_waits_longer_than_clients_do(call, waits_s, request_timeout, longest_s) -> None:
    await call("submit", {**SAGA, "wait_result": True, "request_timeout": request_timeout})
    [wait_s] = waits_s
    assert 0 < wait_s <= longest_s


# --- refusals -----------------------------------------------------------------------------------------------


async def test_what_is_wrong_is_named_and_nothing_is_stored(call, coordinator) -> None:
    steps = [{"action": "http://forbidden.example", "compensate": ""}]
    expected = "steps[0].action: forbidden.example:80 is not allowed"
    assert await call("submit", {**SAGA, "steps": steps}) == (400, {"message": expected})
    assert await coordinator.get("s") is None


@pytest.mark.parametrize("name", ["prepare", "submit", "abort", "registerBranch", "forceStop"])
async def test_a_body_that_is_no_object(api, name) -> None:
    for body in (b"", b"[]", b"\xff", b"null"):
        async with api.post(f"/api/dtmsvr/{name}", data=body) as answer:
            assert (answer.status, "the body" in (await answer.json())["message"]) == (400, True)


async def test_a_compressed_body_is_refused_by_that_name(api, coordinator) -> None:
    body = gzip.compress(json.dumps(SAGA).encode())
    async with api.post("/api/dtmsvr/submit", data=body, headers={"Content-Encoding": "gzip"}) as answer:
        assert (answer.status, "the body is compressed (gzip)" in await answer.text()) == (400, True)
    assert await coordinator.get("s") is None


# --- JSON-RPC -----------------------------------------------------------------------------------------------


@pytest.fixture
def rpc(api):
    async def call(**request: object) -> dict:
        async with api.post("/api/json-rpc", data=json.dumps(request)) as answer:
            assert answer.status == 200
            return await answer.json()

    return call


async def test_the_same_calls_over_json_rpc(rpc, coordinator) -> None:
    head = {"jsonrpc": "2.0", "id": "no-use"}
    done = {**head, "error": None, "result": None}
    assert (await rpc(**head, method="newGid"))["result"]["gid"]
    assert await rpc(**head, method="prepare", params=TCC) == done
    assert await rpc(**head, method="registerBranch", params=BRANCH) == done
    assert await rpc(**head, method="abort", params=TCC) == done
    assert (await rpc(**head, method="submit", params=TCC))["error"]["code"] == -32901
    assert (await rpc(**head, method="submit", params={**SAGA, "wait_result": True}))["error"][
        "code"
    ] == -32902


@pytest.mark.parametrize(
    ("request_", "code"),
    [
        ({"id": "1", "method": "newGid"}, -32600),
        ({"jsonrpc": "2.0", "id": "", "method": "newGid"}, -32600),
        ({"jsonrpc": "2.0", "id": "1", "method": "query"}, -32601),
        ({"jsonrpc": "2.0", "id": "1", "method": "submit", "params": {}}, -32603),
    ],
)
async def test_errors_of_json_rpc(rpc, request_, code) -> None:
    assert (await rpc(**request_))["error"]["code"] == code


async def test_no_json_over_json_rpc(api) -> None:
    async with api.post("/api/json-rpc", data="{") as answer:
        assert (await answer.json())["error"]["code"] == -32700

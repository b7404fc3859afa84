"""The coordinator's own API."""

import asyncio
import json
from dataclasses import replace
from io import BytesIO
from unittest.mock import ANY, AsyncMock
from urllib.parse import quote

import aiohttp
import pytest

from coordinator.errors import CoordinatorError, Paused, TooMany, Unavailable
from coordinator.models.message import CHECK_BACK
from coordinator.storage.queries import Page
from coordinator.transaction import Attempt, Call, Result, Status
from tests.coordinator.samples import SAGA, URL
from tests.support.coordinator.idle import FAILING, backing_off, pause, store, submitted


@pytest.fixture
def get(api):
    async def get(path: str, status: int = 200) -> dict:
        async with api.get(f"/v1/{path}") as answer:
            assert answer.status == status, await answer.text()
            return await answer.json()

    return get


@pytest.fixture
def saga():
    return submitted({**SAGA, "tags": ["order 17"]})


SUMMARY = {
    "explanation": ANY,
    "gid": "s",
    "type": "saga",
    "status": "submitted",
    "stage": ANY,
    "attention": "",
    "is_held": False,
    "is_blocked": False,
    "failing_step": None,
    "waits_for": None,
    "runs_in": None,
    "tags": ["order 17"],
    "trace_id": None,
    "created": "2025-12-20T03:06:39.123Z",
    "updated": "2025-12-20T03:06:39.123Z",
    "finished": None,
    "rollback_reason": "",
    "stopped": False,
    "may_be_committed": True,
    "irreversible": "",
    "attempts": 0,
    "next_attempt": "2025-12-20T03:06:39.123Z",
}


async def test_one_transaction_with_calls_and_timeline(get, saga, coordinator) -> None:
    begun = saga.created_unix_ms + 1
    timeline = [
        Attempt(1, "01", "action", "n1", 7, begun, 3000, Result.TIMEOUT, None, "no answer", begun + 13_000)
    ]
    await store(coordinator, backing_off(saga), timeline)
    call = {
        "branch": "01",
        "op": "compensate",
        "url": URL,
        "status": "prepared",
        "attempts": 0,
        "failures": 0,
        "running": False,
        "last_result": None,
        "next_attempt": None,
        "ended": None,
    }
    action = {**call, "op": "action", "attempts": 1, "failures": 1, "last_result": "timeout"}
    assert await get("transactions/s") == {
        **SUMMARY,
        "payloads": [{"branch": "01", "value": "{}", "truncated": False}],
        "values_hidden": False,
        "actions": ["retry", "done", "redirect", "skip", "rollback", "stop"],
        "calls": [call, {**action, "next_attempt": "2025-12-20T03:06:49.123Z"}],
        "timeline": [
            {
                "number": 1,
                "branch": "01",
                "op": "action",
                "node": "n1",
                "epoch": 7,
                "started": "2025-12-20T03:06:39.124Z",
                "duration_ms": 3000,
                "result": "timeout",
                "status_code": None,
                "detail": "no answer",
                "next_attempt": "2025-12-20T03:06:52.124Z",
            }
        ],
    }
    with_payloads = await get("transactions/s?payloads=true")
    assert [call["payload"] for call in with_payloads["calls"]] == ["{}", "{}"]


async def test_a_message_whose_initiator_was_asked(get, saga, coordinator) -> None:
    saga.calls[CHECK_BACK] = Call(attempts=1)
    saga.query_prepared = "http://a.example/committed"
    await store(coordinator, saga)
    first, *others = (await get("transactions/s"))["calls"]
    assert (first["branch"], first["op"], first["url"]) == ("00", "msg", "http://a.example/committed")
    assert [call["branch"] for call in others] == ["01", "01"]


@pytest.mark.parametrize("gid", ["{0f8fad5b-d9cb}", "a/b?c#d%2F\N{SNOWMAN}", "%7B%", "...", "a\\+&=;*"])
async def test_a_gid_with_any_characters(get, api, gid) -> None:
    await api.post("/api/dtmsvr/submit", json={**SAGA, "gid": gid})
    path = f"transactions/{quote(gid, safe='')}"
    assert (await get(path))["gid"] == gid
    async with api.post(f"/v1/{path}/stop") as answer:
        assert (await answer.json())["status"] == "failed"


async def test_a_message_says_why_it_is_irreversible(get, saga, coordinator) -> None:
    saga.model = "msg"
    await store(coordinator, saga)
    assert "must be delivered" in (await get("transactions/s"))["irreversible"]


async def test_a_transaction_that_is_unknown(get) -> None:
    error = {"error": "there is no transaction x", "applied": "no", "retry": False}
    assert await get("transactions/x", 404) == error


async def test_filters(get, saga, coordinator, monkeypatch) -> None:
    monkeypatch.setattr(coordinator, "find", AsyncMock(return_value=Page([saga], "")))
    found = await get(
        "transactions?id=s&id=t&tag=order+17&status=submitted&type=saga&since=1000&until=2025-12-20T03:06:39%2B02:00"
        "&stuck=5m&attention=true&limit=7&cursor=0&order=oldest"
    )
    assert found == {"transactions": [SUMMARY], "next_cursor": ""}
    [((query,), _)] = coordinator.find.await_args_list
    assert query.gids == ("s", "t")
    assert (query.tag, query.status, query.model) == ("order 17", Status.SUBMITTED, "saga")
    assert (query.since_unix_ms, query.until_unix_ms) == (1_000_000, 1_766_192_799_000)
    assert (query.stuck_s, query.needs_attention) == (300, True)
    assert (query.limit, query.cursor, query.newest_first) == (7, "0", False)


async def test_filters_as_people_type_them(get, queries) -> None:
    await get("transactions?stuck=5%20M&status=Submitted&since=2025-12-20t03:06:39z&order=OLDEST%0d")
    await get("transactions?stuck=300&status=submitted&since=2025-12-20T03:06:39Z&order=oldest")
    await get("transactions?status=succeed")
    await get("transactions?status=succeeded")
    assert queries[0] == queries[1]
    assert queries[2] == queries[3]


@pytest.mark.sampled(cases=7)
@pytest.mark.parametrize(
    ("params", "said"),
    [
        ("tags=a", "there is no parameter 'tags' here"),
        ("status=done", "status must be one of running, being rolled back, "),
        ("type=none", "type must be one of saga, tcc, xa, msg, workflow"),
        ("status=%20", "status must be one of"),
        ("since=yesterday", "since must be a time like"),
        ("since=%20", "since must be a time like"),
        ("since=20991231", "since must be a time like"),
        ("since=2026", "since must be a time like"),
        ("since=2025-12-20T03:06:39", "since must be a time like"),
        ("until=99999999999999", "until must be a time like"),
        ("stuck=5w", "stuck must be a duration like"),
        ("attention=yes", "attention must be one of false, true"),
        ("limit=0x10", "limit must be a whole number from 1 to 1000"),
        ("limit=0", "limit must be a whole number from 1 to 1000"),
        ("limit=1001", "limit must be a whole number from 1 to 1000"),
        ("order=best", "order must be one of newest, oldest"),
    ],
)
async def test_filters_that_are_refused(get, params, said) -> None:
    assert said in (await get(f"transactions?{params}", 400))["error"]


async def test_a_plus_sign_that_was_not_escaped(get, queries) -> None:
    await get("transactions?since=2025-12-20T03:06:39+02:00")
    assert queries[0].since_unix_ms == 1_766_192_799_000


async def test_interfering(api, saga, coordinator) -> None:
    await store(coordinator, backing_off(saga))
    async with api.post("/v1/transactions/s/retry") as answer:
        assert [entry["op"] for entry in (await answer.json())["timeline"]] == ["retry"]
    async with api.post("/v1/transactions/s/rollback", params={"reason": "no stock"}) as answer:
        found = await answer.json()
        assert (found["status"], found["rollback_reason"]) == (
            "aborting",
            "rolled back by an operator: no stock",
        )
    async with api.post("/v1/transactions/s/rollback?because=x") as answer:
        assert answer.status == 400
    async with api.post("/v1/transactions/s/stop") as answer:
        assert (await answer.json())["status"] == "failed"
    async with api.post("/v1/transactions/x/stop") as answer:
        assert answer.status == 404


PARTICIPANT = {
    "address": "http://a.example:80",
    "is_open": False,
    "running": 1,
    "limit": 64,
    "failures": 5,
    "waiting": 3,
    "reason": "connection refused",
    "failing_since": "2026-01-01T00:00:00.000Z",
    "paused_until": "2026-01-01T00:00:30.000Z",
}


async def test_a_transaction_says_for_which_participant_it_waits(get, saga, coordinator) -> None:
    await store(coordinator, saga)
    coordinator.waits_for = lambda _: FAILING
    assert (await get("transactions/s"))["waits_for"] == PARTICIPANT
    assert (await get("transactions"))["transactions"] == [{**SUMMARY, "waits_for": PARTICIPANT}]


async def test_status_and_resume(get, api, saga, coordinator) -> None:
    await store(coordinator, saga)
    await pause(coordinator)
    state = {
        "node": "n1",
        "version": "1.2.3",
        "is_paused": True,
        "obstacle": "the coordinator is paused after a restore, until `quorumlog tx resume`",
        "executor": {"node": "n2", "epoch": 7},
        "executors": ["n2", "n1"],
        "unfinished": 1,
        "attention": 0,
        "participants": [PARTICIPANT],
        "unreadable": [],
    }
    assert await get("status") == state
    async with api.post("/v1/resume") as answer:
        assert await answer.json() == {**state, "is_paused": False, "obstacle": ""}


# --- export -------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_an_export_has_everything_a_transaction_a_line(api, saga, coordinator) -> None:
    gids = [f"g{number}" for number in range(250)]
    sagas = (
        replace(saga, gid=gid, created_unix_ms=saga.created_unix_ms - age_ms)
        for age_ms, gid in enumerate(gids)
    )
    await asyncio.gather(*(store(coordinator, each) for each in sagas))
    async with api.get("/v1/export?status=submitted") as answer:
        assert answer.content_type == "application/x-ndjson"
        lines = [json.loads(line) for line in (await answer.text()).splitlines()]
    assert [line["gid"] for line in lines] == gids
    assert lines[0]["timeline"] == []
    async with api.get("/v1/export?limit=101") as answer:
        assert len((await answer.text()).splitlines()) == 101


async def test_an_export_that_fails_breaks_its_connection(api, saga, coordinator, monkeypatch) -> None:
    await store(coordinator, saga)
    await store(coordinator, replace(saga, gid="t", created_unix_ms=saga.created_unix_ms - 1))

    async def fail_at(gid: str):
        if gid == broken:
            raise Unavailable("no majority", "no")
        return []

    monkeypatch.setattr(coordinator, "timeline", fail_at)
    broken = "t"
    with pytest.raises(aiohttp.ClientError):
        async with api.get("/v1/export") as answer:
            await answer.text()
    broken = "s"
    async with api.get("/v1/export") as answer:  # here the status could still report the error
        assert answer.status == 503


async def test_an_export_of_nothing(api) -> None:
    async with api.get("/v1/export") as answer:
        assert (answer.status, answer.content_type, await answer.text()) == (200, "application/x-ndjson", "")


# --- errors -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "status", "applied", "retry"),
    [
        (TooMany("many"), 429, "no", True),
        (Paused("paused"), 423, "no", False),
        (Unavailable("no majority", "unknown"), 503, "unknown", True),
    ],
)
async def test_errors_say_what_to_do(api, coordinator, monkeypatch, error, status, applied, retry) -> None:
    async def fail(gid: str, by: str, reason: str, if_stage: str) -> CoordinatorError:
        raise error

    monkeypatch.setattr(coordinator, "retry", fail)
    async with api.post("/v1/transactions/s/retry") as answer:
        assert answer.status == status
        assert await answer.json() == {"error": str(error), "applied": applied, "retry": retry}


async def test_what_the_server_itself_refuses(api) -> None:
    async with api.get("/v2/transactions") as answer:
        assert (answer.status, (await answer.json())["applied"]) == (404, "no")
    async with api.post("/v1/status") as answer:
        assert (answer.status, answer.headers["Allow"]) == (405, "GET")
    async with api.post("/api/dtmsvr/submit", data=BytesIO(b" " * (2 << 20))) as answer:
        assert (answer.status, "has more than" in (await answer.json())["message"]) == (413, True)


@pytest.mark.parametrize(
    ("path", "status", "said"),
    [
        ("skip?step=01/action&reason=paid", 200, ""),
        ("done?step=01/action&reason=paid", 200, ""),
        ("redirect?step=01/action&reason=moved&url=http://b.example/do", 200, ""),
        ("skip?step=01/action", 400, "specify the step, such as 02/action, and the reason"),
        ("done?step=action&reason=paid", 400, "specify the step"),
        ("redirect?step=01/action&reason=moved&url=http://forbidden.example/", 400, "url: "),
        ("redirect?step=01/action&reason=moved&url=http://b.example/do?op=x", 400, "url: the url has a para"),
        ("done?step=01/action&reason=paid&url=http://b.example/do", 400, "there is no parameter 'url'"),
    ],
)
async def test_a_repair_of_a_call(api, saga, coordinator, path, status, said) -> None:
    await store(coordinator, backing_off(saga))
    async with api.post(f"/v1/transactions/s/{path}") as answer:
        assert answer.status == status, await answer.text()
        assert said in (await answer.json()).get("error", "")
    assert len(await coordinator.timeline("s")) == (status == 200)

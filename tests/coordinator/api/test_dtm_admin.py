"""The requests of DTM's admin pages."""

import json
import time
from base64 import b64decode, b64encode
from datetime import datetime
from urllib.parse import quote

import pytest

from coordinator.transaction import Call, CallKey, CallStatus, Options, Status
from tests.coordinator.samples import SAGA, URL
from tests.support.coordinator.idle import CLOCK_BEHIND_MS, CREATED_UNIX_MS, backing_off, store, submitted


@pytest.fixture
def get(api):
    async def get(path: str, **params: object) -> tuple[int, dict]:
        async with api.get(f"/api/dtmsvr/{path}", params=params) as answer:
            return answer.status, await answer.json()

    return get


@pytest.fixture
def saga():
    return submitted(SAGA)


def unix_ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


async def test_a_transaction_with_its_branches(get, saga, coordinator) -> None:
    saga.options = Options(wait_result=True, branch_headers={"a": "b"})
    saga.calls[CallKey("01", "action")] = Call(CallStatus.SUCCEED, ended_unix_ms=saga.created_unix_ms + 1)
    saga.due += 10_000
    await store(coordinator, saga)
    _, found = await get("query", gid="s")
    transaction, branches = found["transaction"], found["branches"]
    created = saga.created_unix_ms
    assert unix_ms(transaction.pop("create_time")) == unix_ms(transaction.pop("update_time")) == created
    assert unix_ms(transaction.pop("next_cron_time")) == saga.due + CLOCK_BEHIND_MS == created + 10_000
    assert transaction == {
        "id": created,
        "gid": "s",
        "trans_type": "saga",
        "status": "submitted",
        "protocol": "http",
        "options": '{"wait_result":true,"branch_headers":{"a":"***"},"concurrent":false}',
        "next_cron_interval": 10,
        "concurrent": False,
        "may_be_committed": True,
    }
    assert [(row["branch_id"], row["op"], row["status"], row["url"]) for row in branches] == [
        ("01", "compensate", "prepared", URL),
        ("01", "action", "succeed", URL),
    ]
    assert {b64decode(row["bin_data"]) for row in branches} == {b"{}"}
    assert "finish_time" not in branches[0]
    assert unix_ms(branches[1]["finish_time"]) == created + 1


async def test_the_end_of_a_transaction(get, saga, coordinator) -> None:
    saga.finished_unix_ms = saga.created_unix_ms
    for status, name in ((Status.SUCCEED, "finish_time"), (Status.FAILED, "rollback_time")):
        saga.status = status
        await store(coordinator, saga)
        transaction = (await get("query", gid="s"))[1]["transaction"]
        assert {key for key in transaction if key.endswith("_time")} == {"create_time", "update_time", name}


async def test_an_unknown_transaction_and_none_at_all(get) -> None:
    assert await get("query", gid="s") == (200, {"transaction": None, "branches": []})
    assert await get("query") == (400, {"message": "no gid specified"})


async def test_good_answers_never_look_like_failures(api, saga, coordinator) -> None:
    """Clients search the answer for these words, and users' texts may contain them."""
    words = "FAILURE ONGOING"
    saga.rollback_reason = saga.custom_data = words
    await store(coordinator, saga)
    for path in ("query?gid=s", "all"):
        async with api.get(f"/api/dtmsvr/{path}") as answer:
            text = await answer.text()
        assert "FAILURE" not in text
        assert "ONGOING" not in text
        transaction = json.loads(text).get("transaction") or json.loads(text)["transactions"][0]
        assert transaction["rollback_reason"] == words


async def test_a_list_page_by_page(get, coordinator, queries) -> None:
    for age_ms, gid in enumerate("abc"):
        await store(coordinator, submitted({**SAGA, "gid": gid}, CREATED_UNIX_MS - age_ms))
    _, first = await get("all", limit=2, gid="", status="submitted", transType="saga", createTimeStart=5)
    _, second = await get("all", limit=2, position=first["next_position"])
    assert [row["gid"] for page in (first, second) for row in page["transactions"]] == ["a", "b", "c"]
    assert second["next_position"] == ""
    query = queries[0]
    assert (query.gids, query.status, query.model, query.since_unix_ms) == ((), Status.SUBMITTED, "saga", 5)
    assert (await get("all", status="lost"))[0] == 400
    for word in ("succeed", "succeeded"):
        await get("all", status=word)
        assert queries[-1].status is Status.SUCCEED


async def test_interfering(api, saga, coordinator) -> None:
    await store(coordinator, backing_off(saga))
    for name in ("resetNextCronTime", "forceStop"):
        async with api.post(f"/api/dtmsvr/{name}", json={"gid": "s"}) as answer:
            assert (await answer.json())["dtm_result"] == "SUCCESS"
    assert [entry.op for entry in await coordinator.timeline("s")] == ["retry", "stop"]


async def test_after_an_outage_calls_in_a_long_backoff_are_retried(get, coordinator) -> None:
    async def retried() -> list[str]:
        return [gid for gid in "abcd" if await coordinator.timeline(gid)]

    now_ms = time.time_ns() // 1_000_000
    for number, gid in enumerate("abcd"):
        saga = backing_off(submitted({**SAGA, "gid": gid}, now_ms - number))
        saga.due += number * 100_000
        saga.status = Status.SUCCEED if gid == "d" else Status.SUBMITTED
        await store(coordinator, saga)
    assert await get("resetCronTime", limit=1, timeout=50) == (
        200,
        {"has_remaining": True, "succeed_count": 1},
    )
    assert await retried() == ["b"]
    assert await get("resetCronTime") == (200, {"has_remaining": False, "succeed_count": 1})
    assert await retried() == ["b", "c"]


async def test_topics(get, api) -> None:
    for number in (1, 2):
        url = f"http://{number}.example"
        assert (await get("subscribe", topic="orders", url=url, remark="shop"))[0] == 200
    assert await get("subscribe", topic="orders", url="http://1.example") == (
        409,
        {"dtm_result": "FAILURE", "message": "this url exists"},
    )
    await get("subscribe", topic="parcels", url="http://1.example")
    assert (await get("unsubscribe", topic="orders", url="http://1.example"))[0] == 200
    assert (await get("unsubscribe", topic="orders", url="http://1.example"))[0] == 404

    _, first = await get("scanKV", cat="topics", limit=1)
    [orders] = first["kv"]
    assert (orders["cat"], orders["k"]) == ("topics", "orders")
    assert json.loads(orders["v"]) == [{"url": "http://2.example", "remark": "shop"}]
    _, second = await get("scanKV", cat="topics", limit=1, position=first["next_position"])
    assert ([row["k"] for row in second["kv"]], second["next_position"]) == (["parcels"], "")
    assert await get("queryKV", cat="topics", key="orders") == (200, {"kv": [orders]})
    assert await get("queryKV", cat="other", key="orders") == (200, {"kv": []})

    for status in (200, 404):
        async with api.delete("/api/dtmsvr/topic/orders") as answer:
            assert answer.status == status


async def test_a_topic_with_any_characters_can_be_deleted(api, coordinator) -> None:
    await coordinator.add_topic_url("{a}/b?%2F", URL, "")
    async with api.delete(f"/api/dtmsvr/topic/{quote('{a}/b?%2F', safe='')}") as answer:
        assert (answer.status, await coordinator.topics()) == (200, [])


@pytest.mark.parametrize(
    ("params", "said"),
    [
        ({"url": "http://a.example"}, "topic must"),
        ({"topic": "t"}, "url must"),
        ({"topic": "t", "url": "http://forbidden.example"}, "url: forbidden.example:80 is not allowed"),
        ({"topic": "t", "url": "http://a.example?gid=1"}, "url: the url has a parameter gid"),
        ({"topic": "t", "url": "http://a.example", "remark": "x" * 1025}, "remark is longer"),
    ],
)
async def test_subscriptions_that_are_refused(get, params, said) -> None:
    status, answer = await get("subscribe", **params)
    assert (status, said in answer["message"]) == (400, True)


async def test_version(get) -> None:
    assert await get("version") == (200, {"version": "1.2.3"})


def test_payloads_are_base64() -> None:
    assert b64decode(b64encode(b"FAILURE")) == b"FAILURE"

"""Sends every route with every kind of token, at each kind of thing that belongs to the service `shop`.

A new route fails here until `requests` has an example of it.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from coordinator.api.access import Role
from coordinator.api.app import api_routes
from coordinator.api.messages import Request
from coordinator.api.routes import Route, Routes, Rule
from coordinator.api.workers import _COMMANDS
from coordinator.execution.removals import removal_write
from coordinator.operations.repairs import REPAIRS
from coordinator.storage import keys, records, workflows
from coordinator.storage.workflows import Outcome
from coordinator.transaction import CallStatus, Result
from tests.support.coordinator.guarded import TOKENS, Api
from tests.support.coordinator.openapi import operation_of, resolved
from tests.support.coordinator.serving import SETTINGS
from tests.support.coordinator.without_journal import store_without_journal
from tests.support.coordinator.world import World, virtually

ROUTES = api_routes(Mock(), SETTINGS)
DTM = "/api/dtmsvr"
SECRET = "confidential"
"""In all payloads, arguments, results and reasons of the shop."""
URL = "http://a.example/do"
STEPS = {"steps": [{"action": URL}], "payloads": [json.dumps(SECRET)]}
CALL = {"function": "pay", "arguments": json.dumps([[SECRET], {}])}
CRON = {"cron": "0 0 1 1 *", "zone": "UTC", "missed": "none"}

TRANSACTIONS = ("saga", "tcc", "xa", "msg", "aborted", "removed-tcc", "dtm", "dtm-ended")
WORKFLOWS = ("running", "legacy", "ended", "removed")


def requests(gid: str, service: str) -> Iterator[tuple[str, dict | None]]:
    """Yield requests about `gid`, or a schedule or topic of that name. Those of workers name `service`."""
    for path in "/api/ping", f"{DTM}/version", f"{DTM}/newGid", f"{DTM}/all", "/v1/status", "/v1/schedules":
        yield f"GET {path}", None
    yield "GET /v1/cluster", None
    yield "GET /v1/ready", None
    for path in "causes", "workers", "functions", "transactions?state=running", "transactions?function=pay":
        yield f"GET /v1/{path}", None
    for path in "/v1/transactions", "/v1/export":
        yield from ((f"GET {path}{query}", None) for query in ("", f"?id={gid}", "?tag=pay", "?type=tcc"))
    yield f"GET /v1/transactions?id_prefix={gid[:2]}", None
    for path in f"query?gid={gid}", f"all?gid={gid}", "resetCronTime?timeout=0", "scanKV?cat=topics":
        yield f"GET {DTM}/{path}", None
    yield f"GET {DTM}/queryKV?cat=topics&key={gid}", None
    yield f"GET /v1/transactions/{gid}?payloads=true", None
    yield f"GET /v1/transactions/{gid}/story", None
    yield from initiator_requests(gid)
    yield from worker_requests(gid, service)
    for how in "retry", "rollback", "stop":
        yield f"POST /v1/transactions/{gid}/{how}", None
    for how in REPAIRS:
        yield (
            f"POST /v1/transactions/{gid}/{how}?step=01/action&reason=r"
            + f"&url={URL}" * (how == "redirect"),
            None,
        )
    for action in "send?event=paid", "send?message=note", "rerun?step=01", "rerun?step=01&dry_run=true":
        yield f"POST /v1/transactions/{gid}/{action}&reason=r", None
    yield f"POST /v1/transactions/{gid}/release?reason=r", None
    yield f"POST /v1/transactions/{gid}/accept?reason=r", None
    yield f"POST /v1/transactions/{gid}/answer?step=01/compensate&question=01&answer=run&reason=r", None
    for query in f"id={gid}", "type=tcc", "service=shop&dry_run=true":
        yield f"POST /v1/purge?{query}", None
    for how in "resetNextCronTime", "forceStop":
        yield f"POST {DTM}/{how}", {"gid": gid}
    for how in "pause", "resume", "remove":
        yield f"POST /v1/schedules/{gid}/{how}", None
    for how in "subscribe", "unsubscribe":
        yield f"GET {DTM}/{how}?topic={gid}&url={URL}", None
    yield f"DELETE {DTM}/topic/{gid}", None
    yield "POST /v1/unknown_ids", {"ids": [gid]}
    yield "POST /v1/resume", None


def initiator_requests(gid: str) -> Iterator[tuple[str, dict]]:
    branch = {
        "branch_id": "09",
        "confirm": URL,
        "cancel": URL,
        "url": URL,
        "op": "action",
        "status": "failed",
    }
    for model in "saga", "tcc", "xa", "msg", "workflow":
        body = {"gid": gid, "trans_type": model, "query_prepared": URL, "req_extra": {"status": "succeed"}}
        body |= STEPS | branch
        for method in "prepare", "registerBranch", "submit", "abort":
            yield f"POST {DTM}/{method}", body
            yield "POST /api/json-rpc", {"jsonrpc": "2.0", "id": "1", "method": method, "params": body}
        for method in (
            "registerTccBranch",
            "registerXaBranch",
            "prepareWithFingerprint",
            "submitWithFingerprint",
        ):
            yield f"POST {DTM}/{method}", body
    yield f"POST {DTM}/prepareWorkflow", {"gid": gid, "trans_type": "workflow"}


def worker_requests(gid: str, service: str) -> Iterator[tuple[str, dict]]:
    worker = {"service": service, "process": "p", "gid": gid, "claim": 1, "patience_ms": 5_000, **CALL}
    extras = {
        "poll": {"own": [gid]},
        "await": {"awaited": [gid]},
        "start": {},
        "start_with_fingerprint": {},
        "message": {"name": "paid", "message_id": "1"},
        "last_restore": {},
        "resend_start": {},
        "resend_message": {"name": "paid", "message_id": "2"},
        "send": {"event": "other"},
        "cancel": {},
        "schedule": {"schedule": gid, **CRON},
        "unschedule": {"schedule": gid},
        "leave": {},
        "journals": {},
        "list": {},
    }
    yield "POST /v1/workflows/journals", {"service": service}
    for command in _COMMANDS:
        fields = {"do": command, "number": 1, "status": "failed", "parent": "running"}
        yield "POST /v1/workflows/batch", worker | {"commands": [worker | fields]}
    for route, extra in extras.items():
        yield f"POST /v1/workflows/{route}", worker | extra


def route_of(line: str) -> Route:
    method, url = line.split(" ")
    return Routes(ROUTES).find(Request(method, url.partition("?")[0]))


@asynccontextmanager
async def shop() -> AsyncIterator[tuple[World, Api]]:
    """The shop has one of everything, and nothing changes by itself."""
    async with World() as world:
        api, token = Api(world), "shop submit"
        world.participants.answers["action"] = [Result.UNREACHABLE]
        slow = {"timeout_to_fail": 10**6, "retry_interval": 10**5}
        await api.ok(token, f"POST {DTM}/submit", {"gid": "saga", "trans_type": "saga", **STEPS, **slow})
        for gid, model in {
            "tcc": "tcc",
            "xa": "xa",
            "msg": "msg",
            "aborted": "tcc",
            "removed-tcc": "tcc",
        }.items():
            body = {"gid": gid, "trans_type": model, "query_prepared": URL, **STEPS, **slow}
            await api.ok(token, f"POST {DTM}/prepare", body)
            if gid != model:
                await api.ok(token, f"POST {DTM}/abort", body | {"rollback_reason": SECRET})
        for gid in "dtm", "dtm-ended":
            body = {"gid": gid, "trans_type": "workflow", **slow}
            await api.ok(token, f"POST {DTM}/prepareWorkflow", body)
            await api.ok(
                token, f"POST {DTM}/registerBranch", body | {"op": "o", "status": "succeed", "data": SECRET}
            )
        await api.ok(
            token, f"POST {DTM}/submit", body | {"req_extra": {"status": "succeed", "result": SECRET}}
        )
        await start_workflows(world, api, token)
        await api.work(
            token, "schedule", "shop", schedule="saga", function=SECRET, arguments="[[], {}]", **CRON
        )
        await api.ok("unbound operate", f"GET {DTM}/subscribe?topic=saga&url={URL}&remark={SECRET}")
        await asyncio.sleep(2)
        for gid in "removed-tcc", "removed":
            stored = await records.read(world.living.coordinator.kv, gid)
            await world.living.write(
                removal_write(stored, 10**13 - 1, await workflows.result(world.living.coordinator.kv, stored))
            )
        yield world, api


async def start_workflows(world: World, api: Api, token: str) -> None:
    await api.work(token, "poll", "shop", patience_ms=3_600_000)
    for gid in "running", "ended", "removed":
        assert (await api.command(token, "shop", do="start", gid=gid, **CALL))["is"] == "claimed"
        end = {} if gid == "running" else {"status": "succeed", "data": json.dumps(SECRET)}
        entries = [{"kind": "done", "id": "01", "data": json.dumps(SECRET)}]
        await api.command(token, "shop", do="append", gid=gid, claim=1, number=1, entries=entries, **end)
    await api.command(token, "shop", do="start", gid="child", parent="running", **CALL)
    outcome = Outcome("step", "take", CallStatus.SUCCEED, SECRET, 1, 2)
    start = workflows.new("legacy", "shop", CALL["function"], CALL["arguments"])
    await store_without_journal(world.living.coordinator, start, [outcome], paid=json.dumps(SECRET))


def of_the_shop(world: World) -> dict[str, bytes]:
    """Return everything except the heartbeats, and the schedules that billing may create."""
    prefixes = (keys.GROUP, keys.TOPIC, f"{workflows.SERVICES}shop/", workflows.schedule_key("saga"))
    return {key: item.value for key, item in world.disk.items.items() if key.startswith(prefixes)}


def assert_reveals_nothing(text: str, request: object) -> None:
    for content in SECRET, "Y29uZmlkZW50aWFs", "prepared", "submitted", "aborting", "succeed", "failed":
        assert content not in text.replace("succeed_count", "").replace(
            "submitted without being prepared", ""
        ), request


def test_every_route_has_a_rule_and_an_example() -> None:
    assert all(isinstance(route.rule, Rule) for route in ROUTES)
    assert all(route.rule is Rule.NO_SERVICE for route in ROUTES if route.role is None)
    assert {route_of(line)[:2] for line, _ in requests("g", "shop")} == {route[:2] for route in ROUTES}


@virtually
async def test_each_route_needs_its_role() -> None:
    examples = {route_of(line): (line, body) for line, body in requests("tcc", "shop")}
    async with shop() as (_, api):
        for name in "", "unknown", *TOKENS:
            token = TOKENS.get(name)
            for route, (line, body) in examples.items():
                status = (await api.ask(name, line, body)).status
                if route.role is None:
                    assert status == 200, (name, line)
                elif token is None:
                    assert status == 401, (name, line)
                elif token.roles.isdisjoint({route.role, Role.OPERATE}):
                    assert status == 403, (name, line)
                elif token.scope.service and route.rule is Rule.WHOLE_CLUSTER:
                    assert status == 403, (name, line)
                elif token.scope.reaches("shop"):
                    assert status not in (401, 403), (name, line)


@pytest.mark.slow
@virtually
async def test_the_examples_get_every_kind_of_success_in_the_openapi_file() -> None:
    """conftest.py compares each response with that file. test_cluster.py and `shop` get the other two."""

    def schema_of(route: Route) -> str:
        [content] = resolved(operation_of(route.method, route.path)["responses"]["200"])["content"].values()
        return content["schema"].get("$ref", "").rpartition("/")[2]

    unseen = {*map(schema_of, ROUTES)}
    async with shop() as (_, api):
        for gid in ("unknown", *TRANSACTIONS, *WORKFLOWS):
            for line, body in requests(gid, "shop"):
                if (await api.ask("unbound operate", line, body)).status == 200:
                    unseen.discard(schema_of(route_of(line)))
    assert unseen == {"Cluster"}


@pytest.mark.parametrize(
    "token", ["billing operate", pytest.param("migrating operate", marks=pytest.mark.slow)]
)
@virtually
async def test_the_token_of_another_service_learns_and_changes_nothing(token: str) -> None:
    async with shop() as (world, api):
        before = of_the_shop(world)
        for gid in (*TRANSACTIONS, *WORKFLOWS, "child"):
            for line, body in (*requests(gid, "billing"), *worker_requests(gid, "shop")):
                answer = await api.ask(token, line, body)
                assert_reveals_nothing(answer.text, (line, body))
                assert of_the_shop(world) == before, (line, body)
        status = await api.ok(token, "GET /v1/status")
        assert (status["unfinished"], status["participants"]) == (0, [])


@pytest.mark.slow
@virtually
async def test_a_worker_with_an_unbound_token_stays_in_its_service_and_model() -> None:
    async with shop() as (world, api):
        before = of_the_shop(world)
        foreign = [(gid, "billing") for gid in (*TRANSACTIONS, *WORKFLOWS, "child")]
        for gid, service in (*foreign, *((gid, name) for gid in TRANSACTIONS for name in ("shop", ""))):
            for line, body in worker_requests(gid, service):
                if (line.endswith("/send") and gid not in TRANSACTIONS) or body == {"service": "shop"}:
                    continue
                if line.endswith("/list") and service == "shop":  # it lists the service, whatever the id
                    continue
                if service == "billing" or not line.endswith(("poll", "await", "renew", "leave", "schedule")):
                    answer = await api.ask("unbound submit", line, body)
                    assert_reveals_nothing(answer.text, (line, body))
                    assert of_the_shop(world) == before, (line, body)


@virtually
async def test_only_its_parent_learns_that_a_child_of_another_service_has_succeeded() -> None:
    async with shop() as (_, api):
        token, end = "unbound submit", {"claim": 1, "number": 1, "status": "succeed", "data": "1"}
        await api.work(token, "poll", "billing", patience_ms=3_600_000)
        await api.command(token, "billing", do="start", gid="bill", parent="running", **CALL)
        assert (await api.command(token, "billing", do="append", gid="bill", **end))["is"] == "ended"
        for parent, may_know in ("running", True), ("ended", False):
            answer = await api.command("shop submit", "shop", do="cancel_child", gid="bill", parent=parent)
            assert answer.get("succeeded", False) == may_know


@virtually
async def test_a_worker_with_an_unbound_token_may_send_an_event_to_another_service() -> None:
    async with shop() as (_, api):
        body = {"gid": "running", "service": "billing", "process": "p", "event": "paid"}
        await api.ok("unbound submit", "POST /v1/workflows/send", body)


@pytest.mark.slow
@virtually
async def test_the_routes_of_dtm_do_not_reach_the_workflows_of_workers() -> None:
    async with shop() as (world, api):
        before = of_the_shop(world)
        for gid in WORKFLOWS:
            for line, body in initiator_requests(gid):
                answer = await api.ask("unbound submit", line, body)
                assert answer.status != 200 or answer.json["error"], (line, body)
                assert_reveals_nothing(answer.text, (line, body))
        assert of_the_shop(world) == before


@virtually
async def test_the_shop_sees_what_is_its_own() -> None:
    async with shop() as (_, api):
        await api.ok("billing submit", f"POST {DTM}/prepare", {"gid": "other", "trans_type": "tcc"})
        found = (await api.ok("shop read", "GET /v1/transactions"))["transactions"]
        assert {each["gid"] for each in found} == {*TRANSACTIONS, *WORKFLOWS, "child"} - {
            "removed",
            "removed-tcc",
        }
        assert SECRET in (await api.ask("shop read", "GET /v1/transactions/removed-tcc")).text
        assert (await api.ok("shop read", "GET /v1/status"))["unfinished"] == 8
        assert len((await api.ok("shop read", "GET /v1/schedules"))["schedules"]) == 1
        for gid in "ended", "removed":
            for command in "claim", "start":
                assert (
                    SECRET in (await api.command("shop submit", "shop", do=command, gid=gid, **CALL))["text"]
                )

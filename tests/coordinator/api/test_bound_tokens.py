"""Tokens that are bound to a service, and the audit log. See also `test_every_route.py`."""

import asyncio

import pytest

from coordinator.api import audit
from coordinator.api.access import read_tokens
from coordinator.api.views import HIDDEN_REASON
from coordinator.execution.removals import removal_write
from coordinator.scope import Scope
from coordinator.storage import encoding, keys, records
from coordinator.storage.kv import Write
from coordinator.transaction import Result
from tests.support.coordinator.guarded import Api
from tests.support.coordinator.world import World, virtually

DTM = "/api/dtmsvr"
XA = {"gid": "g", "trans_type": "xa"}
CALL = {"function": "pay", "arguments": "[[], {}]"}


def token_in(tmp_path, rights: str):
    path = tmp_path / "tokens"
    path.write_text(f"0123456789abcdef {rights}\n")
    path.chmod(0o600)
    return read_tokens(path)[0]


@pytest.mark.parametrize(
    ("rights", "name", "scope"),
    [
        ("submit shop", "shop", Scope()),
        ("submit,service=Shop", "Shop", Scope("Shop")),
        ('"Service=my%20shop, read" ada', "ada", Scope("my shop")),
        ("submit,service=a,join=b,join=c,unowned x", "x", Scope("a", frozenset("bc"), reaches_unowned=True)),
    ],
)
def test_the_binding_stands_among_the_roles(tmp_path, rights, name, scope) -> None:
    token = token_in(tmp_path, rights)
    assert (token.name, token.scope) == (name, scope)


@pytest.mark.parametrize(
    "rights",
    [
        "service=shop",
        "submit,service=",
        "submit,service= shop",
        "submit,service = shop",
        "submit,service=a,service=b",
        "submit,join=a",
        "submit,unowned",
        "submit,service=" + "s" * 65,
    ],
)
def test_a_binding_that_is_unclear_is_refused(tmp_path, rights) -> None:
    with pytest.raises(ValueError, match="line 1"):
        token_in(tmp_path, rights)


def test_a_binding_in_the_name_is_none_and_logs_a_warning(tmp_path, caplog) -> None:
    assert token_in(tmp_path, "submit service=shop").scope == Scope()
    assert "this token is not bound" in caplog.text


@virtually
async def test_one_of_two_services_gets_an_id_for_which_they_race() -> None:
    saga = {"gid": "g", "trans_type": "saga", "steps": [{"action": "http://a.example/"}], "wait_result": True}
    async with World(2) as world:
        answers = await asyncio.gather(
            *(Api(world).ask(f"{who} submit", f"POST {DTM}/submit", saga) for who in ("shop", "billing"))
        )
        assert sorted(answer.status for answer in answers) == [200, 403]


@virtually
async def test_a_service_finishes_what_it_began_before_it_was_bound() -> None:
    async with World() as world:
        api = Api(world)
        await api.ok("unbound submit", f"POST {DTM}/prepare", XA)
        assert (await api.ask("billing submit", f"POST {DTM}/submit", XA)).status == 403
        await api.ok("migrating submit", f"POST {DTM}/submit", XA)
        assert (await world.finished("g")).service == ""


@virtually
async def test_a_participant_may_register_its_branch_and_decide_nothing() -> None:
    branch = XA | {"branch_id": "01", "url": "http://a.example/"}
    async with World() as world:
        api = Api(world)
        await api.ok("shop submit", f"POST {DTM}/prepare", XA)
        assert "join=SERVICE" in (await api.ask("billing submit", f"POST {DTM}/registerBranch", branch)).text
        await api.ok("joining submit", f"POST {DTM}/registerBranch", branch)
        for line in f"POST {DTM}/submit", f"POST {DTM}/abort", f"GET {DTM}/query?gid=g":
            assert (await api.ask("joining operate", line, XA)).status == 403


@virtually
async def test_a_parent_cancels_the_child_that_another_service_has_started_for_it() -> None:
    async with World() as world:
        api = Api(world)
        await api.command("shop submit", "shop", do="start", gid="parent", **CALL)
        child = {"gid": "child", "parent": "parent", **CALL}
        assert (await api.command("billing submit", "billing", do="start", **child))["status"] == 403
        assert (await api.command("joining submit", "billing", do="start", **child))["is"] == "busy"
        await api.command("shop submit", "shop", do="cancel_child", **child)
        assert (await world.finished("child")).rollback_reason.startswith("cancelled")


@virtually
async def test_a_workflow_that_was_stored_without_the_field_belongs_to_its_service() -> None:
    async with World() as world:
        api, node = Api(world), world.living
        await api.command("unbound submit", "shop", do="start", gid="g", **CALL)
        request = encoding.decode((await node.get(keys.request_key("g"))).value)
        del request["service"]
        await node.write(Write(puts={keys.request_key("g"): encoding.encode(request)}))
        assert (await api.ask("migrating read", "GET /v1/transactions/g")).status == 403
        await api.ok("shop submit", "POST /v1/workflows/cancel", {"gid": "g"})
        stored = await records.read(node.coordinator.kv, "g")
        stored.transaction.service = ""
        await node.write(removal_write(stored, 10**13 - 1))
        assert (await api.command("shop submit", "shop", do="start", gid="g", **CALL))["is"] == "ended"
        for command in "start", "claim":
            assert (await api.command("billing submit", "billing", do=command, gid="g", **CALL))[
                "is"
            ] == "error"


@virtually
async def test_a_revoked_token_is_refused_and_no_token_opens_nothing() -> None:
    async with World() as world:
        api = Api(world)
        await api.ok("shop read", "GET /v1/status")
        api.tokens.clear()
        assert [(await api.ask(who, "GET /v1/status")).status for who in ("shop read", "")] == [401, 401]


@pytest.mark.slow
@virtually
async def test_the_last_error_of_a_shared_participant_is_hidden() -> None:
    saga = {"trans_type": "saga", "steps": [{"action": "http://a.example/"}]}
    async with World() as world:
        api, world.participants.answers["action"] = Api(world), [Result.BAD_ANSWER]
        for number in range(8):
            await api.ok("shop submit", f"POST {DTM}/submit", saga | {"gid": f"g{number}"})
        await asyncio.sleep(400)
        await api.ok("billing submit", f"POST {DTM}/submit", saga | {"gid": "own"})
        for path in "status", "transactions?id=own", "transactions/own", "export?id=own":
            assert "it says why" in (await api.ask("unbound read", f"GET /v1/{path}")).text
            text = (await api.ask("billing read", f"GET /v1/{path}")).text
            assert HIDDEN_REASON in text and "it says why" not in text


def audit_lines(caplog) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name == "quorumlog.audit"]


@virtually
async def test_the_log_names_who_was_refused_and_who_intervened(caplog) -> None:
    async with World() as world:
        api = Api(world)
        await api.ok("shop submit", f"POST {DTM}/prepare", XA)
        await api.ask(
            "billing submit",
            "POST /api/json-rpc",
            {"jsonrpc": "2.0", "id": "1", "method": "abort", "params": XA},
        )
        await api.command("billing submit", "billing", do="claim", gid="g")
        await api.ask("shop submit", "POST /v1/resume")
        await api.ask("stolen", "GET /v1/status")
        await api.ok("shop operate", "POST /v1/transactions/g/retry?reason=a%0Ab")
        await api.ok("unbound operate", f"POST {DTM}/forceStop", {"gid": "g"})
        await api.ok("unbound operate", f"GET {DTM}/subscribe?topic=t&url=http://a.example/?key=secret")
        await api.ask("unbound operate", "POST /v1/schedules/s/pause")
    assert [line.replace(" from this machine with", ",") for line in audit_lines(caplog)] == [
        "refused POST /api/json-rpc, the token of billing submit: 403 transaction g does not belong to the"
        " service billing",
        "refused POST /v1/workflows/batch, the token of billing submit: 404 transaction g is not a workflow"
        " of billing",
        "refused POST /v1/resume, the token of shop submit: 403 the token of shop submit lacks"
        " the role operate",
        "refused GET /v1/status, no valid token: 401 send a token of this server:"
        " `Authorization: Bearer TOKEN`",
        "operator's request POST /v1/transactions/g/retry, the token of shop operate: 200 reason='a\\nb'",
        f"operator's request POST {DTM}/forceStop, the token of unbound operate: 200 gid='g'",
        f"operator's request GET {DTM}/subscribe, the token of unbound operate: 200 topic='t'",
        "operator's request POST /v1/schedules/s/pause, the token of unbound operate: 404",
    ]


@virtually
async def test_a_flood_of_refusals_is_counted_and_hides_no_other(caplog) -> None:
    async with World() as world:
        api = Api(world)
        for number in range(500):
            await api.ask(f"guess {number}", f"GET /v1/transactions/{number}")
        await api.ask("shop submit", "GET /v1/status")
        await asyncio.sleep(audit.INTERVAL_S + 1)
        await api.ask("", "GET /v1/status")
    of_shop, count, later = audit_lines(caplog)[audit.REFUSALS_MAX :]
    assert "the token of shop submit" in of_shop and "refused GET /v1/status" in later
    assert count == "refused 480 more requests with no valid token in 60 s: 401"

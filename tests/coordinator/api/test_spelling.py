"""A misspelt field is named, and `tx lint` refuses what a submit does."""

import json
from pathlib import Path

import pytest

from coordinator.api.fields import Fields
from coordinator.api.lint import DTM_FIELDS, lint, misspelt_fields
from coordinator.participants.allowed import AllowList
from tests.support.coordinator import guarded
from tests.support.coordinator.guarded import Api
from tests.support.coordinator.world import World, virtually

TOKEN = "unbound operate"
SUBMIT = "POST /api/dtmsvr/submit"
STEP = {"action": "http://a.example/do", "compensate": "http://a.example/undo"}
SAGA = {"gid": "g", "trans_type": "saga", "steps": [STEP]}


def warning(typed: str, meant: str) -> str:
    return f"the unknown field {typed!r} is ignored: did you mean {meant!r}?"


@pytest.mark.parametrize(
    ("fields", "warnings"),
    [
        ({"retry_limt": 3}, [warning("retry_limt", "retry_limit")]),
        ({"WaitResult": True}, [warning("WaitResult", "wait_result")]),
        ({"timeout_to_fail_s": 3}, [warning("timeout_to_fail_s", "timeout_to_fail")]),
        ({"payload": ["3"]}, [warning("payload", "payloads")]),
        ({"custom_data": '{"concurent": true}'}, [warning("custom_data.concurent", "concurrent")]),
        ({"custom_data": "any text", "colour": 1, "x" * 10_000: 1}, []),
        ({"retry_count": 0, "bin_payloads": [], "try": "", "dtm": "", "id": 0, "BinPayloads": None}, []),
    ],
)
def test_only_what_resembles_a_field_gets_a_warning(fields, warnings) -> None:
    assert misspelt_fields(Fields(SAGA | fields, "")) == warnings


def test_no_documented_field_gets_a_warning() -> None:
    api = json.loads((Path(__file__).parents[3] / "docs/reference/coordinator.openapi.json").read_text())
    schemas = api["components"]["schemas"].values()
    [transaction, *_] = (each for each in schemas if "wait_result" in each.get("properties", {}))
    assert transaction["properties"].keys() <= DTM_FIELDS


@virtually
async def test_the_warning_is_in_each_kind_of_answer() -> None:
    typo, said = {"retry_limt": 3}, warning("retry_limt", "retry_limit")
    async with World() as world:
        api = Api(world)
        assert await api.ok(TOKEN, SUBMIT, SAGA) == {"dtm_result": "SUCCESS"}
        assert await api.ok(TOKEN, SUBMIT, SAGA | typo) == {"dtm_result": "SUCCESS", "warnings": [said]}
        call = {"jsonrpc": "2.0", "id": "1", "method": "submit", "params": SAGA | typo}
        [nested] = (await api.ok(TOKEN, "POST /api/json-rpc", call))["result"]["warnings"]
        assert nested == warning("params.retry_limt", "retry_limit")
        refused = await api.ask(TOKEN, SUBMIT, {"gid": "h", "trans_type": "saga", "step": [STEP]})
        assert (refused.status, warning("step", "steps") in refused.json["message"]) == (400, True)
        tcc = {"gid": "t", "trans_type": "tcc"}
        await api.ok(TOKEN, "POST /api/dtmsvr/prepare", tcc)
        await api.ok(TOKEN, "POST /api/dtmsvr/abort", tcc)
        late = await api.ask(TOKEN, SUBMIT, tcc | typo)
        assert (late.status, late.json["warnings"], "FAILURE" in late[1]) == (409, [said], True)
        start = {"gid": "w", "function": "f", "arguments": "[[], {}]", "atonce": 1}
        started = await api.work(TOKEN, "start", "shop", **start)
        assert started.json == {"warnings": [warning("atonce", "at_once")]}


@pytest.mark.parametrize(
    "fields",
    [
        {"steps": [STEP | {"action": "a.example/do"}]},
        {"steps": [STEP | {"action": "http://shop:secret@a.example/do"}]},
        {"steps": [STEP | {"check_back": "http://a.example:70000/"}]},
        {"steps": [STEP | {"action": "http://pay.quorumlog.alt:81/"}]},
        {"payloads": ['{"$result": "07"}'], "custom_data": '{"results": true}'},
        {"payloads": ["amount=3"], "custom_data": '{"results": true}'},
        {"trans_type": "msg", "steps": []},
    ],
)
@virtually
async def test_lint_refuses_in_the_words_of_a_submit(fields, monkeypatch) -> None:
    settings = guarded.Settings(check_url=AllowList(["a.example"]).check)
    monkeypatch.setattr(guarded, "Settings", lambda **_: settings)
    async with World() as world:
        api = Api(world)
        api.tokens.clear()
        refused = await api.ask("", SUBMIT, SAGA | fields)
    assert (refused.status, [refused.json["message"]]) == (400, lint(json.dumps(SAGA | fields).encode()))


def test_lint_names_a_misspelt_field_and_a_request_that_is_too_large() -> None:
    assert lint(json.dumps(SAGA).encode()) == []
    assert lint(json.dumps(SAGA | {"tag": ["a"]}).encode()) == [warning("tag", "tags")]
    [problem] = lint(json.dumps(SAGA | {"payloads": ["x" * (1 << 20)]}).encode())
    assert "1048576 bytes" in problem

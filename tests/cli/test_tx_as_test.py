"""A transaction that went wrong becomes a test that runs."""

import json
from runpy import run_path

import pytest

from quorumlog import Response
from quorumlog_cli.commands.tx.as_test import NotTestable, as_test

TEXT = 'it\'s "red"\nimport os # \\'
CALLS = [
    {"branch": "01", "op": "compensate", "url": "http://a/undo", "payload": '{"colour": "blue"}'},
    {"branch": "01", "op": "action", "url": "http://a/do", "payload": '{"colour": "blue"}'},
    {"branch": "02", "op": "compensate", "url": "", "payload": "3"},
    {"branch": "02", "op": "action", "url": "http://b/do", "payload": "3"},
]
ATTEMPT = {"branch": "01", "op": "action", "started": "now", "result": "timeout", "detail": TEXT}
SAGA = {
    "gid": TEXT,
    "type": "saga",
    "status": "failed",
    "rollback_reason": TEXT,
    "calls": CALLS,
    "timeline": [ATTEMPT, {**ATTEMPT, "branch": ""}],
}


@pytest.mark.slow
def test_a_saga(tmp_path) -> None:
    assert f"#   now '01/action http://a/do': timeout {TEXT!r}" in [*as_test(SAGA)]
    program = tmp_path / "test.py"
    program.write_text("\n".join(as_test(SAGA)))
    names = run_path(str(program))
    done = []

    def answer(url):
        return lambda query, body: done.append((url, body)) or Response(200, "")

    names["SERVICES"].update({url: answer(url) for url in ("http://a/do", "http://a/undo", "http://b/do")})
    names["test_it"]()
    assert done[:2] == [("http://a/do", b'{"colour": "blue"}'), ("http://b/do", b"3")]
    assert ("http://a/undo", b'{"colour": "blue"}') in done


def test_a_workflow() -> None:
    arguments = '[["ap\\"ple", 3], {}]'
    custom = json.dumps({"name": "order", "service": "my shop", "arguments": arguments})
    lines = [*as_test({**SAGA, "type": "workflow", "custom_data": custom})]
    assert "from service import order  # or wherever it is" in lines
    assert lines[-1] == (
        "    testing.everywhere(order, 'ap\"ple', 3, fresh=fresh, check=check, services=SERVICES)"
    )
    compile("\n".join(lines), "test.py", "exec")


@pytest.mark.parametrize("name", ['order;print("x");"""#', "import", "", 3])
def test_the_name_of_a_function_does_not_become_code(name) -> None:
    custom = json.dumps({"name": name, "service": "shop", "arguments": "[[], {}]"})
    with pytest.raises(NotTestable, match="not valid in Python"):
        list(as_test({**SAGA, "type": "workflow", "custom_data": custom}))


def test_an_id_does_not_declare_an_encoding(tmp_path) -> None:
    program = tmp_path / "test.py"
    hostile = {"gid": "coding:utf-7", "rollback_reason": "+AAo-injected = 1 #"}
    program.write_text("\n".join(as_test(SAGA | hostile)))
    assert "injected" not in run_path(str(program))


@pytest.mark.parametrize("custom", ["", "[]", '{"name": "order"}'])
def test_a_workflow_of_another_client_cannot_be_tested(custom: str) -> None:
    with pytest.raises(NotTestable, match="not started by the Python library"):
        list(as_test({**SAGA, "type": "workflow", "custom_data": custom}))


def test_others_cannot_be_tested() -> None:
    with pytest.raises(NotTestable, match="Only sagas and workflows"):
        list(as_test({**SAGA, "type": "tcc"}))


def step(**fields):
    return {"calls": [CALLS[1] | fields]}


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"custom_data": '{"results": true}'}, "passes results"),
        ({"custom_data": '{"concurrent": true}'}, "concurrently"),
        ({"concurrent": True}, "concurrently"),
        ({"check_backs": ["01"]}, "check-back"),
        ({"protocol": "json-rpc"}, "JSON-RPC"),
        ({"calls": []}, "no longer kept"),
        (step(op="then"), "follow-up calls"),
        (step(url=""), "without an action"),
        (step(url="pay:50051/shop.Wallet/Pay"), "a gRPC method"),
        (step(payload="1234", is_binary=True), "a binary payload"),
        (step(payload="amount=3"), "is not JSON"),
        (step(payload=""), "empty or null"),
        (step(payload="[NaN]"), "does not fit into a float"),
        (step(payload="[1e999]"), "does not fit into a float"),
        (step(payload="[0.10000000000000000001]"), "does not fit into a float"),
    ],
)
def test_a_saga_whose_test_would_make_other_calls(fields, why) -> None:
    with pytest.raises(NotTestable, match=why):
        list(as_test(SAGA | fields))


@pytest.mark.slow
def test_a_workflow_that_received_an_event_and_has_a_name_of_the_test(tmp_path, monkeypatch) -> None:
    (tmp_path / "exported_shop.py").write_text(
        "from quorumlog import Workflows\n"
        "@Workflows('shop').workflow\n"
        "async def check(run, price): assert (price, await run.event('paid')) == (1.5, 7)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    workflow = {
        "type": "workflow",
        "custom_data": json.dumps({"name": "check", "service": "exported_shop", "arguments": "[[1.50], {}]"}),
        "timeline": [ATTEMPT | {"result": "done", "detail": "event"}],
    }
    text = "\n".join(as_test(SAGA | workflow | step(url="paid")))
    program = tmp_path / "test.py"
    program.write_text(text)
    with pytest.raises(ValueError, match="an event"):
        run_path(str(program))["test_it"]()
    program.write_text(text.replace("'paid': ...", "'paid': 7"))
    run_path(str(program))["test_it"]()

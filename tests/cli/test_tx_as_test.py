"""A transaction that went wrong becomes a test that runs."""

from __future__ import annotations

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

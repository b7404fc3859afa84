"""`-o text-json`: keys and values are text, and binary data survives."""

import base64
import io
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog._text.printable import printable
from quorumlog_cli.console.output import Output
from tests.cli.helpers import ok, quorumlog


def printed(value: object, output_format: str = "text-json") -> str:
    stream = io.BytesIO()
    Output(output_format, is_hex=False, stream=stream).json(value)
    return stream.getvalue().decode().removesuffix("\n")


@pytest.mark.parametrize(
    ("data", "shown"),
    [
        ("订单 é".encode(), '"订单 é"'),
        (b'a"\\\n', r'"a\"\\\n"'),
        ("\x1b[2J\x7f\x9b\u202e".encode(), r'"\u001b[2J\u007f\u009b\u202e"'),
        (b"\xff", '{"base64":"/w=="}'),
        (b"a\0", '{"base64":"YQA="}'),
    ],
)
def test_text_and_binary_data(data: bytes, shown: str) -> None:
    assert printed([data]) == f"[{shown}]"
    assert printed([data], "json") == f'["{base64.b64encode(data).decode()}"]'


@given(st.binary() | st.text().map(str.encode))
def test_all_bytes_survive_and_none_acts_on_a_terminal(data: bytes) -> None:
    line = printed(data)
    found = json.loads(line)
    assert (found.encode() if isinstance(found, str) else base64.b64decode(found["base64"])) == data
    assert printable(line) == line


def test_the_commands_that_print_keys(etcd: str, key: str) -> None:
    def answer(*arguments: str | bytes):
        return json.loads(ok(quorumlog(*arguments, "-o", "text-json", endpoints=etcd)))

    binary = {"base64": "/w=="}
    lease = answer("lease", "grant", "600")["id"]
    answer("put", key, b"\xff", "--lease", lease)
    assert answer("lease", "status", lease)["keys"] == [key]
    assert answer("get", key)["kvs"][0]["value"] == binary
    assert answer("put", key, "é", "--prev-kv")["prev_kv"]["value"] == binary
    (response,) = answer("txn", "--then", f"get {key}")["responses"]
    assert response["Response"]["response_range"]["kvs"][0]["value"] == "é"
    assert answer("del", key, "--prev-kv")["prev_kvs"][0]["key"] == key

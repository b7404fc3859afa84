"""Programs get keys and values byte for byte, and terminals get nothing that acts on them."""

import io

import pytest

from quorumlog_cli.console.exits import complain
from quorumlog_cli.console.output import Output

HOSTILE = b"\x1b]0;title\x07 \xff\x9b2J\nnext line"
SHOWN = rb"\x1b]0;title\x07 \xff\x9b2J" + b"\nnext line"


class Terminal(io.BytesIO):
    def isatty(self) -> bool:
        return True


def test_keys_and_values() -> None:
    assert Output("simple", is_hex=False, stream=io.BytesIO()).text(HOSTILE) == HOSTILE
    assert Output("simple", is_hex=False, stream=Terminal()).text(HOSTILE) == SHOWN


def test_names_and_messages() -> None:
    stream = io.BytesIO()
    output = Output("table", is_hex=False, stream=stream)
    output.line("member \x1b[2J")
    output.table(("NAME", "ROLE"), [("n\r1", "leader")])
    assert stream.getvalue() == b"member \\x1b[2J\nNAME  ROLE\nn\\r1  leader\n"


def test_columns_are_aligned_by_their_width_in_a_terminal() -> None:
    stream = io.BytesIO()
    Output("table", is_hex=False, stream=stream).table(("KEY", "N"), [("订单号", "1"), ("e\u0301", "2")])
    assert stream.getvalue().decode().splitlines() == ["KEY     N", "订单号  1", "e\u0301       2"]


def test_complaints(capsys: pytest.CaptureFixture[str]) -> None:
    complain("quorumlog get", "refused: \x1b[2J\nquorumlog get: OK")
    assert capsys.readouterr().err == "quorumlog get: refused: \\x1b[2J\\nquorumlog get: OK\n"


@pytest.mark.parametrize("output_format", ["json", "text-json"])
def test_a_list_of_keys_is_encoded_like_any_other_value(output_format):
    texts = [
        b"",
        b"\0",
        b"\x7f",
        bytes(range(1, 32)),
        b'"\\/',
        b"\xff",
        "é\x85\u2028\u202e\U0001f600".encode(),
    ]
    for text in texts:
        value = {"kvs": [{"key": text, "lease": -(2**63)}], "id": 2**64 - 1, "more": True}
        stream = io.BytesIO()
        for is_list in (False, True):
            Output(output_format, is_hex=False, stream=stream).json(value, is_list_of_keys=is_list)
        plain, compiled = stream.getvalue().decode().splitlines()
        assert plain == compiled and compiled.isprintable()

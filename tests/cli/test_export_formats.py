"""The files that `import` reads: an export, and the output of etcdctl and of Consul."""

import io
import json
import tracemalloc
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.client import KeyValue
from quorumlog._text import files
from quorumlog_cli.exports import formats, json_stream
from quorumlog_cli.exports.formats import Reader
from quorumlog_cli.exports.json_stream import InvalidFile
from tests.support.saved_text import SAVED

PAIRS = [(b"user", b"name"), ("é".encode(), b"\xff"), (b"z", b"")]
EXPORT = """\
{"quorumlog_export":1,"revision":7}
{"key":"user","value":"name"}
{"key":"é","value":{"base64":"/w=="}}
{"key":"z","value":""}
{"end":true}
"""
ETCDCTL = (
    '{"header":{"cluster_id":14841639068965178418,"revision":7},"kvs":[{"key":"dXNlcg==","create_revision":2,'
    '"mod_revision":2,"version":1,"value":"bmFtZQ=="},{"key":"w6k=","value":"/w=="},{"key":"eg=="}],"count":3}\n'
)
CONSUL = """\
[
\t{
\t\t"key": "user",
\t\t"flags": 0,
\t\t"value": "bmFtZQ=="
\t},
\t{"key": "é", "flags": 0, "value": "/w=="},
\t{"key": "z", "flags": 0, "value": ""}
]
"""
FILES = pytest.mark.parametrize("text", [EXPORT, ETCDCTL, CONSUL], ids=["export", "etcdctl", "consul"])
DATA = st.binary() | st.text().map(str.encode)


def entries(data: str | bytes, piece_bytes: int = files.PIECE_BYTES) -> list[formats.Entry]:
    with patch.object(files, "PIECE_BYTES", piece_bytes):
        return list(Reader(io.BytesIO(data.encode() if isinstance(data, str) else data)).entries())


def pairs(data: str | bytes, piece_bytes: int = files.PIECE_BYTES) -> list[tuple[bytes, bytes]]:
    return [(entry.key, entry.value) for entry in entries(data, piece_bytes)]


@given(st.lists(st.tuples(DATA.filter(bool), DATA, st.integers(-(2**63), 2**63 - 1))), st.integers(1, 99))
def test_what_is_written_is_read(kvs: list[tuple[bytes, bytes, int]], piece_bytes: int) -> None:
    lines = [formats.entry_line(KeyValue(key, value, 1, 1, 1, lease), 60, 2, 3) for key, value, lease in kvs]
    text = "\n".join([formats.first_line(1), *lines, formats.LAST_LINE])
    assert entries(text, piece_bytes) == [(line, *kv) for line, kv in enumerate(kvs, start=2)]


@FILES
def test_files_as_people_save_them(text: str) -> None:
    edited = [
        text.replace("\n", "\r"),
        text.replace('":', '":\u00a0'),
        text.replace('"}', '",}').replace("}\n]", "},\n]"),
        f"```json\n{text}```\n",
        f"# {'a long comment ' * 9}\n{text}// another",
    ]
    for data in (text, text.encode("utf-16-le"), *edited, *(save(text) for save in SAVED.values())):
        assert pairs(data) == pairs(data, piece_bytes=1) == PAIRS


def test_files_as_other_tools_leave_them() -> None:
    lines = EXPORT.splitlines(keepends=True)
    assert pairs("".join(lines[1:-1])) == PAIRS  # grep
    assert sorted(pairs("".join(sorted(lines)))) == sorted(PAIRS)
    assert pairs(f"{EXPORT}\ufeff{EXPORT}{CONSUL}") == PAIRS * 3  # cat
    assert pairs("".join(json.dumps(json.loads(line), indent=2) for line in lines)) == PAIRS  # jq .
    assert pairs(json.dumps(json.loads(ETCDCTL), indent=2, sort_keys=True)) == PAIRS
    assert pairs('{"header":{"revision":1}}') == pairs("[]") == []


@FILES
def test_a_file_that_is_cut_anywhere_is_refused(text: str) -> None:
    data = text.rstrip().encode()
    for size in range(len(data)):
        with pytest.raises(InvalidFile):
            entries(data[:size])


def test_a_truncated_export_is_not_completed_by_the_next() -> None:
    with pytest.raises(InvalidFile, match="truncated"):
        entries(EXPORT.removesuffix('{"end":true}\n') + EXPORT)


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b'{"key":"k"}', 'column 1: "value" is missing'),
        (b'{"key":"","value":"secret"}', "the key is empty"),
        (b'{"key":"k","vaule":"secret"}', "unknown field \"vaule\": did you mean 'value'"),
        (b'{"key":"k","value":"secret","value":""}', "occurs twice"),
        (b'{"key":"k","value":8080}', "must be a string"),
        (b'{"key":"k","value":{"a":"secret"}}', "must be a string"),
        (b'{"key":"k","value":secret}', "column 20: expected a string"),
        (b'{"key":"k","value":{"base64":"secret!"}}', "not valid base64"),
        (b'{"key":"k","value":"secret\xe9"}', "save the file as UTF-8"),
        (b'{"key":"k","value":"secret}', "not closed"),
        (b'{"key":"k","value":"secret"', "expected ',' or '}'"),
        (b'{"key":"k","value":"C:\\secret"}', "invalid escape"),
        (b'{"key":"k","value":"\tsecret"}', "control character as \\t"),
        ('{"key":"k","value":“secret”}'.encode(), "typographic quote"),
        (b'{"header":{"lease":"1","ttl_s":-1}}', "whole number from 0"),
        (b'{"header":{"lease":"1","ttl_s":60,"cluster":1}}', '"cluster" must be a hexadecimal'),
        (b'{"header":{"lease":"1","ttl_s":"60"}}', "whole number from 0"),
        (b'{"header":{"lease":"1","ttl_s":9000000001}}', "whole number from 0"),
        (b'{"header":{"lease":"1","ttl":60}}', '"ttl_s" is missing'),
        (b'{"key":"k","value":"","ttl_s":60}', 'needs a "lease"'),
        (b'{"key":"k","value":"","lease":"1","ttl_s":"60"}', "whole number from 0"),
        (b'{"key":"k","value":"","lease":"1","revision":-1}', "whole number from 0"),
        (b'{"key":"k","value":"","lease":12}', "hexadecimal"),
        (b'{"key":"k","value":"","lease":"ffffffffffffffff"}', "64 bits"),
        (b'{"key":"k","value":"","end":true}', "do not belong together"),
        (b'{"quorumlog_export":2,"new":1}', "no other version"),
        (b'[{"quorumlog_export":1}]', "must not be in an array"),
        (b"k=secret", "expected JSON from"),
        (b'{"header":' + b"[" * 5000, "nested too deeply"),
        # Each of these would be valid, and give other keys or values than were meant.
        (b'[{"key":"user","value":"name"}]', '"flags" is missing'),
        (b'{"key":"user","flags":0,"value":"bmFtZQ=="}', 'unknown field "flags"'),
        (b'{"key":"dXNlcg==","create_revision":2,"value":"bmFtZQ=="}', "unknown field"),
        (b'{"encoding":"text","kvs":[{"key":"user","value":"name"}]}', "text-json"),
        (b'{"kvs":[{"key":"dXNlcg=="}]}', "--keys-only"),
    ],
    ids=lambda argument: argument if isinstance(argument, str) else "",
)
def test_an_error_names_its_line_and_no_value(line: bytes, reason: str) -> None:
    good = b'{"key":"a","value":"b"}'
    for end, piece_bytes in ((b"\n", 1000), (b"\r\n", 5), (b"\r", 7)):
        with pytest.raises(InvalidFile, match=r"^line 102, ") as raised:
            entries(end.join([good, *[b""] * 100, line, good]), piece_bytes)
        assert reason in str(raised.value) and "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("text", "note"),
    [
        (CONSUL.replace('"flags": 0', '"flags": 42'), "flags are not imported"),
        (CONSUL.replace('"flags": 0', '"flags": 0, "namespace": "team"'), "namespaces"),
        (ETCDCTL.replace('"count"', '"more":true,"count"'), "--limit"),
    ],
    ids=["flags", "namespace", "limit"],
)
def test_what_is_lost_is_noted(text: str, note: str) -> None:
    reader = Reader(io.BytesIO(text.encode()))
    assert len(list(reader.entries())) == 3
    (found,) = reader.notes
    assert note in found


def test_an_endless_string_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_stream, "STRING_CHARACTERS_MAX", 1000)
    with pytest.raises(InvalidFile, match="longer than"):
        entries('{"key":"' + "k" * 5000, piece_bytes=100)


@pytest.mark.slow
def test_one_large_document_is_read_in_bounded_memory() -> None:
    entry = b'{"key":"a2V5","value":"%s"}' % (b"AAAA" * 25_000)
    file = io.BytesIO(b'{"kvs":[%s]}' % b",".join([entry] * 200))
    tracemalloc.start()
    try:
        assert sum(1 for _ in Reader(file).entries()) == 200
        assert tracemalloc.get_traced_memory()[1] < 5_000_000
    finally:
        tracemalloc.stop()

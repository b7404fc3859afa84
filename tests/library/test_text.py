"""Words, durations and files as people type and save them."""

import io
import json
import tomllib
from collections.abc import Callable
from datetime import datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog._text.durations import duration_s
from quorumlog._text.files import decoded, decoded_lines, parse
from quorumlog._text.times import time
from quorumlog._text.words import plain, split_list, split_pair, unquoted
from tests.support.saved_text import SAVED


@pytest.mark.parametrize(
    "text", ["10s", "10 s", "10S", " 10\u00a0s\r\n", "10 sec", "10000ms", "0.5s 9.5s", "10."]
)
def test_ten_seconds(text: str) -> None:
    assert duration_s(text, plain_s=1.0) == 10


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("1h", 3600),
        ("1h30m", 5400),
        ("2 H 10 MIN", 7800),
        ("1d", 86_400),
        ("500ms", 0.5),
        (".5m", 30),
        ("0", 0),
    ],
)
def test_durations(text: str, seconds: float) -> None:
    assert duration_s(text) == seconds


@pytest.mark.parametrize(
    "text", ["", "s", "-1s", "1x", "1 30m", "1h30", "1,5s", "1m s", "1e3s", "nan", "1sm", "१s"]
)
def test_no_durations(text: str) -> None:
    with pytest.raises(ValueError, match="is not a duration: write"):
        duration_s(text)


def test_a_number_may_need_a_unit() -> None:
    assert duration_s("5", plain_s=3600) == 18_000
    with pytest.raises(ValueError, match="'5' has no unit: write"):
        duration_s("5")


@given(st.text(alphabet="0123456789. hms\u00a0"))
def test_any_text_is_a_duration_or_not(text: str) -> None:
    try:
        assert duration_s(text, plain_s=1.0) >= 0
    except ValueError as error:
        assert repr(text) in str(error)


@pytest.mark.parametrize(
    "text",
    [
        "a:1,b:2",
        " a:1, b:2,",
        "a:1\r\nb:2\r\n\r\n",
        "\ufeffa:1\u00a0,,\u200bb:2",
    ],
)
def test_lists(text: str) -> None:
    assert split_list(text) == ["a:1", "b:2"]


def test_what_is_inside_a_word_stays() -> None:
    assert plain("\ufeff a\u00a0b \t") == "a\u00a0b"
    assert plain("“a”") == "“a”"


TEXT = '{"a": "é,]"}\n{"b": 2}\n'


@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_files(save: Callable[[str], bytes]) -> None:
    data = save(TEXT)
    assert decoded(data).split() == TEXT.split()
    lines = "".join(decoded_lines(io.BytesIO(data), 100))
    assert lines == decoded(data)


@given(st.text(alphabet="a\né\u0a0d\u010a\U0001f600"))
def test_lines_of_utf16(text: str) -> None:
    """Some characters have a byte like that of a line end."""
    for encoding in ("utf-16-le", "utf-16-be"):
        found = list(decoded_lines(io.BytesIO(("\ufeff" + text).encode(encoding)), 1000))
        assert found == text.splitlines(keepends=True)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_line_without_end_is_not_read_to_its_end(encoding: str) -> None:
    file = io.BytesIO(("a" * 1_000_000).encode(encoding))
    *_, last = decoded_lines(file, 1000)
    assert len(last) > 1000 and file.tell() < 300_000


def test_bytes_that_are_no_text_stay() -> None:
    assert decoded(b"a\xff\xfe", "surrogateescape") == "a\udcff\udcfe"


@pytest.mark.parametrize(
    ("data", "says"),
    [("a\nbé".encode("cp1252"), "not UTF-8 text, because of line 2"), (b"\xff\xfea", "not valid UTF-16")],
)
def test_other_encodings(data: bytes, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        decoded(data)


def test_blanks_and_commas_that_parsers_refuse() -> None:
    assert parse(json.loads, '{"a":\u00a0[1, 2,\n],}') == {"a": [1, 2]}
    assert parse(json.loads, '{"a": ",]\u00a0",}') == {"a": ",]\u00a0"}
    assert parse(tomllib.loads, "a\u00a0= '\u00a0' # it's\nb = [1,]") == {"a": "\u00a0", "b": [1]}
    with pytest.raises(json.JSONDecodeError, match="column 7"):
        parse(json.loads, '{"a": x,}')


@pytest.mark.parametrize(
    "text",
    [
        "2026-01-31T18:30",
        "2026-01-31 18.30",
        "2026-01-31t18.30.00",
        " 2026-01-31 18:30:00.0\r\n",
        "20260131T1830",
    ],
)
def test_half_past_six(text: str) -> None:
    assert time(text) == datetime(2026, 1, 31, 18, 30)


def test_times_with_a_zone() -> None:
    assert time("2026-01-31 9.05z") == time("2026-01-31T10:05:00+01:00")


@pytest.mark.parametrize(
    "text", ["", "2026-01-31 18.5", "2026-01-31 18,30", "31.01.2026", "18:30", "1767225600"]
)
def test_no_times(text: str) -> None:
    with pytest.raises(ValueError):
        time(text)


def test_quotes_around_a_word() -> None:
    words = ["a", '"a"', " 'a'\r\n", "\u201ca\u201d", "\u201ea\u201c", '" a "']
    assert set(map(unquoted, words)) == {"a"}
    assert [unquoted(text) for text in ('"', "", "\"a'", 'a"b')] == ['"', "", "\"a'", 'a"b']


def test_names_with_values() -> None:
    assert split_pair(" n1 = http://a/?b=c ") == ("n1", "=", "http://a/?b=c")
    assert split_pair("n1 ") == ("n1", "", "")

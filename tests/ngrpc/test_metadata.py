"""Metadata, deadlines and status messages survive the conversion to headers and back."""

import grpc
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ngrpc.rpc.metadata import from_headers, parse_timeout, timeout_header, to_headers
from ngrpc.status import CODES, StatusCode, message_header, message_of, number_of, parse_status_header

KEYS = st.from_regex(r"[a-z][0-9a-z_.]{0,8}", fullmatch=True)
TEXTS = st.text(st.characters(min_codepoint=0x20, max_codepoint=0x7E))


@given(st.lists(st.tuples(KEYS, TEXTS) | st.tuples(KEYS.map("{}-bin".format), st.binary())))
def test_metadata_arrive_as_they_were(metadata: list[tuple[str, str | bytes]]) -> None:
    metadata = [pair for pair in metadata if pair[0] != "te"]
    assert from_headers(to_headers(metadata)) == tuple(metadata)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("Upper", "x"),
        ("", "x"),
        (":path", "/"),
        ("kéy", "x"),
        ("grpc-status", "0"),
        ("content-type", "text/plain"),
        ("key", "line\nbreak"),
        ("key", "é"),
        ("key", b"\xff"),
    ],
)
def test_invalid_metadata_is_refused(key: str, value: str | bytes) -> None:
    with pytest.raises(ValueError, match="metadata"):
        to_headers([(key, value)])


def test_a_number_is_no_metadata() -> None:
    with pytest.raises(TypeError, match="the value of metadata key 'user-id' must be a str, not int"):
        to_headers([("user-id", 42)])  # type: ignore[list-item]


def test_headers_of_others() -> None:
    headers = [
        (b":status", b"200"),
        (b"grpc-encoding", b"gzip"),
        (b"grpc-status-details-bin", b"CAUSBG9vcHM"),
        (b"many-bin", b"YQ,Yg=="),
        (b"broken-bin", b"a"),
        (b"latin", b"\xe9"),
    ]
    assert from_headers(headers) == (
        ("grpc-status-details-bin", b"\x08\x05\x12\x04oops"),
        ("many-bin", b"a"),
        ("many-bin", b"b"),
        ("broken-bin", b"a"),
        ("latin", "é"),
    )


@given(st.floats(0, 1e12))
def test_a_timeout_is_never_longer_and_hardly_shorter(timeout_s: float) -> None:
    header = timeout_header(timeout_s)
    assert len(header) <= 9
    read_s = parse_timeout(header)
    assert read_s <= timeout_s * (1 + 1e-12)
    assert read_s >= min(timeout_s * (1 - 1e-5), 99_999_999 * 3600.0) - 1e-9


@pytest.mark.parametrize(
    ("timeout_s", "header"),
    [
        (-1, b"0n"),
        (0, b"0n"),
        (0.05, b"50000000n"),
        (5, b"5000000u"),
        (86_400, b"86400000m"),
        (1e15, b"99999999H"),
    ],
)
def test_timeouts_as_headers(timeout_s: float, header: bytes) -> None:
    assert timeout_header(timeout_s) == header


@pytest.mark.parametrize(
    "header", [b"", b"5", b"S", b"-1S", b"1.5S", b"123456789S", b"5 S", b"5s", b"\xb25S"]
)
def test_bad_timeouts(header: bytes) -> None:
    with pytest.raises(ValueError, match="bad grpc-timeout"):
        parse_timeout(header)


@given(st.text())
def test_a_status_message_arrives_as_it_was(text: str) -> None:
    header = message_header(text)
    assert all(0x20 <= byte <= 0x7E for byte in header)
    assert message_of(header) == text


def test_a_status_message_with_half_a_character() -> None:
    assert message_of(message_header("a\ud800b")) == "a?b"


@pytest.mark.parametrize("text", ["x" * 20_000, "%" * 20_000, "€" * 20_000])
def test_a_long_status_message_is_cut_where_it_can_be(text: str) -> None:
    header = message_header(text)
    assert 6_900 < len(header) <= 7_000
    assert message_of(header).rstrip("\ufffd") == text[: len(message_of(header).rstrip("\ufffd"))]


def test_status_codes_are_those_of_grpcio() -> None:
    assert {code.name: code.value for code in StatusCode} == {
        code.name: code.value for code in grpc.StatusCode
    }
    assert {parse_status_header(b"%d" % number) for number in CODES} == set(StatusCode)


@pytest.mark.parametrize("header", [b"", b"17", b"-1", b"00", b"x", b"9" * 10_000])
def test_a_status_that_nobody_knows(header: bytes) -> None:
    assert parse_status_header(header) is StatusCode.UNKNOWN


@pytest.mark.parametrize(
    ("code", "number"),
    [
        (StatusCode.NOT_FOUND, 5),
        (grpc.StatusCode.NOT_FOUND, 5),
        (5, 5),
        (99, 2),
        (None, 2),
        ("x", 2),
        ((), 2),
    ],
)
def test_the_number_of_a_code(code: object, number: int) -> None:
    assert number_of(code) == number

"""The two headers are read as W3C Trace Context says."""

import pytest

from quorumlog._protocol.trace_context import TraceContext, read_trace, with_trace
from tests.library.tracing.conftest import OTHER, PARENT, TRACE_ID

IDS = PARENT[3:-3]


@pytest.mark.parametrize(
    ("given", "sent"),
    [
        (PARENT, PARENT),
        (f" \t{PARENT} ", PARENT),
        (f"00-{IDS}-00", f"00-{IDS}-00"),
        (f"00-{IDS}-ff", f"00-{IDS}-03"),
        (f"cc-{IDS}-01", PARENT),
        (f"cc-{IDS}-01-what-the-future-adds", PARENT),
    ],
)
def test_a_valid_parent_is_passed_on_in_version_00(given: str, sent: str) -> None:
    trace = read_trace({"traceparent": given})
    assert (trace, trace.trace_id) == (TraceContext(sent), TRACE_ID)


@pytest.mark.parametrize(
    "given",
    [
        *(None, 7, "", PARENT.upper(), PARENT[:-1], f"{PARENT}\n", f"{PARENT}-more", f"{PARENT},{OTHER}"),
        *(f"ff-{IDS}-01", f"cc-{IDS}-01.more", f"cc-{IDS}-01-more,{OTHER}"),
        *(f"00-{'0' * 32}-00f067aa0ba902b7-01", f"00-{TRACE_ID}-{'0' * 16}-01"),
    ],
)
def test_an_invalid_parent_is_ignored_with_its_state(given: object) -> None:
    assert read_trace({"traceparent": given, "tracestate": "a=1"}) is None


def members(count: int, size: int, key: str = "k") -> str:
    return ",".join(f"{key}{number:02}=".ljust(size, "x") for number in range(count))


STATES = {
    "spaces and empty members": (" a=1 ,,\tt@v= x y,", "a=1,t@v= x y"),
    "32 members": (members(32, 5), members(32, 5)),
    "33 members": (members(33, 5), ""),
    "512 characters": (members(3, 170), members(3, 170)),
    "too long": (members(6, 100), members(5, 100)),
    "long members go first": (
        f"{members(2, 200, 'l')},{members(2, 99)}",
        f"{members(1, 200, 'l')},{members(2, 99)}",
    ),
    **{text: (f"a=1,{text}", "") for text in ("a=2", "B=1", "b", "b=", "b=1=2", "b=é", "b=1\r\nHost: x")},
    "a long value": ("a=" + "x" * 257, ""),
    "no text": ([], ""),
}


@pytest.mark.parametrize("name", STATES)
def test_the_state_is_truncated_or_dropped_and_the_parent_stays(name: str) -> None:
    given, sent = STATES[name]
    assert read_trace({"traceparent": PARENT, "tracestate": given}) == (PARENT, sent)


def test_headers_of_the_user_win_and_get_no_state_of_another_trace() -> None:
    trace = TraceContext(PARENT, "a=1")
    assert with_trace({"TraceParent": OTHER}, trace) == {"TraceParent": OTHER}
    assert with_trace({"x": "y"}, trace) == {"x": "y", "traceparent": PARENT, "tracestate": "a=1"}

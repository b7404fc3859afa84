"""W3C Trace Context: the `traceparent` and `tracestate` headers, which identify a span in a trace.

The coordinator and the library store and forward them. Tracing must never fail a request, so invalid values
are ignored.
"""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

TRACEPARENT: Final = "traceparent"
TRACESTATE: Final = "tracestate"

STATE_MEMBERS_MAX: Final = 32
STATE_CHARACTERS_MAX: Final = 512
"""The length that the standard asks vendors to propagate. A longer `tracestate` is truncated."""
LONG_MEMBER_CHARACTERS: Final = 128
"""Longer members are the first to be dropped."""

_PARENT: Final = re.compile(
    r"(?!ff)(?P<version>[0-9a-f]{2})-(?P<ids>(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16})"
    r"-(?P<flags>[0-9a-f]{2})(?P<extension>-[^,]*)?"
)
_KNOWN_FLAGS: Final = 0x03
"""`sampled` and `random-trace-id`. The others must be sent as zero."""
_MEMBER: Final = re.compile(r"[a-z0-9][a-z0-9_*/@-]{0,255}=[\x20-\x2b\x2d-\x3c\x3e-\x7e]{1,256}")
_SPACE: Final = " \t"


class TraceContext(NamedTuple):
    """The values of the two headers. `read_trace` returns only valid version 00 contexts."""

    traceparent: str
    tracestate: str = ""

    @property
    def trace_id(self) -> str:
        return self.traceparent.split("-")[1]


def read_trace(carrier: Mapping[str, object]) -> TraceContext | None:
    """Return the context from lowercase headers or a JSON object, or None if it is missing or invalid."""
    parent = carrier.get(TRACEPARENT)
    match = _PARENT.fullmatch(parent.strip(_SPACE)) if isinstance(parent, str) else None
    if match is None or (match["version"] == "00" and match["extension"]):
        return None
    flags, state = int(match["flags"], 16) & _KNOWN_FLAGS, carrier.get(TRACESTATE)
    return TraceContext(
        f"00-{match['ids']}-{flags:02x}", _read_state(state) if isinstance(state, str) else ""
    )


def _read_state(text: str) -> str:
    """Return `tracestate` truncated to the limits, or "" if it is invalid."""
    members = [member for part in text.split(",") if (member := part.strip(_SPACE))]
    keys = {member.partition("=")[0] for member in members}
    if not len(keys) == len(members) <= STATE_MEMBERS_MAX or not all(map(_MEMBER.fullmatch, members)):
        return ""
    while len(state := ",".join(members)) > STATE_CHARACTERS_MAX:
        long = [member for member in members if len(member) > LONG_MEMBER_CHARACTERS]
        members.remove((long or members)[-1])
    return state


def trace_fields(trace: TraceContext | None) -> dict[str, str]:
    """Return a context as headers, or as fields of a JSON object."""
    if trace is None:
        return {}
    return trace._asdict() if trace.tracestate else {TRACEPARENT: trace.traceparent}


def with_trace(headers: Mapping[str, str], trace: TraceContext | None) -> Mapping[str, str]:
    """Return `headers` plus the trace context, unless the user already set either trace header."""
    if trace is None or any(name.lower() in (TRACEPARENT, TRACESTATE) for name in headers):
        return headers
    return {**headers, **trace_fields(trace)}

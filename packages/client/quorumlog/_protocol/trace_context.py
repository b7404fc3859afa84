"""W3C Trace Context: the headers `traceparent` and `tracestate`, which name a span of a distributed trace.

The coordinator and the library store and forward them. Tracing must never fail a request, so whatever is
invalid is ignored.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

TRACEPARENT: Final = "traceparent"
TRACESTATE: Final = "tracestate"

STATE_MEMBERS_MAX: Final = 32
STATE_CHARACTERS_MAX: Final = 512
"""What the standard asks everybody to propagate. A longer `tracestate` is truncated."""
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
    """The values of the two headers. `read_trace` returns only valid ones, of version 00."""

    traceparent: str
    tracestate: str = ""

    @property
    def trace_id(self) -> str:
        return self.traceparent.split("-")[1]


def read_trace(carrier: Mapping[str, object]) -> TraceContext | None:
    """Return the context in headers with lower-case names, or in a JSON object; None without a valid one."""
    parent = carrier.get(TRACEPARENT)
    found = _PARENT.fullmatch(parent.strip(_SPACE)) if isinstance(parent, str) else None
    if found is None or (found["version"] == "00" and found["extension"]):
        return None
    flags, state = int(found["flags"], 16) & _KNOWN_FLAGS, carrier.get(TRACESTATE)
    return TraceContext(
        f"00-{found['ids']}-{flags:02x}", _read_state(state) if isinstance(state, str) else ""
    )


def _read_state(text: str) -> str:
    """Return a `tracestate` within its limits; "" if it is invalid."""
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
    """Return `headers` with a context, unless the user has set one of its headers there."""
    if trace is None or any(name.lower() in (TRACEPARENT, TRACESTATE) for name in headers):
        return headers
    return {**headers, **trace_fields(trace)}

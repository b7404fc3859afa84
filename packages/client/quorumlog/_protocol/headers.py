"""The rules for the headers that go with calls to participants: `branch_headers`, and those of a relay.

The coordinator, the initiator and the relay all make such calls, so all apply these rules.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

HEADERS_BYTES_MAX: Final = 16 << 10
"""The total size of a new transaction's headers. By default, gRPC and Node.js accept no more."""

_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_VALUE: Final = re.compile(r"[^\x00-\x08\x0a-\x1f\x7f\ud800-\udfff]*")
_RESERVED: Final = frozenset(
    (
        "accept-encoding",
        "connection",
        "content-encoding",
        "content-length",
        "expect",
        "host",
        "keep-alive",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    )
)
"""The connection sets these headers, not the initiator of a transaction."""


def given_headers(headers: Mapping[str, str | None]) -> dict[str, str]:
    """Return the headers without those whose value is None, which the coordinator also leaves out."""
    return {name: value for name, value in headers.items() if value is not None}


def check_headers(headers: Mapping[Any, Any], what: str = "branch_headers") -> None:
    """Raise ValueError if these headers, which its message calls `what`, may not be sent to participants.

    The message shows no value, and no invalid name either: that may be a whole line with its credentials.
    """
    for name, value in headers.items():
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise ValueError(f"a key of {what} is not a valid header name")
        if name.lower() in _RESERVED or name.lower().startswith(("proxy-", "x-quorumlog-")):
            raise ValueError(f"{what} may not set {name}")
        if not isinstance(value, str):
            raise ValueError(f"the header {name} must be a string")
        if not _VALUE.fullmatch(value):
            raise ValueError(f"the header {name} has a line break or another control character")


def size_problem(headers: Mapping[str, str]) -> str:
    """Return why `branch_headers` are too large, or "". Only for a new transaction: stored ones go on."""
    size = sum(len(name) + len(value.encode()) for name, value in headers.items())
    return (
        f"branch_headers: {size} bytes are more than {HEADERS_BYTES_MAX}" if size > HEADERS_BYTES_MAX else ""
    )


def merged(defaults: Mapping[str, str], headers: Mapping[str, str]) -> dict[str, str]:
    """Return `headers`, and those of `defaults` that they do not override. Names are case-insensitive."""
    overridden = {name.lower() for name in headers}
    return {name: value for name, value in defaults.items() if name.lower() not in overridden} | dict(headers)

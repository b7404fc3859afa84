"""Rules for the headers sent to participants: `branch_headers` and a relay's headers.

The coordinator, the initiator and the relay all call participants, so they share these rules.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

HEADERS_BYTES_MAX: Final = 16 << 10
"""The maximum total size of the headers for one call, which is the default limit of gRPC and Node.js."""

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
"""Headers that belong to the connection, which an initiator may not set."""


def given_headers(headers: Mapping[str, str | None]) -> dict[str, str]:
    """Return the headers whose value is not None. The coordinator drops None values too."""
    return {name: value for name, value in headers.items() if value is not None}


def check_headers(headers: Mapping[Any, Any], what: str = "branch_headers") -> None:
    """Raise ValueError if the headers may not be sent to participants. `what` names them in the message.

    The message never includes a value or an invalid name, which could be a whole line with credentials.
    """
    for name, value in headers.items():
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise ValueError(f"a key of {what} is not a valid header name")
        if name.lower() in _RESERVED or name.lower().startswith(("proxy-", "x-quorumlog-")):
            raise ValueError(f"{what} may not set {name}")
        if not isinstance(value, str):
            raise ValueError(f"the {name} header must be a string")
        if not _VALUE.fullmatch(value):
            raise ValueError(f"the {name} header contains a line break or another control character")


def size_problem(headers: Mapping[str, str], what: str = "branch_headers") -> str:
    """Return an error message if headers are too large, or "". Stored transactions are exempt."""
    size = sum(len(name) + len(value.encode()) for name, value in headers.items())
    return f"{what}: {size} bytes exceeds {HEADERS_BYTES_MAX}" if size > HEADERS_BYTES_MAX else ""


def merged(defaults: Mapping[str, str], headers: Mapping[str, str]) -> dict[str, str]:
    """Merge `headers` over `defaults`, comparing names case-insensitively."""
    overridden = {name.lower() for name in headers}
    return {name: value for name, value in defaults.items() if name.lower() not in overridden} | dict(headers)

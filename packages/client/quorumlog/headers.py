"""The rules for `branch_headers`, which go with every call to a transaction's participants.

The coordinator and the initiator both make such calls, so both apply these rules.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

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
_SECRET_CHARACTERS_MIN: Final = 8
"""A shorter word, such as "Bearer" or "1", is no credential, and may occur in a text by chance."""


def given_headers(headers: Mapping[str, str | None]) -> dict[str, str]:
    """Return the headers without those whose value is None, which the coordinator also leaves out."""
    return {name: value for name, value in headers.items() if value is not None}


def redact(text: str, headers: Mapping[str, str]) -> str:
    """Return `text` without the words of the headers' values that may be credentials."""
    words = (word for value in headers.values() for word in value.split())
    for word in sorted(words, key=len, reverse=True):
        if len(word) >= _SECRET_CHARACTERS_MIN:
            text = text.replace(word, "***")
    return text


def check_headers(headers: Mapping[Any, Any]) -> None:
    """Raise ValueError if an initiator may not send these headers to participants.

    The message shows no value, and no invalid name either: that may be a whole line with its credentials.
    """
    for name, value in headers.items():
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise ValueError("a key of branch_headers is not a valid header name")
        if name.lower() in _RESERVED or name.lower().startswith(("proxy-", "x-quorumlog-")):
            raise ValueError(f"branch_headers may not set {name}")
        if not isinstance(value, str):
            raise ValueError(f"the header {name} must be a string")
        if not _VALUE.fullmatch(value):
            raise ValueError(f"the header {name} has a line break or another control character")

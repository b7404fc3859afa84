"""JSON in which keys and values are text: that of `-o text-json`, and of exports.

Text is a JSON string. Binary data, which is anything that is not UTF-8 or has a zero byte, is an object:
`{"base64":"/wA="}`. So no bytes are lost, and a program cannot take the one for the other.
"""

from __future__ import annotations

import binascii
from typing import Any, Final

BASE64_FIELD: Final = "base64"
ENCODING_FIELD: Final = "encoding"


def marked(value: Any) -> Any:
    """Add the encoding to a result with keys. A word such as "user" is valid base64 too: unmarked, `import`
    would take the result for etcdctl's output."""
    return {ENCODING_FIELD: "text", **value} if isinstance(value, dict) and "kvs" in value else value


def text_or_base64(data: bytes) -> str | dict[str, str]:
    try:
        if 0 not in data:
            return data.decode()
    except UnicodeDecodeError:
        pass
    return {BASE64_FIELD: binascii.b2a_base64(data, newline=False).decode()}

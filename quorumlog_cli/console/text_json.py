"""JSON in which keys and values are text: that of `-o text-json`, and of exports.

Text is a JSON string. Binary data, which is anything that is not UTF-8 or has a zero byte, is an object:
`{"base64":"/wA="}`. So no bytes are lost, and a program cannot take the one for the other.
"""

from __future__ import annotations

import binascii
import json
from typing import Any, Final

from kvstore.printable import printable_json

BASE64_FIELD: Final = "base64"
ENCODING_FIELD: Final = "encoding"


def dumps(value: Any) -> str:
    """Return `value`, which may contain bytes, as one line that is safe for a terminal."""
    if isinstance(value, dict) and "kvs" in value:
        # A word such as "user" is valid base64 too. Unmarked, `import` would take this for etcdctl's output.
        value = {ENCODING_FIELD: "text", **value}
    return printable_json(_ENCODER.encode(value))


def _text_or_base64(data: bytes) -> str | dict[str, str]:
    try:
        if b"\0" not in data:
            return data.decode()
    except UnicodeDecodeError:
        pass
    return {BASE64_FIELD: binascii.b2a_base64(data, newline=False).decode()}


_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=_text_or_base64)

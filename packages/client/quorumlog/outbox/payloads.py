"""The payload of a received message is stored in ASCII, which every database takes, and sent on in UTF-8."""

from __future__ import annotations

import json
import re
from typing import Final

from .names import consumer_of
from .table import Message

_NON_ASCII: Final = re.compile(r"[^\x00-\x7f]+")
_ESCAPES: Final = re.compile(
    r"""( (?: \\u d[89ab].. \\u d[c-f][0-9a-f]{2}  # a surrogate pair. UTF-8 has no lone surrogates
            | \\u (?!00[0-7]|d[89a-f]) [0-9a-f]{4} ){1,1000} )
      | \\.  # any other escape, such as that of a backslash""",
    re.X,
)


def as_stored(text: str) -> str:
    """Return valid JSON with an escape for each character that is not ASCII."""
    return text if text.isascii() else _NON_ASCII.sub(lambda found: json.dumps(found[0])[1:-1], text)


def as_sent(message: Message) -> str:
    """Return the body of a call. For a received message, it is never larger than the record was."""
    if not consumer_of(message.id) or message.metadata.verbatim:
        return message.payload
    return _ESCAPES.sub(lambda found: json.loads(f'"{found[1]}"') if found[1] else found[0], message.payload)

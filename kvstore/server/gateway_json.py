"""Converts the JSON gateway's replies to JSON, by protobuf's JSON mapping."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Final

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

WHOLE_BYTES_MAX: Final = 16 << 10
"""A larger message is converted field by field, so that other tasks can run in between."""

_encode: Final = json.JSONEncoder(separators=(",", ":")).encode


def pieces(message: Message) -> Iterator[str]:
    """Yield a message as JSON, in pieces that are quick to make. A small one is a single piece."""
    if message.ByteSize() <= WHOLE_BYTES_MAX:
        yield _whole(message)
        return
    before = "{"
    for field, value in message.ListFields():
        if field.message_type is None:
            yield before + _whole(type(message)(**{field.name: value}))[1:-1]
        elif isinstance(value, Message):
            yield f'{before}"{field.name}":'
            yield from pieces(value)
        else:
            for number, item in enumerate(value):
                yield "," if number else f'{before}"{field.name}":['
                yield from pieces(item)
            yield "]"
        before = ","
    yield "}"


def _whole(message: Message) -> str:
    return _encode(MessageToDict(message, preserving_proto_field_name=True))

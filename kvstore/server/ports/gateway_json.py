"""Converts the JSON gateway's replies to JSON, by protobuf's JSON mapping."""

from __future__ import annotations

from binascii import b2a_base64
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from orjson import dumps

WHOLE_BYTES_MAX: Final = 16 << 10
"""A larger message is converted field by field, so that other tasks can run in between."""


def pieces(message: Message, size_bytes: int) -> Iterator[bytes]:
    """Yield a message of this serialized size as JSON, in pieces that are quick to make. A small one is a
    single piece."""
    if size_bytes <= WHOLE_BYTES_MAX:
        yield dumps(_plain(message))
        return
    before = b"{"
    for field, value in message.ListFields():
        name, convert = _converter(field)
        yield b'%b"%b":' % (before, name.encode())
        if field.message_type is None:
            yield dumps(convert(value))
        elif isinstance(value, Message):
            yield from pieces(value, value.ByteSize())
        else:
            yield from _array_pieces(value)
        before = b","
    yield b"}"


def _array_pieces(messages: Iterable[Message]) -> Iterator[bytes]:
    """Like `pieces`, for at least one message."""
    before = b"["
    for message in messages:
        yield before
        yield from pieces(message, message.ByteSize())
        before = b","
    yield b"]"


def _plain(message: Message) -> dict[str, object]:
    """Like protobuf's `MessageToDict`, which works out anew for each value how to convert it."""
    plain = {}
    for field, value in message.ListFields():
        name, convert = _converter(field)
        plain[name] = convert(value)
    return plain


@cache
def _converter(field: FieldDescriptor) -> tuple[str, Callable[[Any], object]]:
    """Return the name of a field, and the function that converts its value. etcd's messages have only these
    types, and no maps."""
    names = {each.number: each.name for each in field.enum_type.values} if field.enum_type else {}
    converters: dict[int, Callable[[Any], object]] = {
        field.TYPE_MESSAGE: _plain,
        field.TYPE_BYTES: lambda value: b2a_base64(value, newline=False).decode(),
        field.TYPE_ENUM: lambda value: names.get(value, value),
        field.TYPE_BOOL: bool,
        **dict.fromkeys((field.TYPE_INT32, field.TYPE_UINT32), int),
        **dict.fromkeys((field.TYPE_INT64, field.TYPE_UINT64, field.TYPE_STRING), str),
    }
    convert = converters[field.type]
    return field.name, (lambda values: [*map(convert, values)]) if field.is_repeated else convert

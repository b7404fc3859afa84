"""Converts the JSON gateway's requests to protobuf, and its replies to JSON, by protobuf's JSON mapping."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import MessageToDict, ParseDict, ParseError
from google.protobuf.message import Message

from kvstore.errors import ApiError, Code

WHOLE_BYTES_MAX: Final = 16 << 10
"""A larger message is converted field by field, so that other tasks can run in between."""
ITEMS_MAX: Final = 50_000
"""The most objects and fields in a request. It bounds the time that parsing one can take."""
REASON_CHARACTERS_MAX: Final = 200
"""An error's reason is cut to this length, because the parser may quote a whole value."""

_BASE64: Final = re.compile(r"[A-Za-z0-9+/_-]*={0,2}")
_SPACE: Final = re.compile(r"\s*")
_encode: Final = json.JSONEncoder(separators=(",", ":")).encode


def parse(body: bytes, request_type: type[Message]) -> list[bytes]:
    """Return the serialized requests in a body, which has any number of JSON objects. Raises ApiError."""
    try:
        if body.count(b"{") + body.count(b",") > ITEMS_MAX:
            raise ValueError(f"it has more than {ITEMS_MAX} objects and fields")
        return [
            ParseDict(_checked(each, request_type.DESCRIPTOR), request_type()).SerializeToString()
            for each in _values(body.decode("utf-8-sig"))
        ]
    except (ValueError, TypeError, OverflowError, ParseError) as error:
        reason = str(error)[:REASON_CHARACTERS_MAX]
    except SystemError:  # how protobuf fails to encode a name
        reason = "it has a lone surrogate"
    except RecursionError:
        reason = "it is nested too deeply"
    raise ApiError(Code.INVALID_ARGUMENT, f"invalid JSON request: {reason}")


def _values(text: str) -> Iterator[Any]:
    decoder, position = json.JSONDecoder(), 0
    while (space := _SPACE.match(text, position)) and space.end() < len(text):
        value, position = decoder.raw_decode(text, space.end())
        yield value


def _checked(value: Any, descriptor: Any) -> dict[str, Any]:
    """Return an object without its unknown fields. Raises ValueError.

    `ParseDict` can ignore unknown fields, but then also ignores a misspelt operator of a comparison. And it
    decodes any text as base64, so a key that was not encoded would become another key.
    """
    if not isinstance(value, dict):
        raise ValueError(f"a {descriptor.name} must be an object")
    known = {}
    for name, each in value.items():
        field = descriptor.fields_by_name.get(name) or descriptor.fields_by_camelcase_name.get(name)
        if field is None or each is None:
            continue
        if field.message_type is not None:
            each = (
                [_checked(item, field.message_type) for item in each]
                if isinstance(each, list)
                else _checked(each, field.message_type)
            )
        elif field.type == FieldDescriptor.TYPE_BYTES and not _is_base64(each):
            raise ValueError(f"{name} must be encoded in base64")
        known[field.name] = each
    return known


def _is_base64(value: object) -> bool:
    if not isinstance(value, str):
        return False
    text = value.replace("\n", "").replace("\r", "")  # the command `base64` wraps long lines
    return len(text) % 4 == 0 and _BASE64.fullmatch(text) is not None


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

"""Parses the JSON gateway's requests and formats its replies, by protobuf's JSON mapping.

Parsing precedes authentication, so no body may cost much more than a put of the same size. Protobuf's own
`ParseDict` does not meet that: it is slow for each field, and its errors copy a wrong value at each level of
nesting. It also decodes any text as base64, and if it is told to ignore unknown fields, it ignores a misspelt
operator of a comparison too.
"""

from __future__ import annotations

import json
import re
from binascii import a2b_base64, b2a_base64
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache, partial
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from orjson import dumps

from kvstore.errors import ApiError, Code

ITEMS_MAX: Final = 50_000
"""The most objects, lists and fields in a body. It bounds the time and the memory that parsing takes."""
DEPTH_MAX: Final = 100
"""The deepest nesting of messages, as in protobuf's own parsers."""
NUMBER_CHARACTERS_MAX: Final = 40
"""The longest number: twice what 64 bits need. Conversion takes time quadratic in the length."""
REASON_CHARACTERS_MAX: Final = 200

_DECODER: Final = json.JSONDecoder(parse_int=str.encode, parse_float=str.encode)
"""Leaves numbers unconverted, as bytes."""
_SPACE: Final = re.compile(r"\s*")
_FROM_URL_SAFE: Final = bytes.maketrans(b"-_", b"+/")

WHOLE_BYTES_MAX: Final = 16 << 10
"""A larger message is converted field by field, so that other tasks can run in between."""


class _Field(NamedTuple):
    name: str
    oneof: str | None
    is_repeated: bool
    message_type: Any
    """None for a scalar, which `convert` converts."""
    convert: Callable[[Any], object]


def parse(body: bytes, request_type: type[Message]) -> list[bytes]:
    """Return the serialized requests in a body, which has any number of JSON objects. Raises ApiError."""
    descriptor = request_type.DESCRIPTOR
    try:
        if sum(map(body.count, b"{[,")) > ITEMS_MAX:
            raise ValueError(f"it has more than {ITEMS_MAX} objects, lists and fields")
        return [
            request_type(**_arguments(each, descriptor, 1)).SerializeToString()
            for each in _values(body.decode("utf-8-sig"))
        ]
    except UnicodeEncodeError:
        reason = "it has a lone surrogate"
    except ValueError as error:
        reason = str(error)[:REASON_CHARACTERS_MAX]
    except RecursionError:
        reason = "it is nested too deeply"
    raise ApiError(Code.INVALID_ARGUMENT, f"invalid JSON request: {reason}")


def _values(text: str) -> Iterator[object]:
    position = 0
    while True:
        space = _SPACE.match(text, position)
        if space is None or space.end() == len(text):
            return
        value, position = _DECODER.raw_decode(text, space.end())
        yield value


def _arguments(value: object, descriptor: Any, depth: int) -> dict[str, Any]:
    """Return the arguments for a message's constructor. Ignore unknown fields. Raises ValueError."""
    if not isinstance(value, dict):
        raise ValueError(f"a {descriptor.name} must be an object")
    if depth > DEPTH_MAX:
        raise ValueError("it is nested too deeply")
    fields = _fields_of(descriptor)
    arguments: dict[str, Any] = {}
    chosen: dict[str, str] = {}
    for key, given in value.items():
        if given is None or key not in fields:
            continue
        name, oneof, is_repeated, message_type, convert = fields[key]
        if oneof is not None and chosen.setdefault(oneof, name) != name:
            raise ValueError(f"{chosen[oneof]} and {name} exclude each other")
        if is_repeated and not isinstance(given, list):
            raise ValueError(f"{name} must be a list")
        if message_type is None:
            try:
                arguments[name] = [*map(convert, given)] if is_repeated else convert(given)
            except TypeError as expected:
                raise ValueError(f"{name} must be {expected}") from None
        elif is_repeated:
            arguments[name] = [_arguments(item, message_type, depth + 1) for item in given]
        else:
            arguments[name] = _arguments(given, message_type, depth + 1)
    return arguments


@cache
def _fields_of(descriptor: Any) -> Mapping[str, _Field]:
    """Return the fields of a message, by each of their names."""
    return {
        key: _Field(
            field.name,
            field.containing_oneof and field.containing_oneof.name,
            field.is_repeated,
            field.message_type,
            _converter_of(field),
        )
        for field in descriptor.fields
        for key in (field.name, field.camelcase_name)
    }


def _converter_of(field: Any) -> Callable[[Any], object]:
    """Return a function that converts a scalar, or raises a TypeError that says what it expects."""
    match field.type:
        case FieldDescriptor.TYPE_BYTES:
            return _bytes
        case FieldDescriptor.TYPE_STRING:
            return _string
        case FieldDescriptor.TYPE_BOOL:
            return _bool
        case FieldDescriptor.TYPE_ENUM:
            return partial(_enum, {each.name: each.number for each in field.enum_type.values})
        case _:  # etcd's requests have no fractions
            return _integer


def _bytes(value: object) -> bytes:
    if isinstance(value, str) and value.isascii():
        text = value.encode().translate(_FROM_URL_SAFE, b"\r\n")  # the command `base64` wraps long lines
        if not text.endswith(b"="):  # padding is optional from etcd 3.6 on
            text += b"=" * (-len(text) % 4)
        if len(text) % 4 == 0 and not text.endswith(b"==="):
            with suppress(ValueError):
                return a2b_base64(text, strict_mode=True)
    raise TypeError("encoded in base64")


def _string(value: object) -> str:
    if not isinstance(value, str):
        raise TypeError("a string")
    return value


def _bool(value: object) -> bool:
    if not isinstance(value, bool):
        raise TypeError("true or false")
    return value


def _enum(numbers: Mapping[str, int], value: object) -> int:
    if isinstance(value, str) and value in numbers:
        return numbers[value]
    try:
        return _integer(value)
    except TypeError:
        raise TypeError(f"one of {', '.join(numbers)}") from None


def _integer(value: object) -> int:
    """Accept a number with or without quotes, also in forms like 5.0 and 1e3."""
    if isinstance(value, bytes | str) and len(value) <= NUMBER_CHARACTERS_MAX:
        try:
            return int(value)
        except ValueError:
            with suppress(ValueError):
                if (number := float(value)).is_integer():
                    return int(number)
    raise TypeError("an integer")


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

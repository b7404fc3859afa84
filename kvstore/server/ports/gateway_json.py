"""Parses the JSON gateway's requests and formats its replies, using protobuf's JSON mapping.

Parsing precedes authentication, so no body may cost much more than a put of the same size. That rules out
protobuf's `ParseDict`: its per-field cost is high, and its errors copy an invalid value at each nesting
level. It also decodes any text as base64, and when it ignores unknown fields, it also ignores a misspelt
comparison operator.
"""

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
"""The maximum number of objects, lists and fields in a body. Bounds the time and memory spent parsing."""
DEPTH_MAX: Final = 100
"""The maximum nesting depth of messages, as in protobuf's own parsers."""
NUMBER_CHARACTERS_MAX: Final = 40
"""The maximum length of a number: twice what 64 bits need. Conversion takes time quadratic in the length."""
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
    """Return the serialized requests in a body, which holds any number of JSON objects. Raises ApiError."""
    descriptor = request_type.DESCRIPTOR
    try:
        if sum(map(body.count, b"{[,")) > ITEMS_MAX:
            raise ValueError(f"it has more than {ITEMS_MAX} objects, lists and fields")
        return [
            request_type(**_constructor_arguments(value, descriptor, 1)).SerializeToString()
            for value in _decode_values(body.decode("utf-8-sig"))
        ]
    except UnicodeEncodeError:
        reason = "it has a lone surrogate"
    except ValueError as error:
        reason = str(error)[:REASON_CHARACTERS_MAX]
    except RecursionError:
        reason = "it is nested too deeply"
    raise ApiError(Code.INVALID_ARGUMENT, f"invalid JSON request: {reason}")


def _decode_values(text: str) -> Iterator[object]:
    position = 0
    while True:
        space = _SPACE.match(text, position)
        if space is None or space.end() == len(text):
            return
        value, position = _DECODER.raw_decode(text, space.end())
        yield value


def _constructor_arguments(value: object, descriptor: Any, depth: int) -> dict[str, Any]:
    """Return the arguments for a message's constructor. Ignore unknown fields. Raises ValueError."""
    if not isinstance(value, dict):
        raise ValueError(f"a {descriptor.name} must be an object")
    if depth > DEPTH_MAX:
        raise ValueError("it is nested too deeply")
    fields = _field_table(descriptor)
    arguments: dict[str, Any] = {}
    chosen: dict[str, str] = {}
    for key, field_value in value.items():
        if field_value is None or key not in fields:
            continue
        name, oneof, is_repeated, message_type, convert = fields[key]
        if oneof is not None and chosen.setdefault(oneof, name) != name:
            raise ValueError(f"{chosen[oneof]} and {name} are mutually exclusive")
        if is_repeated and not isinstance(field_value, list):
            raise ValueError(f"{name} must be a list")
        if message_type is None:
            try:
                arguments[name] = [*map(convert, field_value)] if is_repeated else convert(field_value)
            except TypeError as expected:
                raise ValueError(f"{name} must be {expected}") from None
        elif is_repeated:
            arguments[name] = [_constructor_arguments(item, message_type, depth + 1) for item in field_value]
        else:
            arguments[name] = _constructor_arguments(field_value, message_type, depth + 1)
    return arguments


@cache
def _field_table(descriptor: Any) -> Mapping[str, _Field]:
    """Return the fields of a message, keyed by both snake_case and camelCase name."""
    return {
        key: _Field(
            field.name,
            field.containing_oneof and field.containing_oneof.name,
            field.is_repeated,
            field.message_type,
            _scalar_parser(field),
        )
        for field in descriptor.fields
        for key in (field.name, field.camelcase_name)
    }


def _scalar_parser(field: Any) -> Callable[[Any], object]:
    """Return a function that converts a scalar, or raises a TypeError that names the expected type."""
    match field.type:
        case FieldDescriptor.TYPE_BYTES:
            return _parse_bytes
        case FieldDescriptor.TYPE_STRING:
            return _parse_string
        case FieldDescriptor.TYPE_BOOL:
            return _parse_bool
        case FieldDescriptor.TYPE_ENUM:
            return partial(_parse_enum, {value.name: value.number for value in field.enum_type.values})
        case _:  # etcd's requests have no fractions
            return _parse_integer


def _parse_bytes(value: object) -> bytes:
    if isinstance(value, str) and value.isascii():
        text = value.encode().translate(_FROM_URL_SAFE, b"\r\n")  # the `base64` command wraps long lines
        if not text.endswith(b"="):  # padding is optional since etcd 3.6
            text += b"=" * (-len(text) % 4)
        if len(text) % 4 == 0 and not text.endswith(b"==="):
            with suppress(ValueError):
                return a2b_base64(text, strict_mode=True)
    raise TypeError("encoded in base64")


def _parse_string(value: object) -> str:
    if not isinstance(value, str):
        raise TypeError("a string")
    return value


def _parse_bool(value: object) -> bool:
    if not isinstance(value, bool):
        raise TypeError("true or false")
    return value


def _parse_enum(numbers: Mapping[str, int], value: object) -> int:
    if isinstance(value, str) and value in numbers:
        return numbers[value]
    try:
        return _parse_integer(value)
    except TypeError:
        raise TypeError(f"one of {', '.join(numbers)}") from None


def _parse_integer(value: object) -> int:
    """Accept a number with or without quotes, including forms like 5.0 and 1e3."""
    if isinstance(value, bytes | str) and len(value) <= NUMBER_CHARACTERS_MAX:
        try:
            return int(value)
        except ValueError:
            with suppress(ValueError):
                if (number := float(value)).is_integer():
                    return int(number)
    raise TypeError("an integer")


def pieces(message: Message, size_bytes: int) -> Iterator[bytes]:
    """Yield a message of `size_bytes` as JSON, in pieces that are cheap to build. A small message is a
    single piece."""
    if size_bytes <= WHOLE_BYTES_MAX:
        yield dumps(_to_dict(message))
        return
    separator = b"{"
    for field, value in message.ListFields():
        name, convert = _field_formatter(field)
        yield b'%b"%b":' % (separator, name.encode())
        if field.message_type is None:
            yield dumps(convert(value))
        elif isinstance(value, Message):
            yield from pieces(value, value.ByteSize())
        else:
            yield from _array_pieces(value)
        separator = b","
    yield b"}"


def _array_pieces(messages: Iterable[Message]) -> Iterator[bytes]:
    """Like `pieces`, for a non-empty list of messages."""
    separator = b"["
    for message in messages:
        yield separator
        yield from pieces(message, message.ByteSize())
        separator = b","
    yield b"]"


def _to_dict(message: Message) -> dict[str, object]:
    """Like protobuf's `MessageToDict`, but caches the converter of each field."""
    plain = {}
    for field, value in message.ListFields():
        name, convert = _field_formatter(field)
        plain[name] = convert(value)
    return plain


@cache
def _field_formatter(field: FieldDescriptor) -> tuple[str, Callable[[Any], object]]:
    """Return the name of a field, and the function that converts its value. etcd's messages have only these
    types, and no maps."""
    names = {constant.number: constant.name for constant in field.enum_type.values} if field.enum_type else {}
    converters: dict[int, Callable[[Any], object]] = {
        field.TYPE_MESSAGE: _to_dict,
        field.TYPE_BYTES: lambda value: b2a_base64(value, newline=False).decode(),
        field.TYPE_ENUM: lambda value: names.get(value, value),
        field.TYPE_BOOL: bool,
        **dict.fromkeys((field.TYPE_INT32, field.TYPE_UINT32), int),
        **dict.fromkeys((field.TYPE_INT64, field.TYPE_UINT64, field.TYPE_STRING), str),
    }
    convert = converters[field.type]
    return field.name, (lambda values: [*map(convert, values)]) if field.is_repeated else convert

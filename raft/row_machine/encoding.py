"""The text of a row's value. Digests are computed from it, so it must never change between releases.

JSON                for dicts, lists, strings, integers, booleans and None
a space and JSON    the same with floats or huge integers, written by Python's own encoder, since orjson
                    has no NaN, and has changed its format of floats before
# and tagged JSON   for any other value, and one that holds a container twice (replicas/encoding.py)
"""

import json
from collections.abc import Set
from typing import Any, Final

import orjson

from raft.replicas.encoding import TAGGED_DEPTH_MAX, dump, tag, untag

_EXACT: Final = b" "
_TAGGED: Final = b"#"
_MARKS: Final = frozenset(_EXACT + _TAGGED)
_SIMPLE: Final = frozenset({str, int, bool, type(None)})


def encode_row(value: object) -> tuple[bytes, Set[int]]:
    """Return the text of a value, and the ids of its mutable containers. Raises UnsupportedState."""
    ids: set[int] = set()
    form = _form_of(value, ids, TAGGED_DEPTH_MAX)
    if not form:
        try:
            return memoryview(orjson.dumps(value)).tobytes(), ids  # orjson's own object keeps 4 KiB
        except TypeError:
            form = _EXACT  # an integer of over 64 bits, or a lone surrogate
    if form == _EXACT:
        try:
            return _EXACT + dump(value), ids
        except ValueError:
            pass  # an integer of thousands of digits
    numbers: dict[int, int] = {}
    return _TAGGED + dump(tag(value, numbers, 0, None)), numbers.keys()


def _form_of(value: Any, ids: set[int], depth_max: int) -> bytes:
    """Return the first character that a value's text needs. Adds the ids of its dicts and lists to `ids`."""
    kind = type(value)
    if kind is dict:
        for key in value:
            if type(key) is not str:
                return _TAGGED
    elif kind is not list:
        return b"" if kind in _SIMPLE else _EXACT if kind is float else _TAGGED
    if id(value) in ids or not depth_max:
        return _TAGGED
    ids.add(id(value))
    form = b""
    for member in value.values() if kind is dict else value:
        if type(member) not in _SIMPLE:
            form = _form_of(member, ids, depth_max - 1) or form
            if form == _TAGGED:
                break
    return form


def decode_row(text: bytes) -> Any:
    """Invert `encode_row`. Raises MemoryError."""
    if text[0] in _MARKS:
        value = json.loads(text[1:].decode())
        return untag(value, []) if text.startswith(_TAGGED) else value
    try:
        return orjson.loads(text)
    except orjson.JSONDecodeError as error:  # the text is valid: this is how orjson reports a lack of memory
        raise MemoryError from error

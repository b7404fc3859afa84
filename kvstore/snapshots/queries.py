"""The queries with which a damaged member asks another for a value, and their replies (ADR 0045).

    query                              reply
    VALUE | length | CRC-32 | header   YES | header and value
          | key                        COMPACTED: a compaction has removed that version here
                                       NO: it is not applied here yet, or is damaged too
    IS_INTACT | index                  YES if the state here has reached that log index, and has no known
                                       damage. Otherwise NO

The reply to any other query is NO. These bytes are on the wire: never change them.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

from kvstore.mvcc.keys import HEADER_BYTES, unpack_header
from kvstore.storage.damage import ValueId

VALUE: Final = b"v"
IS_INTACT: Final = b"i"

YES: Final = b"y"
NO: Final = b"n"
COMPACTED: Final = b"c"

_VALUE_QUERY: Final = Struct(f">cII{HEADER_BYTES}s")
_INTACT_QUERY: Final = Struct(">cQ")


def intact_query(index: int) -> bytes:
    return _INTACT_QUERY.pack(IS_INTACT, index)


def queried_index(query: bytes) -> int | None:
    """The inverse of `intact_query`; None for any other query."""
    is_intact_query = len(query) == _INTACT_QUERY.size and query.startswith(IS_INTACT)
    return _INTACT_QUERY.unpack(query)[1] if is_intact_query else None


def value_query(value: ValueId) -> bytes:
    return _VALUE_QUERY.pack(VALUE, value.length, value.checksum, value.header) + value.key


def queried_value(query: bytes) -> ValueId | None:
    """The inverse of `value_query`; None for any other query."""
    if len(query) <= _VALUE_QUERY.size:
        return None
    kind, length, checksum, header = _VALUE_QUERY.unpack_from(query)
    if kind != VALUE or unpack_header(header)[1] <= 0:
        return None
    return ValueId(query[_VALUE_QUERY.size :], header, length, checksum)

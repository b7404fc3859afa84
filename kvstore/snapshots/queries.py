"""Member-to-member queries about the state, used mostly to repair damaged values (ADR 0045).

    query                              reply
    VALUE | length | CRC-32 | header   YES | header and value
          | key                        COMPACTED: a compaction has removed that version here
                                       NO: it is not applied here yet, or is damaged too
    IS_INTACT | index                  YES if this member has applied that log index, and has no known
                                       damage. Otherwise NO
    HAS_APPLIED | index                YES if this member has applied that log index, and BEHIND if not.
                                       NO if the state is unusable
    FITS_NEWEST_FORMAT                 YES if the state here has storage format 5, or is known to fit this
                                       member's quota and disk in that format. Otherwise NO

The reply to any other query is NO. These bytes are on the wire: never change them.
"""

from struct import Struct
from typing import Final

from kvstore.mvcc.keys import HEADER_BYTES, unpack_header
from kvstore.storage.damage import ValueId

VALUE: Final = b"v"
IS_INTACT: Final = b"i"
HAS_APPLIED: Final = b"a"
FITS_NEWEST_FORMAT: Final = b"f"

YES: Final = b"y"
NO: Final = b"n"
COMPACTED: Final = b"c"
BEHIND: Final = b"b"

_VALUE_QUERY: Final = Struct(f">cII{HEADER_BYTES}s")
_INDEX_QUERY: Final = Struct(">cQ")


def intact_query(index: int) -> bytes:
    return _INDEX_QUERY.pack(IS_INTACT, index)


def applied_query(index: int) -> bytes:
    return _INDEX_QUERY.pack(HAS_APPLIED, index)


def queried_index(query: bytes, kind: bytes) -> int | None:
    """Return the index of a query of this kind, IS_INTACT or HAS_APPLIED; None for any other query."""
    is_of_kind = len(query) == _INDEX_QUERY.size and query.startswith(kind)
    return _INDEX_QUERY.unpack(query)[1] if is_of_kind else None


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

"""Reads DER, the encoding of certificates and revocation lists, for fields that `ssl` does not expose."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

INTEGER: Final = 0x02
UTC_TIME: Final = 0x17
GENERALIZED_TIME: Final = 0x18
SEQUENCE: Final = 0x30
_LONG_FORM: Final = 0x80


def elements(encoded: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the content of each of the consecutive DER elements."""
    end = 0
    while end < len(encoded):
        tag, length = encoded[end : end + 2]
        start = end + 2
        if length & _LONG_FORM:
            start += length - _LONG_FORM
            length = int.from_bytes(encoded[end + 2 : start])
        end = start + length
        if end > len(encoded):
            raise ValueError("an element is cut off")
        yield tag, encoded[start:end]

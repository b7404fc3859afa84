"""The file format of bbolt: named buckets, each a B+ tree of keys and values, in pages of one size.

    part            fields, with their sizes in bytes
    --------------  -----------------------------------------------------------------------------------------
    page header     page number 8, kind 2, number of elements 2, number of further pages that it occupies 4
    meta page       header; magic 4, version 4, page size 4, flags 4, root page 8, sequence 8, page of the
                    free list 8, number of pages 8, transaction id 8; FNV-1a of these fields 8
    branch page     header; for each child: position 4, key size 4, page 8; then the keys
    leaf page       header; for each entry: flags 4, position 4, key size 4, value size 4; then each key,
                    followed by its value
    bucket          root page 8, sequence 8. If the root page is 0, a leaf page follows inline

Pages 0 and 1 are meta pages, and the valid one with the higher transaction id counts. Its root page begins a
tree whose values are the buckets. A position counts from the element that holds it. Numbers have the byte
order of the machine that wrote the file; only little endian is supported. No other page has a checksum.
"""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple

MAGIC: Final = 0xED0CDAED
VERSION: Final = 2

PAGE_HEADER: Final = Struct("<QHHI")
BRANCH_ELEMENT: Final = Struct("<IIQ")
LEAF_ELEMENT: Final = Struct("<IIII")
ELEMENT_BYTES: Final = 16
BUCKET: Final = Struct("<QQ")

BRANCH_PAGE: Final = 0x01
LEAF_PAGE: Final = 0x02
META_PAGE: Final = 0x04
FREE_LIST_PAGE: Final = 0x10
BUCKET_FLAG: Final = 0x01
"""Marks a leaf element whose value is a bucket."""

META_PAGES: Final = 2

_META_FIELDS: Final = Struct("<IIIIQQQQQ")
META_BYTES: Final = _META_FIELDS.size + 8
SIGNATURE_BYTES: Final = PAGE_HEADER.size + 4


class Meta(NamedTuple):
    page_bytes: int
    root_page: int
    free_list_page: int
    pages: int
    transaction: int

    def packed(self) -> bytes:
        page_bytes, root_page, *rest = self
        fields = _META_FIELDS.pack(MAGIC, VERSION, page_bytes, 0, root_page, 0, *rest)
        return fields + _fnv1a(fields)

    @classmethod
    def unpacked(cls, data: bytes) -> Meta | None:
        """The inverse of `packed`. Return None for invalid data."""
        fields, checksum = data[: _META_FIELDS.size], data[_META_FIELDS.size :]
        if checksum != _fnv1a(fields):
            return None
        magic, version, page_bytes, _, root_page, _, *rest = _META_FIELDS.unpack(fields)
        return cls(page_bytes, root_page, *rest) if (magic, version) == (MAGIC, VERSION) else None


def has_signature(start: bytes) -> bool:
    """Return whether a file that begins with `start` is a bbolt database."""
    return start[PAGE_HEADER.size : SIGNATURE_BYTES] == MAGIC.to_bytes(4, "little")


def _fnv1a(data: bytes) -> bytes:
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 % 2**64
    return value.to_bytes(8, "little")

"""Encodes records (records.py) with their large values, which it reads in bulk.

A sender scans only the stubs of large values. Compiled code (kvstore.accelerated) then reads all values of a
chunk from their files straight into it. Events are scanned in about the order in which their values were
written, so few reads are needed.
"""

from __future__ import annotations

from collections.abc import Sequence

from zlib_ng.zlib_ng import crc32

from kvstore import accelerated
from kvstore.mvcc.scans import Record
from kvstore.storage.value_files import ValueFiles


def gather_records(records: Sequence[Record], files: ValueFiles) -> bytes | None:
    """Like `pack_records`, but replace each stub with its value, whose checksum is verified.

    Return None if a value cannot be read, or the compiled module is missing. The caller must then read the
    values one by one, which identifies a damaged one.
    """
    if accelerated.bulk_reader is None:
        return None
    try:
        with files.descriptors() as descriptor_of:
            packed: bytes = accelerated.bulk_reader.gather(tuple(records), descriptor_of, crc32)
    except OSError:
        return None
    return packed

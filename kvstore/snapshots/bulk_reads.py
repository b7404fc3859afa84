"""Reads the large values of a snapshot or a backup in bulk.

Events are scanned in the order in which their values were written. So the scan passes stubs along, and the
values of many consecutive records take one read.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from kvstore.mvcc.history import Record
from kvstore.mvcc.keys import HEADER_BYTES
from kvstore.mvcc.stubs import FAMILIES, STUB_MIN, Pointer, head_of, pointer_of
from kvstore.slices import RECORD_COST_BYTES
from kvstore.storage.value_files import ValueFiles

READ_AHEAD_BYTES = 256 * 1024
"""Records are held back until they have this size with their values."""


def with_values(records: Iterable[Record | None], files: ValueFiles) -> Iterator[Record | None]:
    """Yield `records` with their values in place of their stubs, and None at yield points.

    A stub remains if its value cannot be read. The caller must read that one alone, which raises the error.
    """
    held: list[Record | None] = []
    stubs: list[tuple[Pointer, int, bytes, bytes]] = []
    held_bytes = 0
    for record in records:
        if record is not None:
            name, value = record
            held_bytes += len(name) + len(value) + RECORD_COST_BYTES
            if value >= STUB_MIN and name.startswith(FAMILIES):
                pointer = pointer_of(value)
                stubs.append((pointer, len(held), name, value))
                held_bytes += pointer[2]
        held.append(record)
        if record is None or held_bytes >= READ_AHEAD_BYTES:
            yield from _expanded(held, stubs, files)
            held, stubs, held_bytes = [], [], 0
    yield from _expanded(held, stubs, files)


def _expanded(
    records: list[Record | None], stubs: list[tuple[Pointer, int, bytes, bytes]], files: ValueFiles
) -> list[Record | None]:
    """`stubs` has the pointer of each stub, its position in `records`, its key, and the stub itself."""
    values = files.read_many([stub[0] for stub in stubs])
    for pointer, position, name, stub in stubs:
        if pointer in values:
            records[position] = name, head_of(name, stub)[:-HEADER_BYTES] + values[pointer]
    return records

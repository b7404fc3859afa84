"""Scans: records in the order of their keys, a list at a time.

Each list is one slice of work (kvstore.slices): it has at most `SLICE_RECORDS`, and ends with the record that
brings it to `SLICE_BYTES`. So the layers above a view spend their Python calls on lists, and not on records.

An empty list stands for records that were skipped. It is a yield point for a consumer that otherwise pauses
only after so much output.
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import accumulate, chain
from typing import Final, TypeAlias

from kvstore.slices import SLICE_BYTES

Record: TypeAlias = tuple[bytes, bytes]
Scan: TypeAlias = Iterator[list[Record]]

SLICE_RECORDS = 512

ALL: Final = sys.maxsize
"""The default for `needed`: how many records the consumer expects to take. A list ends at that one, so that
no value is read in vain. The scan continues if it is asked for more."""


def in_slices(items: Iterable[Record | None], needed: int = ALL) -> Scan:
    """Return a scan of records that are found one by one. None among them is a yield point."""
    records: list[Record] = []
    size_bytes = 0
    for item in items:
        if item is not None:
            records.append(item)
            size_bytes += len(item[0]) + len(item[1])
            needed -= 1
            if needed and size_bytes < SLICE_BYTES and len(records) < SLICE_RECORDS:
                continue
        if records:
            yield records
            records, size_bytes = [], 0
        if item is None:
            yield []
    if records:
        yield records


def drained(records: list[Record]) -> Scan:
    """Return a scan that empties `records` from the front, so that their memory is freed as it goes."""
    records.reverse()
    while records:
        first = records[: -SLICE_RECORDS - 1 : -1]
        ends = [*accumulate(map(len, chain.from_iterable(first)))][1::2]
        del first[bisect_left(ends, SLICE_BYTES) + 1 :]
        del records[-len(first) :]
        yield first


def one_by_one(scan: Scan) -> Iterator[Record | None]:
    """Yield the records of a scan, and None for each empty list."""
    for records in scan:
        yield from records
        if not records:
            yield None


def filtered(records: list[Record], kept: list[Record]) -> list[list[Record]]:
    """Return what a scan yields if only `kept` remain of `records`."""
    return [kept, []] if 0 < len(kept) < len(records) else [kept]


def between(records: list[Record], start: bytes, stop: bytes) -> list[Record]:
    """Return those of the sorted `records` that are in [start, stop)."""
    return records[bisect_left(records, (start, b"")) : bisect_left(records, (stop, b""))]

"""Scans: iterators that yield lists of records in key order.

Each list is one slice of work (kvstore.slices). It has at most `SLICE_RECORDS` records, and ends once it
reaches `SLICE_BYTES`. Callers thus pay the overhead of a Python call once per list, not once per record.

An empty list means that the scan skipped some records. It gives consumers a chance to yield to the event
loop, since they otherwise pause only after a certain amount of output.
"""

import sys
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import accumulate, chain
from typing import Final

from kvstore.slices import SLICE_BYTES

type Record = tuple[bytes, bytes]
type Scan = Iterator[list[Record]]

SLICE_RECORDS = 512

ALL: Final = sys.maxsize
"""The default for `needed`, which is the number of records that the consumer expects to use. The current list
ends at that count, to avoid reading unneeded values, but the consumer may still continue the scan."""


def in_slices(items: Iterable[Record | None], needed: int = ALL) -> Scan:
    """Group individual records into a scan. A None item is a yield point."""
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


def flatten_scan(scan: Scan) -> Iterator[Record | None]:
    """Yield the records of a scan, and None for each empty list."""
    for records in scan:
        yield from records
        if not records:
            yield None


def filtered(records: list[Record], kept: list[Record]) -> list[list[Record]]:
    """Return the lists to yield for `kept`, a subset of `records`. An empty list signals skipped records."""
    return [kept, []] if 0 < len(kept) < len(records) else [kept]


def between(records: list[Record], start: bytes, stop: bytes) -> list[Record]:
    """Return the sorted `records` that lie in [start, stop)."""
    return records[bisect_left(records, (start, b"")) : bisect_left(records, (stop, b""))]

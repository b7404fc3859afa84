"""Check that a request costs the same after a million uses of its keys as after a thousand.

    python -m tests.soak.ageing --uses 1000000

Each pattern runs on a store of its own, in this process. The cost is the CPU time of the calling thread, and
so excludes LevelDB's background work. Exit status 1 if a cost has grown by more than `--factor`.
"""

import argparse
import sys
import time
from collections.abc import Callable
from contextlib import closing
from tempfile import TemporaryDirectory

from kvstore.mvcc.ranges import range_over
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from kvstore.slices import run_at_once
from kvstore.store import Store
from tests.support.kvstore.helpers import fill

MEASURED = 1000
AT_ONCE = 100
FIRST = RangeRequest(key=b"k/", range_end=b"k0", limit=1, sort_target="CREATE", sort_order="ASCEND")
HEAD = RangeRequest(key=b"k/", range_end=b"k0", limit=1)
ALL = RangeRequest(key=b"k/", range_end=b"k0")

Pattern = tuple[Callable[[int], list[object]], RangeRequest]
"""The writes of one use, and the read that follows them."""


def lock(number: int) -> list[object]:
    key = b"k/%x" % (number * 0x9E3779B97F4A7C15 % 2**64)
    acquire = TxnRequest(success=[{"request_put": {"key": key}}, {"request_range": FIRST}])
    return [acquire, DeleteRangeRequest(key=key)]


def queue(number: int) -> list[object]:
    return [
        PutRequest(key=b"k/%09d" % (number + 10), value=bytes(64)),
        DeleteRangeRequest(key=b"k/%09d" % number),
    ]


def rewrite(number: int) -> list[object]:
    return [PutRequest(key=b"k/%d" % (number % 10), value=bytes(64))]


PATTERNS: dict[str, Pattern] = {"lock": (lock, FIRST), "queue": (queue, HEAD), "rewrite": (rewrite, ALL)}


def cost_us(store: Store, pattern: Pattern, first: int) -> float:
    """Return the cost of a use, with its read on both the compiled and the general path."""
    writes, read = pattern
    began_s = time.thread_time()
    for number in range(first, first + MEASURED):
        fill(store, *writes(number))
        store.range_nowait(read.SerializeToString())
        with closing(store._view()) as view:
            run_at_once(range_over(view, read))
    return (time.thread_time() - began_s) / MEASURED * 1e6


def age(store: Store, pattern: Pattern, first: int, end: int) -> None:
    for start in range(first, end, AT_ONCE):
        numbers = range(start, min(start + AT_ONCE, end))
        fill(store, *(write for number in numbers for write in pattern[0](number)))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--uses", type=int, default=1_000_000, help="how often each pattern is used")
    parser.add_argument("--factor", type=float, default=2.0, help="the growth that counts as a failure")
    arguments = parser.parse_args()
    has_grown = False
    for name, pattern in PATTERNS.items():
        with TemporaryDirectory() as directory, closing(Store(directory)) as store:
            age(store, pattern, 0, MEASURED)
            young_us = cost_us(store, pattern, MEASURED)
            age(store, pattern, 2 * MEASURED, arguments.uses)
            old_us = cost_us(store, pattern, arguments.uses)
        print(
            f"{name:8} {young_us:6.0f} us after {MEASURED:,} uses, {old_us:6.0f} us after {arguments.uses:,}",
            flush=True,
        )
        has_grown |= old_us > arguments.factor * young_us
    return int(has_grown)


if __name__ == "__main__":
    sys.exit(main())

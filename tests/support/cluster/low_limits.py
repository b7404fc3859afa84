"""Runs quorumlog with low internal limits, so that little data is enough to reach the code for large
data.

    python low_limits.py SEED serve ARGS...
"""

import sys
from random import Random

from kvstore.mvcc import deletes
from kvstore.snapshots import chunks
from tests.support.kvstore.limits import OF_A_MOMENT, draw

LARGE_DELETE_KEYS = 3
"""This limit must be the same on all members."""

PART_BYTES_MIN = 2000
"""A value of 30 kB in parts of a few bytes would take minutes."""


def run() -> int:
    seed, *arguments = sys.argv[1:]
    draw(OF_A_MOMENT, Random(seed))
    deletes.LARGE_DELETE_KEYS = LARGE_DELETE_KEYS
    chunks.PART_BYTES = max(chunks.PART_BYTES, PART_BYTES_MIN)
    from quorumlog_cli.main import main

    return main(arguments)


if __name__ == "__main__":
    sys.exit(run())

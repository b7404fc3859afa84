"""Key ranges as given in requests: from `key` up to but excluding `range_end`."""

from typing import Final

EVERY_KEY_FROM: Final = b"\0"
"""A range end that means no upper bound."""

RESERVED_PREFIX: Final = b"quorumlog/tx/"
"""Key prefix of the coordinator's records, which clients hide and leave untouched."""

type KeyRange = tuple[bytes, bytes]
"""A key and a range end."""


def prefix_range(prefix: bytes) -> tuple[bytes, bytes]:
    """Return (key, range_end) of all keys that begin with `prefix`; an empty one means all keys.

    The end is the prefix with its last byte incremented. Trailing 0xff bytes cannot be incremented and are
    dropped, so the end for "a\\xff" is "b".
    """
    if not prefix:
        return b"\0", EVERY_KEY_FROM
    stripped = prefix.rstrip(b"\xff")
    if not stripped:
        return prefix, EVERY_KEY_FROM
    return prefix, stripped[:-1] + bytes([stripped[-1] + 1])


def overlap(first: KeyRange, second: KeyRange) -> bool:
    """Return whether two ranges have a key in common. An empty range end stands for a single key."""
    start = max(first[0], second[0])
    return all(end == EVERY_KEY_FROM or start < (end or key + b"\0") for key, end in (first, second))

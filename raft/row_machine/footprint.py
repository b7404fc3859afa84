"""The limit on what one command may touch, which keeps it from exhausting the memory of every member.

All members must refuse the same commands, also when they replay the log with a later release. So the numbers
here are part of the format. They estimate a row's text together with its decoded value.
"""

from typing import Final

from raft.core.errors import Refused

FOOTPRINT_BYTES_MAX: Final = 192 * 1024 * 1024

ROW_FOOTPRINT_BYTES: Final = 200
"""Counted for each key that a command touches, besides the key's own bytes."""
KEY_FOOTPRINT_BYTES: Final = 64
"""The same for a key that an iteration yields without its value."""
_ITEM_BYTES: Final = 32
_DEQUE_BYTES: Final = 700
"""Even an empty deque takes this much."""


def footprint(text: bytes | None) -> int:
    """Return what a row's text counts: twice its size, and more for each comma, opening bracket and deque."""
    if text is None:
        return 0
    items = len(text) - len(text.translate(None, b",[{"))
    deques = text.count(b'["deque"') if text.startswith(b"#") else 0
    return 2 * len(text) + _ITEM_BYTES * items + _DEQUE_BYTES * deques


def too_large() -> Refused:
    return Refused(
        f"the command touches more rows than fit into {FOOTPRINT_BYTES_MAX >> 20} MiB of memory, and has "
        "changed nothing. What to do: work in pages, with one command for each, and `scan(prefix, after=key)`"
    )

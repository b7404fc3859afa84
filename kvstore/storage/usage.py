"""How much space a state needs, as opposed to how much it takes on the disk.

*Garbage* is what the background work frees without any command: compacted history that is not swept yet, and
what sweeps have left in LevelDB's tables and in the value files. The collector knows the last exactly. Tables
are compressed, so their garbage is known only once they have been rewritten.
"""

from __future__ import annotations

from typing import NamedTuple


class Usage(NamedTuple):
    """The space of a state at one moment."""

    size_bytes: int = 0
    """Tables, value files and unflushed writes. Files that are about to be removed do not count."""
    garbage_bytes: int = 0
    """The garbage in the value files."""
    pending_bytes: int = 0
    """A generous estimate of what else the next flush, sweep and merge of tables may free."""
    can_free_space: bool = False
    """Whether garbage is being collected, or would be if there were no room."""
    table_bytes: int = 0
    """The part of `size_bytes` that is in tables."""
    unscanned_bytes: int = 0
    """After a start, the size of the value files whose garbage is not known yet."""
    compacted_bytes: int = 0
    """A cautious estimate of the part of `pending_bytes` that is compacted history in the tables."""

    @property
    def in_use_bytes(self) -> int:
        """The size without known garbage: etcd's `dbSizeInUse`."""
        return max(self.size_bytes - self.garbage_bytes, 0)

"""Takes a backup of a store, and restores it."""

import io
from pathlib import Path

from kvstore.snapshots.restore import Base, restore_state
from kvstore.store import Store


async def taken(store: Store) -> bytes:
    return b"".join([piece async for piece in store.backup(0xC1, 0xA1, 1_790_000_000_000)])


def restored(data: bytes, path: Path, bump_revision: int = 0, *, mark_compacted: bool = False) -> bytes:
    """Build a state from a backup; return its base."""
    summary = restore_state(
        io.BytesIO(data), len(data), str(path), bump_revision=bump_revision, mark_compacted=mark_compacted
    )
    return Base.of(summary.digest, bump_revision, mark_compacted=mark_compacted).packed()

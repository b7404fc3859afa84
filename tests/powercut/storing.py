"""Operations on a store that child.py and judge.py need, but raft does not."""

import asyncio
import atexit
import hashlib
from collections.abc import Coroutine
from typing import Any

from kvstore.store import Store

_loops: list[asyncio.AbstractEventLoop] = []


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """Run `work` on one event loop for all calls, because a new loop takes longer than most of the work."""
    if not _loops:
        _loops.append(asyncio.new_event_loop())
        atexit.register(_loops[0].close)
    return _loops[0].run_until_complete(work)


def abandon(store: Store) -> None:
    """Close a store without a flush. Its files are never opened again. The store may already be closed."""
    store._sweeper.stop()
    store._old_states.removals.shutdown(wait=True)
    store._database.close()


def digest(store: Store) -> bytes:
    """Return the checksum of all records in LevelDB, including those of the store itself and those to be
    deleted."""
    found = hashlib.blake2b()
    for record, value in store._db.iterator(verify_checksums=True, fill_cache=False):
        found.update(b"%d %d %b%b" % (len(record), len(value), record, value))
    return found.digest()

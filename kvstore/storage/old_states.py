"""Tracks and removes the states that the current one has superseded.

A *replaced* state was the current one until a snapshot arrived. When its last read has finished, a thread
closes and removes it. A *retained* state was found at startup, and may be the only copy of some data. It
stays until the current state is complete. kvstore.storage.slots describes crash recovery.
"""

import logging
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from kvstore.storage import plyvel, slots
from kvstore.storage.database import Database
from kvstore.storage.errors import never
from kvstore.storage.sweeper import Sweeper

logger = logging.getLogger("kvstore.store")  # programs configure their logging by this name


class OldStates:
    """The replaced and retained states in the directory `path`."""

    def __init__(self, path: str, retained: set[str]) -> None:
        self.replaced: dict[Database, Sweeper] = {}
        self.removals = ThreadPoolExecutor(1, thread_name_prefix="kvstore remove")
        self._path = path
        self._retained = retained
        self._retained_lock = threading.Lock()
        self._is_closing = threading.Event()

    def stop(self) -> None:
        """Interrupt the removal of replaced states. The next start removes the rest."""
        self._is_closing.set()

    def close(self) -> None:
        """Wait for the thread, and close the replaced states that still have readers."""
        self.removals.shutdown(wait=True)
        for database, sweeper in self.replaced.items():
            sweeper.join()
            database.close()
            remove_or_warn(database.slot, self._is_closing.is_set)

    def add_replaced(self, database: Database, sweeper: Sweeper) -> None:
        """Stop the sweeper of a state that was replaced, and remove that state after its last read."""
        self.replaced[database] = sweeper
        sweeper.abandon()
        database.when_unused(lambda: self._remove_soon(database))

    def _remove_soon(self, database: Database) -> None:
        self.removals.submit(self._remove, database)

    def _remove(self, database: Database) -> None:
        """Close a replaced database and remove its files. Runs in a thread."""
        self.replaced[database].join()
        with suppress(plyvel.Error, OSError):
            # Closing waits for the memtable to be written, and plyvel holds the GIL meanwhile. Syncing first
            # waits without blocking other threads.
            database.sync()
        database.close()
        remove_or_warn(database.slot, self._is_closing.is_set)
        del self.replaced[database]

    def replaced_slots(self) -> list[str]:
        return [database.slot for database in tuple(self.replaced)]

    def retained_slots(self) -> list[str]:
        return [slot for slot in slots.all_slots(self._path) if slot in self._retained]

    def forget(self, slot: str) -> None:
        """Never remove `slot` as a retained state, since a new state now has its name."""
        self._retained.discard(slot)

    def remove_retained(self) -> None:
        """Remove the retained states. Blocking; may be called from any thread."""
        with self._retained_lock:
            for slot in sorted(self._retained):
                logger.info("removing %s, an earlier state that is no longer needed", slot)
                remove_or_warn(slot)
            self._retained.clear()


def remove_or_warn(slot: str, should_stop: Callable[[], bool] = never) -> None:
    try:
        slots.remove_slot(slot, should_stop)
    except OSError as error:
        logger.warning("%s could not be removed; the next start retries: %s", slot, error)

"""Reads the state of a stopped member from its data directory.

The state in that directory reflects the last flush, and must not be modified. So the log is replayed onto a
copy of it, and the copy is read or saved.
"""

import asyncio
import os
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import BinaryIO

from kvstore.errors import ApiError
from kvstore.offline.salvage import Losses, salvage
from kvstore.state import ValueUnavailable
from kvstore.storage import slots
from kvstore.storage.errors import StateCorrupt
from kvstore.store import Store, open_or_rebuild
from raft import Inspection, LogIndex, ReplayedLog, StorageError, replay_log


class StoppedMember:
    """A stopped member's state with its log replayed, by default including entries not known to be
    committed."""

    def __init__(
        self,
        inspection: Inspection,
        base: bytes,
        work: str,
        *,
        has_log: bool = True,
        is_only_committed: bool = False,
        link: Callable[[str, str], None] = os.link,
        salvages: bool = False,
    ) -> None:
        """Copy the state into the empty directory `work`, and replay the log onto the copy.

        `base` identifies the backup that the cluster was restored from. With `has_log=False`, a damaged log
        is ignored and the state is used as of its last flush. `is_only_committed` skips entries that the
        member did not know to be committed. `link` is passed to `copy_active`. With `salvages`, only intact
        data is kept, without the history (kvstore.offline.salvage).

        Raises StateError, StorageError, OSError.
        """
        assert inspection.directory is not None, "the data directory is not initialized"
        self._identity = inspection.directory.identity
        self.losses = Losses()
        if salvages:
            os.mkdir(target := os.path.join(work, "salvaged"), 0o700)
            self.replayed, self.losses = salvage(inspection, base, work, target, has_log=has_log)
            self.store = Store(target)
            return
        with suppress(StateCorrupt) if has_log else nullcontext():  # the log may be able to rebuild it
            slots.copy_active(inspection.directory.state_path, work, link)
        self.store = open_or_rebuild(work, base=base)
        try:
            if has_log:
                self.replayed = replay_log(inspection, self.store, is_only_committed=is_only_committed)
            else:
                index = self._require_applied_index(inspection)
                self.replayed = ReplayedLog(index, 0, index, has_lost_data=True)
        except BaseException:
            self.store.close()
            raise

    def _require_applied_index(self, inspection: Inspection) -> LogIndex:
        index = self.store.applied_index
        if not index and not self.store.base:
            raise StorageError(f"there is no state in {inspection.path} that could be saved without the log")
        return index

    def save(self, file: BinaryIO, ack_policy: str | None = None, labels: str = "") -> None:
        """Write a backup. Raises StateError, StorageError, OSError."""
        try:
            asyncio.run(self._save(file, ack_policy, labels))
        except ValueUnavailable as error:
            raise StorageError(f"the value of revision {error.value.revision} is damaged") from error
        except ApiError as error:
            raise StorageError(error.message.removeprefix("etcdserver: ")) from error

    async def _save(self, file: BinaryIO, ack_policy: str | None, labels: str) -> None:
        cluster_id, node_id, _ = self._identity
        now_ms = int(time.time() * 1000)
        async for piece in self.store.backup(
            cluster_id, node_id, now_ms, ack_policy=ack_policy, labels=labels
        ):
            file.write(piece)

    def close(self) -> None:
        self.store.close()

"""The directories that hold the database of a RowMachine (database.py), beside those of replicas/files.py.

    rows            the current state
    rows.incoming   a snapshot that is being received
    rows.next       a complete snapshot, while it replaces the current state

A directory is renamed as a whole, so that a database never meets the WAL of another. A snapshot takes effect
when `rows` becomes a backup. If a crash follows, startup finds only `rows.next`, and renames it.
"""

import logging
import os
import shutil
from typing import Final

from raft.replicas.files import ROWS_NAME, BackupKind, Files

logger = logging.getLogger(__name__)

BACKUPS_MAX: Final = 2
"""The number of diverged states that are kept. Each is as large as the state."""


class RowFiles(Files):
    """The state directory of a RowMachine. All methods block, and raise OSError."""

    state_name = ROWS_NAME

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.rows_path = path and f"{path}/{ROWS_NAME}"
        self.incoming_path = f"{self.rows_path}.incoming"
        self._next_path = f"{self.rows_path}.next"

    def prepare_rows(self) -> None:
        """Finish or undo an installation that a crash has interrupted, and make sure that `rows` exists."""
        if not self._disk.exists(self.rows_path):
            if self._disk.exists(self._next_path):
                self._rename(self._next_path, self.rows_path)
            else:
                self._disk.make_directory(self.rows_path)
        self._remove_tree(self._next_path)
        self.remove_incoming()
        self._disk.sync_directory(self.path)

    def prepare_incoming(self) -> None:
        self.remove_incoming()
        self.remove_backups("replaced")
        self._disk.make_directory(self.incoming_path)

    def remove_incoming(self) -> None:
        self._remove_tree(self.incoming_path)

    def install_incoming(self, kind: BackupKind, name: str | None) -> None:
        """Replace the current state, which becomes a backup of this kind and name, if it has a name."""
        backup = f"{self.path}/{kind}-{name or 'empty'}"
        self._remove_tree(backup)
        self._disk.sync_directory(self.incoming_path)
        with self.replacing_state():
            self._rename(self.incoming_path, self._next_path)
            os.utime(self.rows_path)  # backups are ordered by this time
            self._rename(self.rows_path, backup)
            self._rename(self._next_path, self.rows_path)
        if name is None:
            self._remove_tree(backup)
        else:
            logger.warning("the %s state was moved to %s", kind, backup)
        self.remove_backups(kind, keep=BACKUPS_MAX)

    def _rename(self, source: str, target: str) -> None:
        self._disk.rename(source, target)
        self._disk.sync_directory(self.path)

    def _remove_tree(self, path: str) -> None:
        if self._disk.exists(path):
            shutil.rmtree(path)

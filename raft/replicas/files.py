"""The state directory of a ready-made state machine.

    state.json, rows  the state: see json_machine/images.py or row_machine/files.py
    failures.json     with failures.tail and `voted`: this member's vote (vote_files.py)
    rebuild.json      exists while the state must be replaced by another member's, and holds the reason
    discarded         a marker that is written with rebuild.json if the state has diverged
    digests.json      whether the state is a copy, and who disputes it (digest_history.py)
    trusted           created by an operator: the state is served and sent despite a dispute
    diverged-*        backups of states that had diverged, taken before they were replaced
    replaced-*        the last state that was too far behind to be compared, until the next snapshot begins

The small JSON files are replaced atomically. Installing a snapshot backs up the old state, removes
digests.json, replaces the state, and then removes rebuild.json. After a crash between these steps, the member
requests another snapshot. Without a saved state, it replays the log or fetches another member's state.

To keep a diverged state, an operator deletes rebuild.json and failures.json. The `discarded` marker shows
that this was deliberate, and not an accidental loss of failures.json. It is written after rebuild.json and
removed before it, so a crash never leaves the marker without rebuild.json.

`trusted` applies to one state and one program, so it is removed when a snapshot is installed and at startup.
"""

import logging
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import ClassVar, Final, Literal, NamedTuple

from raft.core.errors import StorageError
from raft.core.types import LogIndex
from raft.replicas.digest_history import DigestHistory
from raft.replicas.outcomes import Outcomes
from raft.replicas.vote_files import FAILURES_NAME, VOTED_NAME, VoteFiles
from raft.replicas.votes import Vote
from raft.storage.disk import OsDisk
from raft.storage.errors import CorruptIdentity, os_reason
from raft.storage.json_file import read_json, write_json

logger = logging.getLogger(__name__)

IMAGE_NAME: Final = "state.json"
ROWS_NAME: Final = "rows"
REBUILD_NAME: Final = "rebuild.json"
DISCARDED_NAME: Final = "discarded"
DIGESTS_NAME: Final = "digests.json"
TRUSTED_NAME: Final = "trusted"

type BackupKind = Literal["diverged", "replaced"]


class Rebuild(NamedTuple):
    """The content of rebuild.json: why the state must be fetched from another member."""

    reason: str
    applied_index: LogIndex = 0
    """The applied index of the diverged state; 0 at a new member, which has no state."""


def copy_state(source: str, target: str) -> None:
    """Copy a stopped member's state directory, without backups and incoming snapshots. Raises OSError."""
    os.mkdir(target, 0o700)  # the source's modes may forbid writing
    for entry in os.scandir(source):
        if not (entry.name.startswith(("diverged-", "replaced-")) or entry.name.endswith(".incoming")):
            (copy_state if entry.is_dir() else shutil.copyfile)(entry.path, f"{target}/{entry.name}")


class Files:
    """Reads and writes the files that accompany the state. All methods block."""

    state_name: ClassVar[str]
    """The file or directory that holds the state itself."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.trusted_path = f"{path}/{TRUSTED_NAME}"
        self.state_error: str | None = None
        """Why no saved state was found at startup. Cleared when one is saved."""
        self._disk = OsDisk()
        self._votes = VoteFiles(path)

    def close(self) -> None:
        self._votes.close()

    def check_kind(self) -> None:
        """Raise StorageError if the directory belongs to the other kind of machine, and OSError."""
        for name, kind in ((IMAGE_NAME, "JsonMachine"), (ROWS_NAME, "RowMachine")):
            if name != self.state_name and self._exists(name):
                raise StorageError(
                    f"{self.path} holds the state of a {kind}. What to do: start it with a {kind}. To change "
                    "the kind of machine, load the state into a new cluster"
                )

    def backups(self, kind: BackupKind) -> list[str]:
        """Return the paths of the backups of one kind, oldest first. Raises OSError."""
        names = [name for name in self._disk.listdir(self.path) if name.startswith(f"{kind}-")]
        return sorted((f"{self.path}/{name}" for name in names), key=lambda path: os.stat(path).st_mtime_ns)

    def remove_backups(self, kind: BackupKind, *, keep: int = 0) -> None:
        """Remove the backups of one kind, except the latest `keep`. Raises OSError."""
        for path in self.backups(kind)[: -keep or None] if self.path else ():
            logger.warning("removing the oldest state backup, %s", path)
            (shutil.rmtree if os.path.isdir(path) else self._disk.unlink)(path)

    def read_vote(self, saved_outcomes: Outcomes) -> tuple[Vote, bool]:
        """Return the saved vote, and whether it is complete (`VoteFiles.read`). If an operator has chosen to
        keep a diverged state, the vote is reset first."""
        if self._exists(DISCARDED_NAME) and not self._exists(REBUILD_NAME):
            if not self._exists(FAILURES_NAME):
                self._remove(VOTED_NAME)
            self._remove(DISCARDED_NAME)
        return self._votes.read(saved_outcomes)

    def is_vote_quick(self, vote: Vote) -> bool:
        return self._votes.is_quick(vote)

    def write_vote(self, vote: Vote, *, syncs: bool) -> None:
        self._votes.write(vote, syncs=syncs)

    def read_rebuild(self) -> Rebuild | None:
        try:
            content = read_json(self._disk, self.path, REBUILD_NAME)
        except FileNotFoundError:
            return None
        return Rebuild(*(content[name] for name in Rebuild._fields))

    def write_rebuild(self, rebuild: Rebuild) -> None:
        """Record that the state must be replaced. Raises StorageError."""
        self._write(REBUILD_NAME, rebuild._asdict())
        self.mark_discarded(rebuild)

    def mark_discarded(self, rebuild: Rebuild) -> None:
        """Write the `discarded` marker for a diverged state, unless it exists. Raises StorageError."""
        if rebuild.applied_index and not self._exists(DISCARDED_NAME):
            self._write(DISCARDED_NAME, {})

    def remove_rebuild(self) -> None:
        self._remove(DISCARDED_NAME)
        self._remove(REBUILD_NAME)

    def read_history(self) -> DigestHistory | None:
        """Return the saved digest history, or None if its file is corrupt. Raises FormatTooNew, OSError."""
        try:
            content = read_json(self._disk, self.path, DIGESTS_NAME)
        except FileNotFoundError:
            return DigestHistory()
        except CorruptIdentity:
            path = f"{self.path}/{DIGESTS_NAME}"
            logger.warning("%s is damaged, so the state counts as a disputed copy until it is compared", path)
            return None
        matched, disputers = frozenset(content["matched"]), frozenset(content["disputers"])
        return DigestHistory(content["is_copy"], matched, disputers)

    def write_history(self, history: DigestHistory) -> None:
        members = {"matched": sorted(history.matched), "disputers": sorted(history.disputers)}
        self._write(DIGESTS_NAME, {"is_copy": history.is_copy, **members})

    @contextmanager
    def replacing_state(self) -> Iterator[None]:
        """Keep the other files consistent with a state that this block replaces. Raises OSError."""
        self._remove(DIGESTS_NAME)
        self.revoke_trust()
        yield
        self.state_error = None
        self.remove_rebuild()

    def is_trusted(self) -> bool:
        """Whether an operator lets this member serve and send a disputed state. An I/O error counts as no."""
        return os.path.exists(self.trusted_path)

    def revoke_trust(self) -> None:
        """Remove the operator's `trusted` marker, if it exists. Raises OSError."""
        if self._exists(TRUSTED_NAME):
            logger.warning("removing %s: a restart or a snapshot invalidates it", self.trusted_path)
            self._remove(TRUSTED_NAME)

    def _exists(self, name: str) -> bool:
        return self._disk.exists(f"{self.path}/{name}")

    def _remove(self, name: str) -> None:
        with suppress(FileNotFoundError):
            self._disk.unlink(f"{self.path}/{name}")
            self._disk.sync_directory(self.path)

    def _write(self, name: str, content: dict[str, object]) -> None:
        try:
            write_json(self._disk, self.path, name, content)
        except OSError as error:
            raise StorageError(f"{name} cannot be written: {os_reason(error, self.path)}") from error

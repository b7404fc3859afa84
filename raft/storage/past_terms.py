"""The terms of the compacted part of the log (raft/core/term_history.py).

The terms are written before a compaction, and when a snapshot replaces the log. After a crash, the previously
written terms remain, and the log extends them if it still reaches back that far. Otherwise, or if the file is
missing, the history is merely shorter, which is safe.
"""

from threading import Lock
from typing import Any, Final

from raft.core.term_history import NO_TERMS, TermHistory, TermStart
from raft.core.types import LogIndex, LogReader
from raft.storage.disk import Disk
from raft.storage.errors import CorruptIdentity
from raft.storage.json_file import read_json, write_json

TERMS_NAME: Final = "terms.json"


class PastTerms:
    """The stored terms, extended from the log. Construction reads the file, and may raise CorruptIdentity,
    FormatTooNew or OSError."""

    def __init__(self, disk: Disk, directory: str) -> None:
        self._disk = disk
        self._directory = directory
        self._lock = Lock()
        self.persisted = NO_TERMS
        self._cached = NO_TERMS
        """The stored terms, and those read from the log since. Cached because there may be thousands."""
        try:
            self.persisted = _decode(read_json(disk, directory, TERMS_NAME))
        except FileNotFoundError:
            pass
        except (KeyError, TypeError, ValueError) as error:
            path = f"{directory}/{TERMS_NAME}"
            raise CorruptIdentity(path, f"a field is missing or invalid ({error})") from None

    def through(self, index: LogIndex, log: LogReader) -> TermHistory:
        """Return the terms up to `index`, which must be committed. Called on the event loop's thread."""
        if index > self._cached.last_index:
            self._cached = max(self._cached, self.persisted).through(index, log)
        return self._cached.through(index, log)

    def record(self, history: TermHistory) -> None:
        """Persist `history`, unless a longer one is stored. Blocks, and is thread-safe. Raises OSError."""
        with self._lock:
            if history.last_index > self.persisted.last_index:
                starts = [f"{index} {term} {checksum:08x}" for index, term, checksum in history.starts]
                content = {"last_index": history.last_index, "starts": starts}
                write_json(self._disk, self._directory, TERMS_NAME, content)
                self.persisted = history


def _decode(content: dict[str, Any]) -> TermHistory:
    last_index = content["last_index"]
    if not isinstance(last_index, int):
        raise TypeError("an index is invalid")
    starts = [start.split() for start in content["starts"]]
    return TermHistory(
        last_index, tuple(TermStart(int(index), int(term), int(crc, 16)) for index, term, crc in starts)
    )

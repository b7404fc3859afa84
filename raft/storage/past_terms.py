"""The terms of the compacted part of the log (raft/core/term_history.py).

They are written before the log is compacted, and when a snapshot replaces it. A crash leaves the terms that
were written before. The log continues them if it still reaches back that far. If it does not, or the
file is missing, the history is only shorter, which is safe.
"""

from __future__ import annotations

from threading import Lock
from typing import Any, Final

from raft.core.term_history import NO_TERMS, TermHistory, TermStart
from raft.core.types import LogIndex, LogReader
from raft.storage.disk import Disk
from raft.storage.errors import CorruptIdentity
from raft.storage.json_file import read_json, write_json

TERMS_NAME: Final = "terms.json"


class PastTerms:
    """The file with the terms, continued by the log. Construction reads the file, and raises CorruptIdentity,
    FormatTooNew or OSError."""

    def __init__(self, disk: Disk, directory: str) -> None:
        self._disk = disk
        self._directory = directory
        self._lock = Lock()
        self.noted = NO_TERMS
        self._found = NO_TERMS
        """The stored terms, and those read from the log since. Cached because there may be thousands."""
        try:
            self.noted = _decode(read_json(disk, directory, TERMS_NAME))
        except FileNotFoundError:
            pass
        except (KeyError, TypeError, ValueError) as error:
            path = f"{directory}/{TERMS_NAME}"
            raise CorruptIdentity(path, f"a field is missing or wrong ({error})") from None

    def through(self, index: LogIndex, log: LogReader) -> TermHistory:
        """Return the terms up to `index`, which must be committed. Called on the event loop's thread."""
        if index > self._found.last_index:
            self._found = max(self._found, self.noted).through(index, log)
        return self._found.through(index, log)

    def record(self, history: TermHistory) -> None:
        """Make `history` durable, unless a longer one already is. Blocks; any thread may call it. Raises
        OSError."""
        with self._lock:
            if history.last_index > self.noted.last_index:
                starts = [f"{index} {term} {checksum:08x}" for index, term, checksum in history.starts]
                content = {"last_index": history.last_index, "starts": starts}
                write_json(self._disk, self._directory, TERMS_NAME, content)
                self.noted = history


def _decode(content: dict[str, Any]) -> TermHistory:
    last_index = content["last_index"]
    if not isinstance(last_index, int):
        raise TypeError("an index is invalid")
    starts = [start.split() for start in content["starts"]]
    return TermHistory(
        last_index, tuple(TermStart(int(index), int(term), int(crc, 16)) for index, term, crc in starts)
    )

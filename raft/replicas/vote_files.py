"""A member's vote (votes.py) on disk.

    failures.json   which commands failed, including those after the image
    failures.tail   a copy of its last sector, which is synced first (a doublewrite buffer)
    voted           the last index voted on. Valid only if its checksum matches the failures

The files stay open, and a new failure costs two synced sectors regardless of the list's length. failures.json
is still readable by `read_json`: it is padded with spaces so that the end of the list and the checksum fall
in its last sector, which is overwritten in place. The file is replaced atomically when that sector is full or
earlier outcomes change.

State after a crash:

    while failures.tail is written   the old vote. The new one has not been counted yet
    while failures.json is written   either vote; or a torn sector, which startup restores from its copy
    before `voted` is updated        the vote up to the index in failures.json

Any other loss of failures.json fails startup, unless the image contains all the failures.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Any, Final
from zlib import crc32

from raft.core.errors import StorageError
from raft.core.types import LogIndex
from raft.replicas.outcomes import Outcomes
from raft.replicas.votes import Vote
from raft.storage.disk import File, OsDisk, replace_file
from raft.storage.errors import CorruptIdentity, os_reason
from raft.storage.json_file import JSON_FORMAT_VERSION, parse_json, read_json

FAILURES_NAME: Final = "failures.json"
TAIL_NAME: Final = "failures.tail"
VOTED_NAME: Final = "voted"

SECTOR_BYTES: Final = 512

_VOTED: Final = Struct("<QQI")
"""The last index, the decided index, and a checksum of both and of the failures."""


def _pack_voted(last_index: LogIndex, decided_index: LogIndex, failures_crc32: int) -> bytes:
    return _VOTED.pack(
        last_index, decided_index, crc32(_VOTED.pack(last_index, decided_index, failures_crc32))
    )


class _FailuresText:
    """The content of failures.json: an immutable head, and the last sector. Apart from the padding, the text
    matches the canonical form that `read_json` checksums, so the head is hashed only once."""

    def __init__(self, outcomes: Outcomes) -> None:
        self.outcomes = outcomes
        numbers = json.dumps(outcomes.encode()).encode().removesuffix(b"]")
        head = b'{"failures": "' + numbers
        self._numbers_crc32, self._head_crc32 = crc32(numbers), crc32(head)
        self.head = b" " * (-len(head) % SECTOR_BYTES) + head
        self._added = b""

    def extend(self, outcomes: Outcomes) -> None:
        """Append the new failures of a record that `extends` the current one."""
        self._added += b"".join(b", %d" % gap for gap in outcomes.gaps(len(self.outcomes.failures)))
        self.outcomes = outcomes

    def last_sector(self) -> bytes:
        """Return the last sector. It exceeds SECTOR_BYTES if too many failures were added."""
        fields = b'"format": %d, "last_index": %d' % (JSON_FORMAT_VERSION, self.outcomes.last_index)
        rest = self._added + b']", ' + fields
        return (rest + b', "crc32": "%08x"}\n' % crc32(rest + b"}", self._head_crc32)).ljust(SECTOR_BYTES)

    @property
    def failures_crc32(self) -> int:
        return crc32(self._added + b"]", self._numbers_crc32)


class VoteFiles:
    """Reads and writes the files that hold a member's vote. All methods block."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._disk = OsDisk()
        self._open: dict[str, File] = {}
        self._text: _FailuresText | None = None
        """The content of failures.json, if this process has written it."""

    def read(self, image_outcomes: Outcomes) -> tuple[Vote, bool]:
        """Return the saved vote, and whether it is complete. It is incomplete if the file is missing or lacks
        `last_index`. Raises StorageError, OSError."""
        try:
            content = self._read_failures()
        except (FileNotFoundError, CorruptIdentity) as error:
            is_missing = isinstance(error, FileNotFoundError)
            if is_missing and not self._disk.exists(f"{self._path}/{VOTED_NAME}"):
                return Vote(), False
            if (vote := self._read_voted(image_outcomes.encode())) is not None:
                return vote, True
            raise StorageError(
                f"{self._path}/{FAILURES_NAME} is {'missing' if is_missing else 'damaged'}, so commands that "
                "were refused could take effect when the log is replayed. What to do: put the file back. To "
                f"let this program judge these commands again, delete both it and {self._path}/{VOTED_NAME}"
            ) from error
        failures = json.loads(content["failures"])
        if "last_index" not in content:
            return Vote(Outcomes.decode(failures)), False
        vote = self._read_voted(failures)
        if vote is None or vote.outcomes.last_index < content["last_index"]:
            vote = Vote(Outcomes.decode(failures, content["last_index"]))
        return vote, True

    def _read_failures(self) -> dict[str, Any]:
        """Read failures.json, and repair it if its last sector is torn. Raises like `read_json`."""
        try:
            return read_json(self._disk, self._path, FAILURES_NAME)
        except CorruptIdentity:
            if not self._disk.exists(f"{self._path}/{TAIL_NAME}"):
                raise
        path = Path(self._path, FAILURES_NAME)
        data = path.read_bytes()[:-SECTOR_BYTES] + path.with_name(TAIL_NAME).read_bytes()
        content = parse_json(data, str(path))
        replace_file(self._disk, self._path, FAILURES_NAME, data)
        return content

    def _read_voted(self, failures: Sequence[int]) -> Vote | None:
        """Return the vote, if the `voted` file is intact and was written for these encoded failures."""
        with suppress(FileNotFoundError), open(f"{self._path}/{VOTED_NAME}", "rb") as file:
            if len(data := file.read()) == _VOTED.size:
                last_index, decided_index, _ = _VOTED.unpack(data)
                if data == _pack_voted(last_index, decided_index, crc32(json.dumps(failures).encode())):
                    return Vote(Outcomes.decode(failures, last_index), decided_index)
        return None

    def is_quick(self, vote: Vote) -> bool:
        """Whether `write` only overwrites a few bytes of an open file, since the vote has no new failure."""
        if self._text is None:
            return False
        saved = self._text.outcomes
        return len(vote.outcomes.failures) == len(saved.failures) and vote.outcomes.extends(saved)

    def write(self, vote: Vote, *, syncs: bool) -> None:
        """Save a vote. Failures are always synced. Unless `syncs`, later successes survive a process crash
        but not a power cut, which saves one sync per batch of commands. Raises StorageError: fatal."""
        try:
            self._text = self._write_failures(vote.outcomes)
            voted = _pack_voted(vote.outcomes.last_index, vote.decided_index, self._text.failures_crc32)
            self._overwrite(VOTED_NAME, voted, 0, syncs=syncs)
        except OSError as error:
            raise StorageError(f"the vote cannot be written: {os_reason(error, self._path)}") from error

    def _write_failures(self, outcomes: Outcomes) -> _FailuresText:
        text = self._text
        if text is not None and outcomes.extends(text.outcomes):
            if len(outcomes.failures) == len(text.outcomes.failures):
                return text
            text.extend(outcomes)
            if len(sector := text.last_sector()) == SECTOR_BYTES:
                self._overwrite(TAIL_NAME, sector, 0, syncs=True)
                self._overwrite(FAILURES_NAME, sector, len(text.head), syncs=True)
                return text
        if FAILURES_NAME in self._open:
            self._open.pop(FAILURES_NAME).close()
        text = _FailuresText(outcomes)
        self._overwrite(TAIL_NAME, text.last_sector(), 0, syncs=True)
        replace_file(self._disk, self._path, FAILURES_NAME, text.head + text.last_sector())
        return text

    def _overwrite(self, name: str, data: bytes, offset: int, *, syncs: bool) -> None:
        if name not in self._open:
            self._open[name] = self._disk.open(f"{self._path}/{name}", create=True)
        self._open[name].write_at(data, offset)
        if syncs:
            self._open[name].sync_data()

    def close(self) -> None:
        while self._open:
            self._open.popitem()[1].close()

"""The files of a JsonMachine, and the snapshots that carry its image to other members.

    state.json        the image: a line with a header, then the encoded state
    failures.json     this member's vote (votes.py): which commands failed, including those after the image
    voted             how far the vote reaches, if only successes have followed the writing of failures.json
    rebuild.json      exists while the state must be replaced by another member's, and says why
    digests.json      whether the state is a copy, and who disputes it (digest_history.py)
    diverged-*.json   the images of states that differed from another member's, and were replaced
    replaced-*.json   the images of states that were too far behind to be compared, and were replaced

`voted` is overwritten in place, and is valid only with the failures.json whose checksum it has. The others
are replaced atomically. A snapshot sets the old image aside, removes digests.json, replaces the image, and
then removes rebuild.json. After a crash between these steps, the member asks for another snapshot.

Without a usable image, the log is replayed or another member sends its state. A vote cannot be recovered that
way, so its loss fails the start, unless the image has all of its failures.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from struct import Struct
from typing import Final, Literal, NamedTuple
from zlib import crc32

from raft.core.errors import StorageError
from raft.core.types import LogIndex
from raft.json_machine.digest_history import DigestHistory
from raft.json_machine.encoding import Encoded
from raft.json_machine.outcomes import Outcomes
from raft.json_machine.votes import Vote
from raft.runtime.state_machine import SNAPSHOT_CHUNK_BYTES, SnapshotChunk
from raft.storage.disk import OsDisk, write_file
from raft.storage.errors import CorruptIdentity, FormatTooNew, os_reason
from raft.storage.json_file import read_json, write_json

logger = logging.getLogger(__name__)

IMAGE_NAME: Final = "state.json"
FAILURES_NAME: Final = "failures.json"
VOTED_NAME: Final = "voted"
REBUILD_NAME: Final = "rebuild.json"
DIGESTS_NAME: Final = "digests.json"

DIVERGED_KEPT_MAX: Final = 10
"""Older images of each kind are removed, since a faulty program may diverge again and again."""

_VOTED: Final = Struct("<QQI")
"""The last index, the decided index, and a checksum of both and of the failures."""

PLAIN_FORMAT: Final = 1
TAGGED_FORMAT: Final = 2


class Image(NamedTuple):
    """The state at one index."""

    outcomes: Outcomes
    state: Encoded
    version: int = 0
    """The highest version of a command that was applied."""

    @property
    def applied_index(self) -> LogIndex:
        return self.outcomes.last_index

    def pack(self) -> bytes:
        history = [self.version, *self.outcomes.encode()]
        header = {
            "format": TAGGED_FORMAT if self.state.is_tagged else PLAIN_FORMAT,
            "applied_index": self.applied_index,
            "crc32": crc32(self.state.text),
            "history": history,
            "history_crc32": _checksum(history),
        }
        header["header_crc32"] = _checksum(header)
        return json.dumps(header).encode() + b"\n" + self.state.text

    @classmethod
    def unpack(cls, data: bytes, path: str) -> Image:
        """Raises FormatTooNew; ValueError if this is not an image, or a damaged one."""
        first, _, text = data.partition(b"\n")
        header = json.loads(first)
        if not isinstance(header, dict) or not isinstance(header.get("format"), int):
            raise ValueError("not a state")
        if header["format"] > TAGGED_FORMAT:
            raise FormatTooNew(path, header["format"], TAGGED_FORMAT)
        header_crc32 = header.pop("header_crc32", None)  # releases up to 0.7.0 wrote none
        if header_crc32 not in (None, _checksum(header)):
            raise ValueError("the checksum of the header is wrong")
        index, history = header.get("applied_index"), header.get("history", [0])
        is_history_intact = header.get("history_crc32", _checksum([0])) == _checksum(history)
        if header.get("crc32") != crc32(text) or not is_history_intact or not isinstance(index, int):
            raise ValueError("the checksum is wrong")
        version, *failures = history  # releases up to 0.5.0 recorded no failures
        outcomes = Outcomes.decode(failures, index) if failures else Outcomes(index, index, index)
        return cls(outcomes, Encoded(text, header["format"] == TAGGED_FORMAT), version)


def _checksum(content: object) -> int:
    return crc32(json.dumps(content).encode())


def _pack_voted(last_index: LogIndex, decided_index: LogIndex, failures_crc32: int) -> bytes:
    return _VOTED.pack(
        last_index, decided_index, crc32(_VOTED.pack(last_index, decided_index, failures_crc32))
    )


class Rebuild(NamedTuple):
    """Why the state must come from another member."""

    reason: str
    applied_index: LogIndex = 0
    """How far the diverged state had got. 0 at a new member, which has none."""


class Files:
    """The directory of one machine. All methods block."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.image_path = f"{path}/{IMAGE_NAME}"
        self.image_problem = ""
        """Why there is no usable image on disk, if `read_image` found none and none was saved since."""
        self._disk = OsDisk()
        self._saved_failures: object = None
        """What failures.json has, if this process has written it."""
        self._failures_crc32 = 0

    def read_image(self) -> Image | None:
        """Raises FormatTooNew, OSError."""
        try:
            with open(self.image_path, "rb") as file:
                return Image.unpack(file.read(), self.image_path)
        except FileNotFoundError:
            self.image_problem = f"{self.image_path} is missing"
        except ValueError as error:
            self.image_problem = f"{self.image_path} is damaged ({error})"
            logger.warning("%s", self.image_problem)
        return None

    def write_image(self, image: Image) -> None:
        """Raises StorageError."""
        try:
            self.stage_image("new", image)
            self.commit_image("new")
        except OSError as error:
            raise StorageError(f"{IMAGE_NAME} cannot be written: {os_reason(error, self.path)}") from error

    def stage_image(self, suffix: str, image: Image) -> None:
        write_file(self._disk, f"{self.image_path}.{suffix}", image.pack())

    def commit_image(self, suffix: str) -> None:
        self._disk.rename(f"{self.image_path}.{suffix}", self.image_path)
        self._disk.sync_directory(self.path)
        self.image_problem = ""

    def discard_image(self, suffix: str) -> None:
        with suppress(OSError):
            self._disk.unlink(f"{self.image_path}.{suffix}")

    def set_aside(self, image: Image, kind: Literal["diverged", "replaced"] = "diverged") -> None:
        """Keep the image of a state that is given up, and log where. Idempotent. Raises OSError."""
        path = f"{self.path}/{kind}-{image.applied_index}-{crc32(image.state.text):08x}.json"
        if not self._disk.exists(path):
            self.stage_image("diverged", image)
            self._disk.rename(f"{self.image_path}.diverged", path)
            self._disk.sync_directory(self.path)
            logger.warning("the %s state, as of index %d, is kept in %s", kind, image.applied_index, path)
        kept = [entry for entry in os.scandir(self.path) if entry.name.startswith(f"{kind}-")]
        for entry in sorted(kept, key=lambda entry: entry.stat().st_mtime_ns)[:-DIVERGED_KEPT_MAX]:
            logger.warning("removing %s, the oldest of the states that were set aside", entry.path)
            self._disk.unlink(entry.path)

    def read_vote(self, imaged: Outcomes) -> tuple[Vote, bool]:
        """Return the saved vote, and whether it is complete. Release 0.6.0 saved only the failures, and
        earlier ones nothing. `imaged` are the outcomes of the saved image. Raises StorageError, OSError."""
        try:
            content = read_json(self._disk, self.path, FAILURES_NAME)
        except (FileNotFoundError, CorruptIdentity) as error:
            is_missing = isinstance(error, FileNotFoundError)
            if is_missing and not self._disk.exists(f"{self.path}/{VOTED_NAME}"):
                return Vote(), False
            if (vote := self._read_voted(imaged.encode())) is not None:
                return vote, True
            raise StorageError(
                f"{self.path}/{FAILURES_NAME} is {'missing' if is_missing else 'damaged'}, so commands that "
                "were refused could take effect when the log is replayed. What to do: put the file back. To "
                f"let this program judge these commands again, delete both it and {self.path}/{VOTED_NAME}"
            ) from error
        failures = json.loads(content["failures"])
        if "last_index" not in content:
            return Vote(Outcomes.decode(failures)), False
        vote = self._read_voted(failures)
        if vote is None or vote.outcomes.last_index < content["last_index"]:
            vote = Vote(Outcomes.decode(failures, content["last_index"]))
        return vote, True

    def _read_voted(self, failures: Sequence[int]) -> Vote | None:
        """Return the vote, if the file `voted` is intact and was written for these encoded failures."""
        with suppress(FileNotFoundError), open(f"{self.path}/{VOTED_NAME}", "rb") as file:
            if len(data := file.read()) == _VOTED.size:
                last_index, decided_index, _ = _VOTED.unpack(data)
                if data == _pack_voted(last_index, decided_index, _checksum(failures)):
                    return Vote(Outcomes.decode(failures, last_index), decided_index)
        return None

    def write_vote(self, vote: Vote, *, syncs: bool) -> None:
        """Save a vote. Failures are always synced. Unless `syncs`, later successes survive only the end of
        the process, which saves a sync for each batch of commands. Raises StorageError."""
        outcomes = vote.outcomes
        failures = (outcomes.origin, outcomes.unlisted_count, outcomes.listed_after, outcomes.failures)
        if failures != self._saved_failures:
            encoded = outcomes.encode()  # as text, since an indented list is slow to write
            self._write(FAILURES_NAME, {"failures": json.dumps(encoded), "last_index": outcomes.last_index})
            self._saved_failures, self._failures_crc32 = failures, _checksum(encoded)
        try:
            with closing(self._disk.open(f"{self.path}/{VOTED_NAME}", create=True)) as file:
                file.write_at(_pack_voted(outcomes.last_index, vote.decided_index, self._failures_crc32), 0)
                if syncs:
                    file.sync_data()
        except OSError as error:
            raise StorageError(f"{VOTED_NAME} cannot be written: {os_reason(error, self.path)}") from error

    def read_rebuild(self) -> Rebuild | None:
        try:
            content = read_json(self._disk, self.path, REBUILD_NAME)
        except FileNotFoundError:
            return None
        return Rebuild(*(content[name] for name in Rebuild._fields))

    def write_rebuild(self, rebuild: Rebuild) -> None:
        """Raises StorageError."""
        self._write(REBUILD_NAME, {**rebuild._asdict(), "failed_index": 0})  # release 0.6.0 needs the field

    def remove_rebuild(self) -> None:
        self._remove(REBUILD_NAME)

    def read_history(self) -> DigestHistory:
        """Raises FormatTooNew, OSError."""
        try:
            content = read_json(self._disk, self.path, DIGESTS_NAME)
        except FileNotFoundError:
            return DigestHistory()
        except CorruptIdentity:
            logger.warning("%s/%s is damaged. The next comparison replaces it", self.path, DIGESTS_NAME)
            return DigestHistory()
        matched, disputers = frozenset(content["matched"]), frozenset(content["disputers"])
        return DigestHistory(content["is_copy"], matched, disputers)

    def write_history(self, history: DigestHistory) -> None:
        """Raises StorageError."""
        members = {"matched": sorted(history.matched), "disputers": sorted(history.disputers)}
        self._write(DIGESTS_NAME, {"is_copy": history.is_copy, **members})

    def remove_history(self) -> None:
        self._remove(DIGESTS_NAME)

    def _remove(self, name: str) -> None:
        with suppress(FileNotFoundError):
            self._disk.unlink(f"{self.path}/{name}")
            self._disk.sync_directory(self.path)

    def _write(self, name: str, content: dict[str, object]) -> None:
        try:
            write_json(self._disk, self.path, name, content)
        except OSError as error:
            raise StorageError(f"{name} cannot be written: {os_reason(error, self.path)}") from error


class Source:
    """An outgoing snapshot. The position of a chunk is its end offset."""

    def __init__(self, image: Image) -> None:
        self.index = image.applied_index
        self._data = image.pack()

    def chunks(self, after: bytes | None) -> Iterator[SnapshotChunk]:
        for start in range(int(after or b"0"), len(self._data), SNAPSHOT_CHUNK_BYTES):
            end = min(start + SNAPSHOT_CHUNK_BYTES, len(self._data))
            yield SnapshotChunk(self._data[start:end], str(end).encode())

    def close(self) -> None:
        self._data = b""


class Sink:
    """An incoming snapshot. It is small, so it is buffered in memory until it is complete."""

    image: Image

    def __init__(self, files: Files, check: Callable[[Image], None], set_aside: Callable[[], None]) -> None:
        """`check` raises an exception if this member cannot use the image. `set_aside` is called before the
        image replaces this member's."""
        self._set_aside = set_aside
        self._files = files
        self._check = check
        self._data = bytearray()
        self.discard()

    def write(self, data: bytes) -> None:
        self._data += data

    def finish(self) -> None:
        self.image = Image.unpack(bytes(self._data), self._files.image_path)
        self._check(self.image)
        self._files.stage_image("incoming", self.image)

    @property
    def index(self) -> LogIndex:
        return self.image.applied_index

    def commit(self) -> None:
        self._set_aside()
        self._files.remove_history()
        self._files.commit_image("incoming")
        self._files.remove_rebuild()

    def discard(self) -> None:
        self._data.clear()
        self._files.discard_image("incoming")

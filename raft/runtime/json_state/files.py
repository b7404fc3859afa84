"""The files of a JsonMachine, and the snapshots that carry its image to other members.

    state.json      the image: a line with a header, then the encoded state
    failures.json   which commands failed, including those after the image. They fail in a replay too
    rebuild.json    exists while the state must be replaced by another member's, and says why

Each is replaced atomically. A snapshot replaces the image, and then removes rebuild.json. After a crash
between the two, the member asks for another snapshot.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple
from zlib import crc32

from raft.core.errors import StorageError
from raft.core.types import LogIndex
from raft.runtime.json_state.encoding import Encoded
from raft.runtime.json_state.failures import Failures
from raft.runtime.state_machine import SNAPSHOT_CHUNK_BYTES, SnapshotChunk
from raft.storage.disk import OsDisk, write_file
from raft.storage.errors import CorruptIdentity, FormatTooNew, os_reason
from raft.storage.json_file import read_json, write_json

logger = logging.getLogger(__name__)

IMAGE_NAME: Final = "state.json"
FAILURES_NAME: Final = "failures.json"
REBUILD_NAME: Final = "rebuild.json"

PLAIN_FORMAT: Final = 1
TAGGED_FORMAT: Final = 2


class Image(NamedTuple):
    """The state at one index."""

    applied_index: LogIndex
    state: Encoded
    version: int = 0
    """The highest version of a command that was applied."""
    failures: Sequence[int] = ()
    """The encoded Failures. Empty in an image of release 0.5.0 or older."""

    def pack(self) -> bytes:
        history = [self.version, *self.failures]
        header = {
            "format": TAGGED_FORMAT if self.state.is_tagged else PLAIN_FORMAT,
            "applied_index": self.applied_index,
            "crc32": crc32(self.state.text),
            "history": history,
            "history_crc32": _checksum(history),
        }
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
        index, history = header.get("applied_index"), header.get("history", [0])
        is_history_intact = header.get("history_crc32", _checksum([0])) == _checksum(history)
        if header.get("crc32") != crc32(text) or not is_history_intact or not isinstance(index, int):
            raise ValueError("the checksum is wrong")
        return cls(index, Encoded(text, header["format"] == TAGGED_FORMAT), history[0], history[1:])

    def decode_failures(self) -> Failures:
        if self.failures:
            return Failures.decode(self.failures)
        return Failures(origin=self.applied_index, listed_after=self.applied_index)


def _checksum(history: object) -> int:
    return crc32(json.dumps(history).encode())


class Rebuild(NamedTuple):
    """Why the state must come from another member."""

    reason: str
    applied_index: LogIndex = 0
    """How far the diverged state had got. 0 at a new member, which has none."""
    failed_index: LogIndex = 0
    """A command that must have succeeded in the new state, if one is known."""

    def accepts(self, image: Image) -> bool:
        if not self.applied_index:
            return True
        if not image.failures or image.applied_index < self.applied_index:
            return False
        if not self.failed_index:
            return True  # the next comparison judges it
        failures = image.decode_failures()
        return failures.origin < self.applied_index and self.failed_index not in failures.indexes


class Files:
    """The directory of one machine. All methods block."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.image_path = f"{path}/{IMAGE_NAME}"
        self._disk = OsDisk()

    def read_image(self) -> Image | None:
        """Raises FormatTooNew, OSError."""
        try:
            with open(self.image_path, "rb") as file:
                return Image.unpack(file.read(), self.image_path)
        except FileNotFoundError:
            return None
        except ValueError as error:
            # The log still has everything, or another member sends its state.
            logger.warning("%s cannot be used: %s", self.image_path, error)
            return None

    def stage_image(self, suffix: str, image: Image) -> None:
        write_file(self._disk, f"{self.image_path}.{suffix}", image.pack())

    def commit_image(self, suffix: str) -> None:
        self._disk.rename(f"{self.image_path}.{suffix}", self.image_path)
        self._disk.sync_directory(self.path)

    def discard_image(self, suffix: str) -> None:
        with suppress(OSError):
            self._disk.unlink(f"{self.image_path}.{suffix}")

    def read_failures(self) -> Failures:
        try:
            return Failures.decode(json.loads(read_json(self._disk, self.path, FAILURES_NAME)["failures"]))
        except FileNotFoundError:
            return Failures()
        except CorruptIdentity:
            logger.warning("%s/%s is damaged, and is ignored", self.path, FAILURES_NAME)
            return Failures()

    def write_failures(self, encoded: Sequence[int]) -> None:
        """Raises StorageError."""
        self._write(FAILURES_NAME, {"failures": json.dumps(encoded)})  # an indented list is slow to write

    def read_rebuild(self) -> Rebuild | None:
        try:
            content = read_json(self._disk, self.path, REBUILD_NAME)
        except FileNotFoundError:
            return None
        return Rebuild(*(content[name] for name in Rebuild._fields))

    def write_rebuild(self, rebuild: Rebuild) -> None:
        """Raises StorageError."""
        self._write(REBUILD_NAME, rebuild._asdict())

    def remove_rebuild(self) -> None:
        with suppress(FileNotFoundError):
            self._disk.unlink(f"{self.path}/{REBUILD_NAME}")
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

    def __init__(self, files: Files, check: Callable[[Image], None]) -> None:
        """`check` raises an exception if this member cannot use the image."""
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
        self._files.commit_image("incoming")
        self._files.remove_rebuild()

    def discard(self) -> None:
        self._data.clear()
        self._files.discard_image("incoming")

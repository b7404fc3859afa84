"""The *image* of a JsonMachine: a checkpoint of its state, which is both its file and its snapshot.

state.json has a header line, and then the encoded state. It is replaced atomically.
"""

import json
import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple
from zlib import crc32

from raft.core.errors import StorageError
from raft.core.types import LogIndex
from raft.migrations import complete_image_header
from raft.replicas.encoding import Encoded
from raft.replicas.files import IMAGE_NAME, BackupKind, Files
from raft.replicas.outcomes import Outcomes
from raft.runtime.state_machine import SNAPSHOT_CHUNK_BYTES, SnapshotChunk
from raft.storage.disk import write_file
from raft.storage.errors import FormatTooNew, os_reason

logger = logging.getLogger(__name__)

BACKUPS_MAX: Final = 10
"""The number of diverged states that are kept. It is limited because a faulty program may diverge
repeatedly."""

PLAIN_FORMAT: Final = 1
TAGGED_FORMAT: Final = 2
SWITCHED_FORMAT: Final = 3
"""The format of images taken after the SWITCH entry. Releases that predate the entry reject it."""


class Image(NamedTuple):
    """A checkpoint: the encoded state at one log index, with the outcomes of the commands up to there."""

    outcomes: Outcomes
    state: Encoded
    version: int = 0
    """The highest command version applied so far."""
    is_switched: bool = False
    """Whether the SWITCH entry has been applied (replicas/switch.py)."""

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
        }
        if self.is_switched:
            header |= {"format": SWITCHED_FORMAT, "is_tagged": self.state.is_tagged}
        header["header_crc32"] = _checksum(header)
        return json.dumps(header).encode() + b"\n" + self.state.text

    @classmethod
    def unpack(cls, data: bytes, path: str) -> Image:
        """Parse the result of `pack`. Raises FormatTooNew, or ValueError if the data is not an intact
        image."""
        first, _, text = data.partition(b"\n")
        header = json.loads(first)
        if not isinstance(header, dict) or not isinstance(header.get("format"), int):
            raise ValueError("invalid header")
        if header["format"] > SWITCHED_FORMAT:
            raise FormatTooNew(path, header["format"], SWITCHED_FORMAT)
        if "header_crc32" not in header:
            header = complete_image_header(header)
        elif header.pop("header_crc32") != _checksum(header):
            raise ValueError("header checksum mismatch")
        index = header.get("applied_index")
        if header.get("crc32") != crc32(text) or not isinstance(index, int):
            raise ValueError("checksum mismatch")
        version, *failures = header["history"]
        outcomes = Outcomes.decode(failures, index)
        is_tagged = header.get("is_tagged", header["format"] == TAGGED_FORMAT)
        return cls(outcomes, Encoded(text, is_tagged), version, header["format"] == SWITCHED_FORMAT)


def _checksum(content: object) -> int:
    return crc32(json.dumps(content).encode())


class ImageFiles(Files):
    """The state directory of a JsonMachine."""

    state_name = IMAGE_NAME

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.image_path = f"{path}/{IMAGE_NAME}"

    def read_image(self) -> Image | None:
        """Return the saved image, or None if it is missing or corrupt. Raises FormatTooNew, OSError."""
        try:
            with open(self.image_path, "rb") as file:
                return Image.unpack(file.read(), self.image_path)
        except FileNotFoundError:
            self.state_error = f"{self.image_path} is missing"
        except ValueError as error:
            self.state_error = f"{self.image_path} is damaged ({error})"
            logger.warning("%s", self.state_error)
        return None

    def write_image(self, image: Image) -> None:
        """Replace the saved image atomically. Raises StorageError."""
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
        self.state_error = None

    def discard_image(self, suffix: str) -> None:
        with suppress(OSError):
            self._disk.unlink(f"{self.image_path}.{suffix}")

    def back_up(self, image: Image, kind: BackupKind = "diverged") -> None:
        """Save a backup of an image, and prune the oldest backups. Idempotent. Raises OSError."""
        path = f"{self.path}/{kind}-{image.applied_index}-{crc32(image.state.text):08x}.json"
        if not self._disk.exists(path):
            self.stage_image("diverged", image)
            self._disk.rename(f"{self.image_path}.diverged", path)
            self._disk.sync_directory(self.path)
            logger.warning("backed up the %s state at index %d to %s", kind, image.applied_index, path)
        self.remove_backups(kind, keep=BACKUPS_MAX)


class ImageSource:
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


class ImageSink:
    """An incoming snapshot. It is small, so it is buffered in memory until it is complete. `check` raises if
    this member cannot use its version. `back_up` runs before the old image is replaced."""

    image: Image

    def __init__(self, files: ImageFiles, check: Callable[[int], None], back_up: Callable[[], None]) -> None:
        self._back_up = back_up
        self._files = files
        self._check = check
        self._data = bytearray()
        self.discard()
        files.remove_backups("replaced")

    def write(self, data: bytes) -> None:
        self._data += data

    def finish(self) -> None:
        self.image = Image.unpack(bytes(self._data), self._files.image_path)
        self._check(self.image.version)
        self._files.stage_image("incoming", self.image)

    @property
    def index(self) -> LogIndex:
        return self.image.applied_index

    def commit(self) -> None:
        self._back_up()
        with self._files.replacing_state():
            self._files.commit_image("incoming")

    def discard(self) -> None:
        self._data.clear()
        self._files.discard_image("incoming")

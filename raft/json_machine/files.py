"""The files of a JsonMachine, and the snapshots that carry its image to other members.

    state.json        the image: a line with a header, then the encoded state
    failures.json     with failures.tail and `voted`: this member's vote (vote_files.py)
    rebuild.json      exists while the state must be replaced by another member's, and says why
    discarded         accompanies the rebuild.json of a state that has diverged
    digests.json      whether the state is a copy, and who disputes it (digest_history.py)
    trusted           created by an operator: the state is read and sent although it is disputed
    diverged-*.json   the images of states that differed from another member's, and were replaced
    replaced-*.json   the images of states that were too far behind to be compared, and were replaced

Images and the small JSON files are replaced atomically. A snapshot sets the old image aside, removes
digests.json, replaces the image, and then removes rebuild.json. After a crash between these steps, the member
asks for another snapshot. Without a usable image, the log is replayed or another member sends its state.

An operator keeps a diverged state by deleting rebuild.json and failures.json. `discarded` tells that from the
accidental loss of failures.json: it is written after rebuild.json and removed before it, so no crash leaves
it alone.

`trusted` vouches for one state and one program, so a snapshot and a start both remove it.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, Literal, NamedTuple
from zlib import crc32

from raft.core.errors import StorageError
from raft.core.types import LogIndex
from raft.json_machine.digest_history import DigestHistory
from raft.json_machine.encoding import Encoded
from raft.json_machine.outcomes import Outcomes
from raft.json_machine.vote_files import FAILURES_NAME, VOTED_NAME, VoteFiles
from raft.json_machine.votes import Vote
from raft.migrations import complete_image_header
from raft.runtime.state_machine import SNAPSHOT_CHUNK_BYTES, SnapshotChunk
from raft.storage.disk import OsDisk, write_file
from raft.storage.errors import CorruptIdentity, FormatTooNew, os_reason
from raft.storage.json_file import read_json, write_json

logger = logging.getLogger(__name__)

IMAGE_NAME: Final = "state.json"
REBUILD_NAME: Final = "rebuild.json"
DISCARDED_NAME: Final = "discarded"
DIGESTS_NAME: Final = "digests.json"
TRUSTED_NAME: Final = "trusted"

DIVERGED_KEPT_MAX: Final = 10
"""Older images of each kind are removed, since a faulty program may diverge again and again."""

PLAIN_FORMAT: Final = 1
TAGGED_FORMAT: Final = 2
SWITCHED_FORMAT: Final = 3
"""Of an image after the entry SWITCH, plain or tagged. A program that does not know the entry refuses it."""


class Image(NamedTuple):
    """The state at one index."""

    outcomes: Outcomes
    state: Encoded
    version: int = 0
    """The highest version of a command that was applied."""
    is_switched: bool = False
    """Whether the entry SWITCH was applied (switch.py)."""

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
            "history_crc32": _checksum(history),  # the previous release reads this
        }
        if self.is_switched:
            header |= {"format": SWITCHED_FORMAT, "is_tagged": self.state.is_tagged}
        header["header_crc32"] = _checksum(header)
        return json.dumps(header).encode() + b"\n" + self.state.text

    @classmethod
    def unpack(cls, data: bytes, path: str) -> Image:
        """Raises FormatTooNew; ValueError if this is not an image, or a damaged one."""
        first, _, text = data.partition(b"\n")
        header = json.loads(first)
        if not isinstance(header, dict) or not isinstance(header.get("format"), int):
            raise ValueError("not a state")
        if header["format"] > SWITCHED_FORMAT:
            raise FormatTooNew(path, header["format"], SWITCHED_FORMAT)
        if "header_crc32" not in header:
            header = complete_image_header(header)
        elif header.pop("header_crc32") != _checksum(header):
            raise ValueError("the checksum of the header is wrong")
        index = header.get("applied_index")
        if header.get("crc32") != crc32(text) or not isinstance(index, int):
            raise ValueError("the checksum is wrong")
        version, *failures = header["history"]
        outcomes = Outcomes.decode(failures, index)
        is_tagged = header.get("is_tagged", header["format"] == TAGGED_FORMAT)
        return cls(outcomes, Encoded(text, is_tagged), version, header["format"] == SWITCHED_FORMAT)


def _checksum(content: object) -> int:
    return crc32(json.dumps(content).encode())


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
        self.trusted_path = f"{path}/{TRUSTED_NAME}"
        self.image_problem = ""
        """Why there is no usable image on disk, if `read_image` found none and none was saved since."""
        self._disk = OsDisk()
        self._votes = VoteFiles(path)

    def close(self) -> None:
        self._votes.close()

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
        kept = [
            f"{self.path}/{name}" for name in self._disk.listdir(self.path) if name.startswith(f"{kind}-")
        ]
        for oldest in sorted(kept, key=lambda each: os.stat(each).st_mtime_ns)[:-DIVERGED_KEPT_MAX]:
            logger.warning("removing %s, the oldest of the states that were set aside", oldest)
            self._disk.unlink(oldest)

    def read_vote(self, imaged: Outcomes) -> tuple[Vote, bool]:
        """See VoteFiles.read. If an operator has chosen to keep a diverged state, the vote is forgotten."""
        if self._has(DISCARDED_NAME) and not self._has(REBUILD_NAME):
            if not self._has(FAILURES_NAME):
                self._remove(VOTED_NAME)
            self._remove(DISCARDED_NAME)
        return self._votes.read(imaged)

    def write_vote(self, vote: Vote, *, syncs: bool) -> None:
        """See VoteFiles.write."""
        self._votes.write(vote, syncs=syncs)

    def read_rebuild(self) -> Rebuild | None:
        try:
            content = read_json(self._disk, self.path, REBUILD_NAME)
        except FileNotFoundError:
            return None
        return Rebuild(*(content[name] for name in Rebuild._fields))

    def write_rebuild(self, rebuild: Rebuild) -> None:
        """Raises StorageError."""
        self._write(REBUILD_NAME, rebuild._asdict())
        self.mark_discarded(rebuild)

    def mark_discarded(self, rebuild: Rebuild) -> None:
        """Write the file `discarded` if this rebuild lacks it. Raises StorageError."""
        if rebuild.applied_index and not self._has(DISCARDED_NAME):
            self._write(DISCARDED_NAME, {})

    def remove_rebuild(self) -> None:
        self._remove(DISCARDED_NAME)
        self._remove(REBUILD_NAME)

    def read_history(self) -> DigestHistory | None:
        """Return None if the file is damaged. Raises FormatTooNew, OSError."""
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
        """Raises StorageError."""
        members = {"matched": sorted(history.matched), "disputers": sorted(history.disputers)}
        self._write(DIGESTS_NAME, {"is_copy": history.is_copy, **members})

    def remove_history(self) -> None:
        self._remove(DIGESTS_NAME)

    def is_trusted(self) -> bool:
        """Whether an operator lets this member serve and send a disputed state. An I/O error counts as no."""
        return os.path.exists(self.trusted_path)

    def revoke_trust(self) -> None:
        """Raises OSError."""
        if self._has(TRUSTED_NAME):
            logger.warning("removing %s, which a start or a snapshot invalidates", self.trusted_path)
            self._remove(TRUSTED_NAME)

    def _has(self, name: str) -> bool:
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
        self._files.revoke_trust()
        self._files.commit_image("incoming")
        self._files.remove_rebuild()

    def discard(self) -> None:
        self._data.clear()
        self._files.discard_image("incoming")

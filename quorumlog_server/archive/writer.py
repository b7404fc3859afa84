"""Appends to an archive, and deletes its old files.

Each record is synced before the next is written, so a crash or failed write leaves at most a torn record at
the end of the open segment and an unfinished base. `Writer.recover` removes both.
"""

import fcntl
import logging
import os
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import takewhile
from typing import BinaryIO, Final

from kvstore.pb.archive_pb2 import ArchivedCommand, ArchiveHeader, ArchiveOrigin, ArchiveRecord
from kvstore.snapshots.progress import OnProgress
from quorumlog_server.archive import files
from quorumlog_server.archive.catalog import archives_in
from quorumlog_server.archive.files import ArchiveRefused, File, FileDamaged, intact_header, list_files
from quorumlog_server.files import part_file
from raft import sync_file, sync_path

logger = logging.getLogger(__name__)

SEGMENT_BYTES_MAX: Final = 64 * 1024 * 1024
SEGMENT_S_MAX: Final = 300.0
"""The maximum age of a segment, which bounds what a copy of only the finished files is missing."""
_FIRST_NUMBER_MAX: Final = 9 * 10**9
"""Keeps file numbers within ten digits, regardless of the clock."""


@contextmanager
def locked(directory: str) -> Iterator[None]:
    """Create the directory if necessary, and lock out other archivers. Raises ArchiveRefused, OSError."""
    os.makedirs(directory, 0o700, exist_ok=True)
    sync_path(os.path.dirname(os.path.abspath(directory)))
    with open(os.path.join(directory, "lock"), "ab", opener=_open_private) as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ArchiveRefused(f"another `quorumlog snapshot follow` is writing to {directory}") from None
        for name in os.listdir(directory):
            if name.endswith(files.BASE + part_file.SUFFIX):
                os.unlink(os.path.join(directory, name))
        yield


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


class Writer:
    """Writes the segments of the last archive in a locked directory. After an OSError, call `recover` before
    anything else."""

    def __init__(self, directory: str, segment_s: float) -> None:
        """Finish each segment after `segment_s` at the latest."""
        self._directory = directory
        self._segment_s = min(segment_s, SEGMENT_S_MAX)
        self._file: BinaryIO | None = None
        self._opened_s = 0.0
        self.number = 0
        self.directory_id = 0
        self.first_number: int | None = None
        """The number of the archive's first segment; None if the next segment starts an archive."""
        self.origin: ArchiveOrigin | None = None
        self.index: int | None = None
        """The log index up to which the archive is complete; None if it has no segment."""
        self.last_command: ArchivedCommand | None = None

    def recover(self) -> None:
        """Find the end of the archive, and finish a segment that was left open."""
        self.close()
        existing = list_files(self._directory)
        if existing and existing[-1].kind == files.OPEN_SEGMENT and intact_header(existing[-1]) is None:
            os.unlink(existing.pop().path)
        self.number = existing[-1].number if existing else 0
        self.index = self.last_command = self.first_number = None
        if not (archives := [archive for archive in archives_in(self._directory) if archive.header.version]):
            return
        last = archives[-1].header
        self.origin, self.directory_id, self.first_number = last.origin, last.directory_id, last.first_number
        for file in reversed(archives[-1].files):
            if file.kind != files.BASE and (header := intact_header(file)):
                index, self.last_command = self._recover_segment(file, header.index)
                self.index = index if self.index is None else self.index
                if self.last_command is not None:  # the segments of an idle cluster have none
                    return

    def _recover_segment(self, file: File, index: int) -> tuple[int, ArchivedCommand | None]:
        """Read a segment that follows `index`, and finish it if it is open. Return its last intact index and
        command."""
        size_bytes, command = len(files.MAGIC), None
        try:
            for position, payload in enumerate(file.payloads()):
                size_bytes += files.HEAD_BYTES + len(payload)
                if position:
                    record = ArchiveRecord.FromString(payload)
                    index, command = record.index, record.commands[-1] if record.commands else command
        except FileDamaged as error:
            logger.warning("%s", error)
        if file.kind == files.OPEN_SEGMENT:
            os.truncate(file.path, size_bytes)
            self._file = open(file.path, "ab", buffering=0)  # noqa: SIM115
            self.finish_segment()
        return index, command

    def begin_archive(self, origin: ArchiveOrigin) -> None:
        """Finish the current archive, and direct further appends to a new one."""
        self.finish_segment()
        self.origin = origin
        self.index = self.last_command = self.first_number = None

    def append(self, origin: ArchiveOrigin, record: ArchiveRecord, *, after: int) -> None:
        """Durably append the commands that follow the index `after`."""
        if (origin, after) != (self.origin, self.index):
            self.finish_segment()
        self.finish_segment_if_due()
        if self._file is None:
            self._open_segment(ArchiveHeader(origin=origin, index=after, time_ms=record.time_ms))
        self._write(files.pack_record(record.SerializeToString()))
        if record.commands or after != self.index:
            self.last_command = record.commands[-1] if record.commands else None
        self.index = record.index

    def _open_segment(self, header: ArchiveHeader) -> None:
        number = self.number + 1
        if self.first_number is None:
            # Number a new archive from the Unix time, so that in a mirrored copy it cannot overwrite an
            # archive from an earlier directory. Leave a gap of at least one number, so that even a file
            # without a header can be assigned to its archive.
            number = self.first_number = max(number + 1, min(header.time_ms // 1000, _FIRST_NUMBER_MAX))
            self.directory_id = self.directory_id or secrets.randbits(64)
        header.directory_id, header.first_number = self.directory_id, self.first_number
        path = File(self._directory, number, files.OPEN_SEGMENT).path
        self._file = open(path, "xb", buffering=0, opener=_open_private)  # noqa: SIM115
        self._write(files.pack_header(header))
        sync_path(self._directory)
        self.number, self.origin, self._opened_s = number, header.origin, time.monotonic()

    def _write(self, data: bytes) -> None:
        assert self._file is not None
        try:
            while data:
                data = data[self._file.write(data) :]
            sync_file(self._file.fileno(), data_only=True)
        except OSError:
            self.close()
            raise

    def finish_segment_if_due(self) -> None:
        is_old = time.monotonic() - self._opened_s >= self._segment_s
        if self._file is not None and (is_old or self._file.tell() >= SEGMENT_BYTES_MAX):
            self.finish_segment()

    def finish_segment(self) -> None:
        """Finish the open segment, if there is one. It never changes again."""
        if self._file is not None:
            path = self._file.name
            self._write(files.END)
            self.close()
            os.rename(path, path.removesuffix(files.OPEN_SEGMENT) + files.SEGMENT)
            sync_path(self._directory)

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()


def delete_before(
    directory: str, time_ms: int, on_progress: OnProgress, *, now_ms: int, kept_bases: int = 0
) -> None:
    """Delete the files that are not needed to restore any moment from `time_ms` on, including those of
    earlier archives. Blocking. Raises OSError.

    The oldest base that is kept is verified before anything is deleted. It is never one of the last
    `kept_bases` bases, whatever their timestamps.
    """
    existing = list_files(directory)
    bases = [file for file in existing if file.kind == files.BASE]
    headers = ((base, intact_header(base)) for base in bases[: max(len(bases) - kept_bases, 0)])
    # A base's timestamp may be wrong. A base dated in the future must not block later bases, and a base
    # that looks old is ignored if it follows a recent one.
    dated = ((base, header.time_ms) for base, header in headers if header and header.time_ms <= now_ms)
    for base, _ in reversed(list(takewhile(lambda pair: pair[1] <= time_ms, dated))):
        obsolete = [file for file in existing if file.number < base.number]
        if not obsolete:
            return
        with suppress(FileDamaged):
            for _ in base.payloads():
                on_progress("verifying", 0.0)
            for file in obsolete:
                os.unlink(file.path)
            logger.info("deleted %d files before %s", len(obsolete), base.name)
            return

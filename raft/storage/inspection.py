"""Read-only inspection of a data directory.

The verdict comes from recovery.py: `scan_log` and `check_complete` give the same results here as at startup.
In addition, each segment is read independently, record by record until the checksum chain breaks. This
locates the corruption in a log that startup rejects.

Values are never shown, because a log holds everything that was ever written. An entry is shown with index,
term, kind and size; a configuration with its ids.

A running node may append to the log, and create or remove segments, during the inspection. So an error is
reported as corruption only if two scans produce the same message. Bytes before the tail never change, so real
corruption persists, whereas an artifact of a concurrent write does not.
"""

import fcntl
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from typing import NamedTuple

from raft.core.entry_codec import decode_entries
from raft.core.errors import StorageError
from raft.core.types import EntryKind, HardState, LogIndex, Membership, Term
from raft.storage.directory import IDENTITY_NAME, LOCK_NAME, DataDirectory
from raft.storage.disk import Disk, OsDisk, OsFile
from raft.storage.errors import CorruptIdentity, CorruptLog, LostDurableData
from raft.storage.high_water import HIGH_WATER_NAME, Mark, find_high_water
from raft.storage.record import (
    Identity,
    Record,
    RecordReader,
    RecordType,
    SegmentHeader,
    decode_hard_state,
    decode_segment_header,
    decode_snapshot_mark,
    decode_truncated_prefix,
    identity_seed,
    pack_position,
)
from raft.storage.recovery import LogScan, check_complete, close_files, scan_log
from raft.storage.segment import list_segments, segment_path

SCANS_MAX = 6
"""How many times to scan a running node's log while waiting for the same error twice."""


class Verdict(StrEnum):
    """How a node would treat the directory at startup, from best to worst."""

    SOUND = "sound"
    TORN = "torn"
    """A power cut or a kill tore the last write, before it was acknowledged. It is truncated at startup."""
    RECOVERING = "recovering"
    """The tail of the log was lost, and the member has not caught up yet. It starts without a vote
    (recovery.py). The only member of a cluster refuses to start."""
    UNKNOWN = "unknown"
    """A running node is changing the log so fast that no error was seen twice."""
    DAMAGED = "damaged"
    """A node refuses to start from the directory."""


class Finding(NamedTuple):
    """An anomaly that a clean shutdown would not leave behind."""

    path: str
    offset: int | None
    """The byte offset in the file, if applicable."""
    kind: str
    """The name of the error that startup would raise, or "Torn"."""
    text: str
    """What was found and what was expected, in human-readable form."""


class EntryInfo(NamedTuple):
    """An entry as it was written, without its value."""

    index: LogIndex  # type: ignore[assignment] # shadows tuple.index, which nobody calls
    term: Term
    kind: str
    """The name of an EntryKind, in lower case."""
    data_bytes: int
    generation: int
    offset: int
    """The offset of its record in the segment."""
    is_current: bool | None
    """False if the entry was replaced by a later write, or dropped. None if that is unknown."""


@dataclass(slots=True)
class SegmentInfo:
    """One segment file, up to the first break in its checksum chain."""

    path: str
    generation: int
    size_bytes: int = 0
    whole_bytes: int = 0
    """The end of the last intact record."""
    written_bytes: int = 0
    """The end of the last nonzero byte."""
    header: SegmentHeader | None = None
    records: int = 0
    batches: int = 0
    first_batch: int = 0
    last_batch: int = 0
    first_index: LogIndex = 0
    """The lowest index in the segment, or 0 if it has no entries. Includes replaced entries."""
    last_index: LogIndex = 0
    chain: int = 0
    """The crc of its last intact record, which the next segment's header must name."""

    @property
    def is_spare(self) -> bool:
        """Whether it is preallocated and not used yet."""
        return not self.written_bytes


class TruncationInfo(NamedTuple):
    """A record that truncated a prefix of the log, and its location on disk."""

    path: str
    offset: int
    kind: str
    """"compaction" or "snapshot"."""
    first_index: LogIndex
    """The log's first index after this record."""
    previous_term: Term
    dropped_through: int
    """Segments up to this one are no longer valid."""


@dataclass(slots=True)
class Inspection:
    """The result of inspecting a data directory."""

    path: str
    holder: int | None = None
    """The process id of the node that uses the directory, or 0 if it is unknown. None if no node does."""
    directory: DataDirectory | None = None
    """None if the directory has no readable identity."""
    installing: tuple[LogIndex, Term, Membership] | None = None
    """The snapshot that was being installed when the node stopped."""
    high_water: Mark | None = None
    segments: list[SegmentInfo] = field(default_factory=list)
    beginnings: list[TruncationInfo] = field(default_factory=list)
    hard_state: HardState | None = None
    """The last readable hard state, even if the log is corrupt after it."""
    scan: LogScan | None = None
    """The log as it is read at startup, with its files closed. None if startup would fail earlier."""
    findings: list[Finding] = field(default_factory=list)
    verdict: Verdict = Verdict.SOUND

    def worsen(self, verdict: Verdict) -> None:
        order = list(Verdict)
        self.verdict = max(self.verdict, verdict, key=order.index)

    def memberships(self) -> Sequence[tuple[LogIndex, Membership]]:
        """Return the (index, configuration) pairs that startup reads, oldest first, or () if it fails."""
        return self.scan.memberships.decoded() if self.scan is not None else ()

    def entries(
        self, first: LogIndex = 0, last: LogIndex | None = None, *, disk: Disk | None = None
    ) -> Iterator[EntryInfo]:
        """Yield the entries from `first` to `last` in the order in which they were written. This includes
        replaced and dropped ones whose records still exist. Raises OSError."""
        return (info for info, _ in self.entries_with_data(first, last, disk=disk))

    def entries_with_data(
        self, first: LogIndex = 0, last: LogIndex | None = None, *, disk: Disk | None = None
    ) -> Iterator[tuple[EntryInfo, bytes]]:
        """Like `entries`, with the data of each. Callers must not show the values in it."""
        disk = disk or ReadOnlyDisk()
        for info in self.segments:
            if not info.first_index or info.last_index < first or (last and info.first_index > last):
                continue
            with _Segment(disk, info.path) as segment:
                for offset, record in segment.records():
                    if offset >= info.whole_bytes:
                        break
                    if record.type != RecordType.ENTRIES:
                        continue
                    for index, term, kind, data in decode_entries(bytes(record.payload)):
                        if index >= first and (last is None or index <= last):
                            location = (info.generation, offset)
                            name = EntryKind(kind).name.lower()
                            is_current = self._is_current(index, *location)
                            yield EntryInfo(index, term, name, len(data), *location, is_current), data

    def _is_current(self, index: LogIndex, generation: int, offset: int) -> bool | None:
        if self.scan is None:
            return None
        positions = self.scan.positions
        if not positions.first_index <= index < positions.next_index:
            return False
        return positions[index] == pack_position(generation, offset)


class _ReadOnlyFile(OsFile):
    def write_at(self, data: bytes, offset: int) -> None:
        raise AssertionError("cannot write: read-only disk")

    def truncate(self, size: int) -> None:
        raise AssertionError("cannot truncate: read-only disk")


class ReadOnlyDisk(OsDisk):
    """The machine's file system for inspections: files are opened for reading only. Calls that would modify
    something are bugs, and raise AssertionError."""

    def open(self, path: str, *, create: bool = False) -> OsFile:
        if create:
            raise AssertionError("cannot create a file: read-only disk")
        return _ReadOnlyFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC), path)

    def make_directory(self, path: str) -> None:
        raise AssertionError("cannot create a directory: read-only disk")

    def rename(self, source: str, target: str) -> None:
        raise AssertionError("cannot rename: read-only disk")

    def unlink(self, path: str) -> None:
        raise AssertionError("cannot unlink: read-only disk")

    def sync_directory(self, path: str) -> None:
        raise AssertionError("cannot sync: read-only disk")


def inspect_directory(path: str, *, disk: Disk | None = None, holder: int | None = None) -> Inspection:
    """Examine the data directory `path` and modify nothing. Damage is reported as findings, not as
    exceptions.

    By default, use the real file system and detect the lock's `holder`. Blocks: it reads the whole log twice.
    """
    if disk is None:
        disk, holder = ReadOnlyDisk(), _lock_holder(path)
    inspection = Inspection(path, holder)
    attempts = SCANS_MAX if holder is not None else 1
    for step, where in ((_inspect_directory, path), (_check_log, f"{path}/log")):
        finding, is_conclusive = _scan_until_stable(
            partial(_run_check, partial(step, disk, inspection), where), attempts
        )
        if finding is not None:
            inspection.findings.append(finding)
            inspection.worsen(Verdict.DAMAGED if is_conclusive else Verdict.UNKNOWN)
    _inspect_segments(disk, f"{path}/log", inspection)
    return inspection


def _lock_holder(path: str) -> int | None:
    """Return the process id of the node that holds the lock, 0 if it cannot be read, or None if no node does.

    The lock is released immediately. Keeping it could prevent a node from starting, which would be worse than
    reading a log that changes.
    """
    try:
        descriptor = os.open(f"{path}/{LOCK_NAME}", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        text = os.pread(descriptor, 32, 0).strip()
        return int(text) if text.isdigit() else 0
    finally:
        os.close(descriptor)
    return None


def _scan_until_stable(scan_once: Callable[[], Finding | None], attempts: int) -> tuple[Finding | None, bool]:
    """Scan until there is no error, or the same error occurs twice. Return the last result, and whether it is
    conclusive. With `attempts` of 1, the only scan is conclusive."""
    finding = scan_once()
    for _ in range(attempts - 1):
        before, finding = finding, None if finding is None else scan_once()
        if finding == before:
            return finding, True
    return finding, finding is None or attempts == 1


def _run_check(step: Callable[[], None], where: str) -> Finding | None:
    try:
        step()
    except CorruptLog as error:
        return Finding(error.path, error.offset, type(error).__name__, str(error))
    except LostDurableData as error:
        return Finding(error.paths[0], None, type(error).__name__, str(error))
    except StorageError as error:
        return Finding(getattr(error, "path", where), None, type(error).__name__, str(error))
    except OSError as error:
        name = error.filename or where
        return Finding(name, None, "Unreadable", f"{name} cannot be read: {error.strerror or error}")
    return None


def _inspect_directory(disk: Disk, inspection: Inspection) -> None:
    log = f"{inspection.path}/log"
    try:
        inspection.directory = DataDirectory.open_read_only(inspection.path, disk)
    except FileNotFoundError:
        if disk.exists(log) and disk.listdir(log):
            file = f"{inspection.path}/{IDENTITY_NAME}"
            raise CorruptIdentity(file, f"the file is gone, but {log} contains a log") from None
        return  # the node stopped before it had an identity, and will initialize the directory again
    inspection.installing = inspection.directory.installing()


def _check_log(disk: Disk, inspection: Inspection) -> None:
    """Read the log like `open_log`, and raise the same errors."""
    log = f"{inspection.path}/log"
    inspection.scan = None
    if inspection.directory is not None:
        inspection.directory.check_log()
    if not disk.exists(log):
        return
    # Read the mark first, since the log is always ahead of it. Otherwise a running node could appear to have
    # lost data.
    high_water = find_high_water(disk, log)
    if high_water is not None:
        inspection.high_water = high_water.mark
        high_water.close()
    identity = (
        inspection.directory.identity if inspection.directory is not None else _identity_in_headers(disk, log)
    )
    if identity is None:
        return
    scan = scan_log(disk, log, identity)
    close_files(scan)
    inspection.scan = scan
    inspection.hard_state = scan.hard_state
    mark = inspection.high_water or Mark()
    loss = check_complete(scan, mark, log, f"{log}/{HIGH_WATER_NAME}")
    if loss or mark.is_recovering:
        path = segment_path(log, scan.end_generation)
        text = (
            f"{path} ends at byte {scan.end_offset}: {loss}. " if loss else "Durable data was lost earlier. "
        )
        text += "The member has no vote until it has caught up"
        inspection.findings.append(Finding(path, scan.end_offset, "LostDurableData", text))
        inspection.worsen(Verdict.RECOVERING)
    if inspection.holder is not None:
        return  # an apparently torn tail is a write in progress
    for torn in scan.torn:
        path = segment_path(log, torn.generation)
        text = (
            f"{path} is torn at byte {torn.start}: {torn.end - torn.start} bytes belong to no complete "
            f"batch; batch {scan.batch + 1} was being written when the node stopped. Startup truncates them"
        )
        inspection.findings.append(Finding(path, torn.start, "Torn", text))
        inspection.worsen(Verdict.TORN)


def _identity_in_headers(disk: Disk, log: str) -> Identity | None:
    """Return the identity from the segment headers. The lack of a valid identity.json is already reported."""
    for generation in list_segments(disk, log):
        with _Segment(disk, segment_path(log, generation)) as segment:
            for _, header in segment.records():
                return decode_segment_header(header.payload).identity
    return None


def _inspect_segments(disk: Disk, log: str, inspection: Inspection) -> None:
    try:
        generations = list_segments(disk, log)
    except OSError:
        return  # if this error would stop a node, the log scan has reported it
    for generation in generations:
        info = SegmentInfo(segment_path(log, generation), generation)
        try:
            _inspect_segment(disk, info, inspection)
        except FileNotFoundError:
            continue  # dropped meanwhile
        except OSError, ValueError:
            # Already reported if startup reads this segment. Keep what was read so far.
            pass
        inspection.segments.append(info)


def _inspect_segment(disk: Disk, info: SegmentInfo, inspection: Inspection) -> None:
    with _Segment(disk, info.path) as segment:
        info.size_bytes = segment.reader.size
        info.written_bytes = segment.reader.last_written(0)
        for offset, record in segment.records():
            _inspect_record(record, offset, info, inspection)
            info.records += 1
            info.batches += record.is_batch_end
            info.first_batch = info.first_batch or record.batch
            info.last_batch = record.batch
            info.whole_bytes = record.end
            info.chain = record.crc
        info.written_bytes = max(info.written_bytes, info.whole_bytes)


def _inspect_record(record: Record, offset: int, info: SegmentInfo, inspection: Inspection) -> None:
    kind = record.type
    if kind == RecordType.SEGMENT_HEADER:
        info.header = decode_segment_header(record.payload)
    elif kind == RecordType.ENTRIES:
        # Decoding also checks the data, which is not shown.
        entries = decode_entries(bytes(record.payload))
        info.first_index = min(info.first_index or entries[0].index, entries[0].index)
        info.last_index = max(info.last_index, entries[-1].index)
    elif kind == RecordType.HARD_STATE and inspection.scan is None:
        inspection.hard_state = decode_hard_state(record.payload)
    elif kind == RecordType.TRUNCATED_PREFIX:
        prefix = decode_truncated_prefix(record.payload)
        inspection.beginnings.append(
            TruncationInfo(
                info.path,
                offset,
                "compaction",
                prefix.first_index,
                prefix.previous_term,
                prefix.dropped_through,
            )
        )
    elif kind == RecordType.SNAPSHOT_MARK:
        mark = decode_snapshot_mark(record.payload)
        inspection.beginnings.append(
            TruncationInfo(info.path, offset, "snapshot", mark.index + 1, mark.term, mark.dropped_through)
        )


class _Segment:
    """An open segment file, read with the identity in its own header."""

    def __init__(self, disk: Disk, path: str) -> None:
        self._file = disk.open(path)
        self.reader = RecordReader(self._file, 0)

    def __enter__(self) -> _Segment:
        return self

    def __exit__(self, *exception: object) -> None:
        self._file.close()

    def records(self) -> Iterator[tuple[int, Record]]:
        """Yield (offset, record) until the checksum chain breaks. Raises OSError, ValueError."""
        header = self.reader.record_at(0)
        if header is None or header.type != RecordType.SEGMENT_HEADER:
            return
        yield 0, header
        # Fails for a later format, of which nothing more can be read.
        identity = decode_segment_header(header.payload).identity
        self.reader = RecordReader(self._file, identity_seed(identity))
        offset, chain = header.end, header.crc
        while (record := self.reader.record_at(offset)) is not None:
            if record.previous != chain or record.generation != header.generation:
                return
            yield offset, record
            offset, chain = record.end, record.crc

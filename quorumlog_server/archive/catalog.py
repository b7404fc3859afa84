"""Lists the archives in a directory, and determines the newest.

Each archive belongs to one cluster. A directory holds several archives after a restore, or if it is a mirror
of more than one archiver directory. Neither file numbers nor timestamps alone give their order. Archive A
*supersedes* archive B only if one of these conditions holds:

* Both were written to the same directory, and A was started later. This happens only after a restore.
* Both belong to the same cluster, and A ends no earlier than B, by both log index and time.
* A's cluster was restored from B's cluster, and A started after B ended.

If no archive supersedes all others, directly or transitively, the user must choose. The archive of a wiped
or unrelated cluster is thus never mistaken for the newest.
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from kvstore.pb.archive_pb2 import ArchiveHeader, ArchiveOrigin, ArchiveRecord
from quorumlog_server.archive.files import BASE, File, FileDamaged, list_files


class Position(NamedTuple):
    log_index: int = 0
    time_ms: int = 0


class Archive:
    """The files of one archive. Its methods raise ArchiveRefused and OSError."""

    def __init__(self) -> None:
        self.files: list[File] = []
        self.header = ArchiveHeader()
        """The header of the last file whose header is intact. Its version is 0 if there is no such file."""
        self.began_ms = 0
        self.incarnations: set[int] = set()
        self.last_header = Position()
        """The position in the header of the last segment."""
        self._last_base = Position()
        self._end: Position | None = None

    @property
    def number(self) -> int:
        """The number by which users select this archive."""
        return self.header.first_number or self.files[0].number

    def add(self, file: File, header: ArchiveHeader | None) -> None:
        self.files.append(file)
        self._end = None
        if header is not None:
            self.header, self.began_ms = header, self.began_ms or header.time_ms
            self.incarnations.update(member.incarnation for member in header.origin.members)
            if file.kind == BASE:
                self._last_base = Position(header.index, header.time_ms)
            else:
                self.last_header = Position(header.index, header.time_ms)

    @property
    def end(self) -> Position:
        """The last position in the archive. This reads the last segment."""
        if self._end is None:
            last = self.last_header
            for segment in [file for file in self.files if file.kind != BASE][-1:]:
                with suppress(FileDamaged, FileNotFoundError):
                    for record in map(ArchiveRecord.FromString, islice(segment.payloads(), 1, None)):
                        last = Position(record.index, record.time_ms)
            self._end = max(last, self._last_base)
        return self._end

    def is_continued_by(self, file: File, header: ArchiveHeader) -> bool:
        current = self.header
        if (header.directory_id, header.first_number) != (current.directory_id, current.first_number):
            return False
        if header.directory_id:
            return True
        # Archives written by 0.12.0 have no ids, and all number their files from 1. In a mirrored copy, one
        # may thus have overwritten part of another, so compare their contents.
        if difference(current.origin, header.origin):
            return False
        if file.kind == BASE and header.index < self._last_base.log_index:
            return False
        reached = self.last_header if header.time_ms >= self.last_header.time_ms else self.end
        return header.index >= reached.log_index

    def is_same_cluster_as(self, other: Archive) -> bool:
        is_same_id = self.header.origin.cluster_id == other.header.origin.cluster_id
        return is_same_id and not self.incarnations.isdisjoint(other.incarnations)

    def supersedes(self, other: Archive) -> bool:
        if self.header.directory_id == other.header.directory_id != 0:
            return self.number > other.number
        if self.is_same_cluster_as(other):
            return self.end.log_index >= other.end.log_index and self.end.time_ms >= other.end.time_ms
        is_restored = self.header.origin.parent_cluster_id == other.header.origin.cluster_id != 0
        return is_restored and self.began_ms >= other.end.time_ms


def difference(known: ArchiveOrigin, origin: ArchiveOrigin) -> str | None:
    """Return a message that explains why `origin` and `known` are different clusters; None if they match."""
    if origin.cluster_id != known.cluster_id:
        return f"the archived cluster has id {known.cluster_id:x}, but this one has id {origin.cluster_id:x}"
    by_id = {member.id: member.incarnation for member in known.members}
    if {m.incarnation == by_id[m.id] for m in origin.members if m.id in by_id} == {False}:
        return "this cluster has the same id, but all its data directories are new"
    return None


def archives_in(directory: str) -> list[Archive]:
    """Return the archives in the order of their last files. Raises ArchiveRefused, OSError."""
    archives: list[Archive] = []
    for file in list_files(directory):
        try:
            if (header := file.header()) is None:
                continue
        except FileNotFoundError:  # it has just expired
            continue
        except FileDamaged:
            header = None
        candidates = [other for other in archives if header and other.is_continued_by(file, header)]
        if not candidates and archives and not (header and archives[-1].header.version):
            # A file without a header belongs to its neighbour's archive.
            candidates = archives[-1:] if file.number <= archives[-1].files[-1].number + 1 else []
        archive = max(candidates, key=lambda other: other.last_header, default=Archive())
        archive.add(file, header)
        archives = [*(other for other in archives if other is not archive), archive]
    return archives


def newest_archive(archives: Sequence[Archive]) -> Archive | None:
    """Return the archive that supersedes all others, or None."""
    for candidate in reversed(archives):
        reached = [candidate]
        for later in reached:
            reached += [other for other in archives if other not in reached and later.supersedes(other)]
        if len(reached) == len(archives):
            return candidate
    return None


def is_successor(origin: ArchiveOrigin, archives: Sequence[Archive]) -> bool:
    """Return whether the cluster `origin` has no archive here yet, but was restored from an archived cluster
    or from the cluster that an archived cluster was itself restored from."""
    known = [archive.header.origin for archive in archives]
    lineage = {number for other in known for number in (other.cluster_id, other.parent_cluster_id)} - {0}
    return origin.parent_cluster_id in lineage and all(difference(other, origin) for other in known)

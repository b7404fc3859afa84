"""Writes archives without a cluster, and restores moments of any archive."""

import asyncio
import io
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from kvstore.commands import CommandKind, encode_command
from kvstore.pb.archive_pb2 import ArchiveHeader, ArchiveOrigin, ArchiveRecord
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.snapshots.progress import no_progress
from kvstore.snapshots.restore import restore_state
from kvstore.store import Store
from quorumlog_server.archive import files, replay
from quorumlog_server.archive.catalog import archives_in, newest_archive
from quorumlog_server.archive.survey import NEWEST, Survey, Target, survey_for
from quorumlog_server.archive.writer import Writer
from raft import Command

ORIGIN = ArchiveOrigin(cluster_id=7)


def put_request(key: str, value: str = "v", lease: int = 0) -> bytes:
    return PutRequest(key=key.encode(), value=value.encode(), lease=lease).SerializeToString()


def put(key: str, value: str = "v", lease: int = 0) -> bytes:
    return encode_command(CommandKind.PUT, put_request(key, value, lease))


class Recorder:
    """A store, and an archiver whose polls and clock the test decides."""

    def __init__(self, directory: Path, origin: ArchiveOrigin = ORIGIN) -> None:
        """Its files are numbered from 1 on, and have no ids, as those of 0.12.0."""
        self.directory, self.origin = directory / "archive", origin
        self.directory.mkdir(parents=True, exist_ok=True)
        self.store = Store(tempfile.mkdtemp(dir=directory))
        self.store.apply([Command(1, 1, put("first"))], 1)
        self.writer = Writer(str(self.directory), 1000)
        self.writer.first_number = 0
        self._record, self._after = ArchiveRecord(), 1

    def apply(self, *commands: bytes) -> None:
        for data in commands:
            index = self.store.applied_index + 1
            self.store.apply([Command(index, 1, data)], index)
            self._record.commands.add(index=index, term=1, data=data)

    def poll(self, time_s: float, *commands: bytes, is_behind: bool = False) -> None:
        self.apply(*commands)
        record, store = self._record, self.store
        record.index, record.time_ms = store.applied_index, round(time_s * 1000)
        record.revision = 0 if is_behind else store.revision
        self.writer.append(self.origin, record, after=self._after)
        self.forget()

    def forget(self) -> None:
        """Lose the commands since the last poll, as a compaction of the log does."""
        self._record, self._after = ArchiveRecord(), self.store.applied_index

    def base(self, time_s: float) -> None:
        """Begin a segment, and take a base."""
        self.writer.finish_segment()
        self.poll(time_s)
        header = ArchiveHeader(origin=self.origin, revision=self.store.revision, time_ms=round(time_s * 1000))
        header.directory_id, header.first_number = self.writer.directory_id, self.writer.first_number
        with closing(self.store.open_snapshot()) as source:
            header.index = source.index
            records = [files.pack_record(chunk.data) for chunk in source.chunks(None) if chunk.data]
        path = files.File(str(self.directory), self.writer.number, files.BASE).path
        Path(path).write_bytes(b"".join([files.pack_header(header), *records, files.END]))

    def close(self) -> None:
        self.writer.close()
        self.store.close()


def newest_files(directory: Path) -> list[files.File]:
    newest = newest_archive(archives_in(str(directory)))
    return newest.files if newest else []


def surveyed(directory: Path) -> Survey:
    return Survey(newest_files(directory))


def saved(directory: Path, target: Target = NEWEST) -> bytes:
    """Return the backup of a moment."""
    backup = io.BytesIO()
    with tempfile.TemporaryDirectory() as work:
        replay.save(
            survey_for(newest_files(directory), target, no_progress),
            target.revision,
            work,
            backup,
            no_progress,
        )
    return backup.getvalue()


@contextmanager
def restored(backup: bytes) -> Iterator[Store]:
    with tempfile.TemporaryDirectory() as work:
        restore_state(io.BytesIO(backup), len(backup), work)
        with closing(Store(work)) as store:
            yield store


def hash_of(backup: bytes) -> tuple[int, int]:
    """Return the revision of a backup, and the hash of its history."""
    with restored(backup) as store:
        return store.revision, asyncio.run(store.hash_revisions(0))[0]


def flip(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 0x10
    path.write_bytes(data)

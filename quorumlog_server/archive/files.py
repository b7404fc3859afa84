"""The on-disk format of an archive. Later releases must read it.

    N.qlog         a segment: a header, and the commands that follow segment N - 1
    N.qlog.open    the segment that is being written. It may end mid-record
    N.qbase        a base: a header, and the chunks of a snapshot (kvstore.snapshots.chunks). It was taken
                   while segment N was open, so it needs no earlier segment

    file      magic 89 51 4C 41 52 43 48 0A, records, an empty record
    record    length of the payload (4 bytes), CRC-32 of the payload (4), CRC-32 of those 8 bytes (4), payload

N has ten decimal digits. A directory may hold several archives (catalog.py). Numbers are big endian. Headers
and segment records are messages from proto/kvstore/pb/archive.proto. The length has its own checksum, so
damage is never mistaken for a torn tail.
"""

import os
import re
from collections.abc import Generator
from contextlib import closing
from struct import Struct
from typing import BinaryIO, Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from kvstore.pb.archive_pb2 import ArchiveHeader

MAGIC: Final = b"\x89QLARCH\n"
VERSION: Final = 1

BASE: Final = ".qbase"
SEGMENT: Final = ".qlog"
OPEN_SEGMENT: Final = ".qlog.open"

_NAME: Final = re.compile(r"([0-9]{10})(\.qbase|\.qlog|\.qlog\.open)")
_FIELDS: Final = Struct(">II")
_CRC: Final = Struct(">I")
HEAD_BYTES: Final = _FIELDS.size + _CRC.size


class ArchiveRefused(Exception):
    """The archive cannot be used as requested. The message explains why and what to do."""


class FileDamaged(Exception):
    def __init__(self, file: File, offset: int, reason: str) -> None:
        super().__init__(f"{file.name} is damaged at byte {offset}: {reason}")


def pack_record(payload: bytes) -> bytes:
    fields = _FIELDS.pack(len(payload), crc32(payload))
    return fields + _CRC.pack(crc32(fields)) + payload


END: Final = pack_record(b"")


def pack_header(header: ArchiveHeader) -> bytes:
    header.version = VERSION
    return MAGIC + pack_record(header.SerializeToString())


class File(NamedTuple):
    """A base or a segment. Its methods raise FileDamaged, ArchiveRefused and OSError."""

    directory: str
    number: int
    kind: str

    @property
    def name(self) -> str:
        return f"{self.number:010}{self.kind}"

    @property
    def path(self) -> str:
        return os.path.join(self.directory, self.name)

    def size_bytes(self) -> int:
        with self._open() as file:
            return file.seek(0, os.SEEK_END)

    def header(self) -> ArchiveHeader | None:
        """Return the header, or None for an open segment that has no header yet."""
        with closing(self.payloads()) as payloads:
            if (payload := next(payloads, None)) is None:
                return None
        header = ArchiveHeader.FromString(payload)
        if header.version != VERSION:
            raise ArchiveRefused(
                f"{self.path} has format version {header.version}, but this release supports {VERSION}: "
                "use a newer release"
            )
        return header

    def payloads(self) -> Generator[bytes]:
        """Yield the verified payload of each record, starting with the header."""
        with self._open() as file:
            offset = 0
            try:
                if _read(file, len(MAGIC)) != MAGIC:
                    raise FileDamaged(self, 0, "it does not begin with the magic number of an archive")
                while True:
                    offset = file.tell()
                    if (head := _read(file, HEAD_BYTES)) == END:
                        break
                    if _CRC.pack(crc32(head[: _FIELDS.size])) != head[_FIELDS.size :]:
                        raise FileDamaged(self, offset, "checksum mismatch in a record's length")
                    length, checksum = _FIELDS.unpack_from(head)
                    if crc32(payload := _read(file, length)) != checksum:
                        raise FileDamaged(self, offset, "checksum mismatch in a record")
                    yield payload
            except EOFError:
                if self.kind == OPEN_SEGMENT:
                    return
                raise FileDamaged(self, offset, "it is truncated") from None
            if file.read(1):
                raise FileDamaged(self, offset + HEAD_BYTES, "there is data after its end")

    def _open(self) -> BinaryIO:
        try:
            return open(self.path, "rb")
        except FileNotFoundError:
            if self.kind != OPEN_SEGMENT:
                raise
            return self._replace(kind=SEGMENT)._open()  # the archiver finished it meanwhile


def _read(file: BinaryIO, size_bytes: int) -> bytes:
    if len(data := file.read(size_bytes)) < size_bytes:
        raise EOFError
    return data


def list_files(directory: str) -> list[File]:
    """Return the files of an archive by number, each base before its segment. Raises OSError."""
    names = filter(None, map(_NAME.fullmatch, os.listdir(directory)))
    files = {File(directory, int(name[1]), name[2]) for name in names}
    # A tool that copies the directory without deleting leaves old copies of open segments.
    stale = {file._replace(kind=OPEN_SEGMENT) for file in files if file.kind == SEGMENT}
    return sorted(files - stale)


def intact_header(file: File) -> ArchiveHeader | None:
    """Return the header of `file`, or None if it is missing or unreadable."""
    try:
        return file.header()
    except FileDamaged, FileNotFoundError:
        return None

"""Keeps the entries of an import between checking and writing them.

A pipe can be read only once, and a file may change between two reads. With a copy, what is written is
exactly what was checked.
"""

import contextlib
import struct
import tempfile
from collections.abc import Iterator
from typing import Final

from quorumlog_cli.console.exits import UsageError
from quorumlog_cli.exports.formats import Entry

MEMORY_BYTES_MAX: Final = 8 * 1024 * 1024
"""Larger imports spill to an unnamed temporary file, which is private and does not outlive a crash."""

_HEAD: Final = struct.Struct("<QIIq")
"""The header of each entry: line number, key size, value size and lease."""


class Spool:
    """A sequence of entries: add them all, and then iterate."""

    def __init__(self) -> None:
        self._file = tempfile.SpooledTemporaryFile(MEMORY_BYTES_MAX)  # noqa: SIM115 - closed by `close`
        self.count = 0
        self.largest: Entry | None = None

    def add(self, entry: Entry) -> None:
        """Append an entry. Raises UsageError if the disk is full."""
        head = _HEAD.pack(entry.line, len(entry.key), len(entry.value), entry.lease)
        try:
            self._file.write(head + entry.key + entry.value)
        except OSError as error:
            raise _spool_error(error) from None
        self.count += 1
        if self.largest is None or entry.size_bytes > self.largest.size_bytes:
            self.largest = entry

    def __iter__(self) -> Iterator[Entry]:
        try:
            self._file.seek(0)  # this also flushes the write buffer
        except OSError as error:
            raise _spool_error(error) from None
        for _ in range(self.count):
            line, key_bytes, value_bytes, lease = _HEAD.unpack(self._file.read(_HEAD.size))
            yield Entry(line, self._file.read(key_bytes), self._file.read(value_bytes), lease)

    def close(self) -> None:
        with contextlib.suppress(OSError):  # a failed flush is harmless: the data is no longer needed
            self._file.close()


def _spool_error(error: OSError) -> UsageError:
    return UsageError(
        f"cannot write a temporary file: {error.strerror}. Set TMPDIR to a directory with free space"
    )

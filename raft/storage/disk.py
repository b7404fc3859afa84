"""The file system interface used by storage, and its real implementation. The simulator uses memory_disk.py.

Every method may raise OSError. The caller must treat any OSError from a write or a sync as fatal: it is
unknown what reached the disk, and a retried fsync may falsely report success (Rebello et al., ATC 2020).
"""

import contextlib
import errno
import os
from collections.abc import Callable
from functools import wraps
from typing import Concatenate, Protocol

from quorumlog._disk_sync import sync_file, sync_path
from raft.storage.descriptors import refill_spares, with_descriptor


class File(Protocol):
    """An open file. Offsets are explicit, so that threads share no cursor."""

    def write_at(self, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`. The file grows if necessary."""

    def read_at(self, length: int, offset: int) -> bytes:
        """Return `length` bytes from `offset`, or fewer at the end of the file."""

    def size(self) -> int: ...

    def truncate(self, size: int) -> None: ...

    def allocate(self, size: int) -> bool:
        """Extend the file to `size` with reserved blocks that read as zeros, without writing them. Return
        False if the system cannot do that."""

    def sync_data(self) -> None:
        """Make content and size durable (fdatasync), but not the file's name."""

    def close(self) -> None: ...


type FileWrite = tuple[File, bytes, int]
"""A file, and the arguments for its `write_at`."""


class Disk(Protocol):
    """A file system. All paths are absolute."""

    def open(self, path: str, *, create: bool = False) -> File:
        """Open for reading and writing. Raises FileNotFoundError unless `create`."""

    def exists(self, path: str) -> bool: ...

    def listdir(self, path: str) -> list[str]: ...

    def make_directory(self, path: str) -> None:
        """Create one directory with mode 0700. No error if it exists."""

    def rename(self, source: str, target: str) -> None:
        """Rename a file atomically, replacing `target`. Durable only after sync_directory."""

    def unlink(self, path: str) -> None: ...

    def sync_directory(self, path: str) -> None:
        """Make created, renamed and removed names in a directory durable (fsync)."""

    def free_bytes(self, path: str) -> int: ...


def write_file(disk: Disk, path: str, data: bytes) -> None:
    """Replace the file's content with `data`, and sync it. Its name becomes durable with `sync_directory`."""
    file = disk.open(path, create=True)
    try:
        file.truncate(0)
        file.write_at(data, 0)
        file.sync_data()
    finally:
        file.close()


def replace_file(disk: Disk, directory: str, name: str, data: bytes) -> None:
    """Replace the file `name` with `data`, durably and atomically."""
    path = f"{directory}/{name}"
    write_file(disk, f"{path}.new", data)
    disk.rename(f"{path}.new", path)
    disk.sync_directory(directory)


_TRANSFER_BYTES_MAX = 1 << 30
"""Linux transfers at most 2 GiB in one read or write call. Stay well below."""


def _with_path_in_errors[**P, T](
    method: Callable[Concatenate[OsFile, P], T],
) -> Callable[Concatenate[OsFile, P], T]:
    """Add the file's path to a method's OSError. A system call on a descriptor reports none."""

    @wraps(method)
    def call(file: OsFile, /, *args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return method(file, *args, **kwargs)
        except OSError as error:
            error.filename = file.path
            raise

    return call


class OsFile:
    """A real open file. Garbage collection does not close it."""

    def __init__(self, descriptor: int, path: str) -> None:
        self._descriptor = descriptor
        self.path = path

    def fileno(self) -> int:
        return self._descriptor

    @_with_path_in_errors
    def write_at(self, data: bytes, offset: int) -> None:
        written = os.pwrite(self._descriptor, data, offset)
        if written == len(data):
            return
        view = memoryview(data)
        while written < len(view):
            count = os.pwrite(
                self._descriptor, view[written : written + _TRANSFER_BYTES_MAX], offset + written
            )
            if count <= 0:
                raise OSError(errno.EIO, "write made no progress")
            written += count

    @_with_path_in_errors
    def read_at(self, length: int, offset: int) -> bytes:
        data = os.pread(self._descriptor, min(length, _TRANSFER_BYTES_MAX), offset)
        if len(data) == length or not data:
            return data
        parts = [data]
        count = len(data)
        while count < length:
            data = os.pread(self._descriptor, min(length - count, _TRANSFER_BYTES_MAX), offset + count)
            if not data:
                break
            parts.append(data)
            count += len(data)
        return b"".join(parts)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    @_with_path_in_errors
    def truncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)

    @_with_path_in_errors
    def allocate(self, size: int) -> bool:
        if not hasattr(os, "posix_fallocate"):
            return False
        try:
            os.posix_fallocate(self._descriptor, 0, size)
        except OSError as error:
            if error.errno in (errno.EOPNOTSUPP, errno.EINVAL):
                return False
            raise
        return True

    @_with_path_in_errors
    def sync_data(self) -> None:
        sync_file(self._descriptor, data_only=True)

    def close(self) -> None:
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            os.close(descriptor)
            refill_spares()


class OsDisk:
    """The machine's file system. Has no state.

    Files get mode 0600 and directories 0700, because a log holds every value ever written.
    """

    def open(self, path: str, *, create: bool = False) -> OsFile:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        return OsFile(with_descriptor(lambda name: os.open(name, flags, 0o600), path), path)

    def exists(self, path: str) -> bool:
        # Not os.path.exists: it returns False if a directory cannot be read. A log without read permission
        # must not be mistaken for a missing log.
        try:
            os.stat(path)
        except FileNotFoundError:
            return False
        return True

    def listdir(self, path: str) -> list[str]:
        return sorted(with_descriptor(os.listdir, path))

    def make_directory(self, path: str) -> None:
        with contextlib.suppress(FileExistsError):
            os.mkdir(path, 0o700)

    def rename(self, source: str, target: str) -> None:
        os.replace(source, target)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def free_bytes(self, path: str) -> int:
        stats = os.statvfs(path)
        return stats.f_bavail * stats.f_frsize

    def sync_directory(self, path: str) -> None:
        with_descriptor(sync_path, path)

"""A disk whose power can be cut between any two of its operations."""

from raft.storage.disk import Disk, File


class PowerCut(BaseException):
    """A simulated power cut. It is not an Exception, so that the code under test cannot catch it."""


class PowerCutDisk:
    """Delegates to another Disk until the power is cut.

    `arm(n)` allows n more operations. After that, every operation that would modify the disk raises PowerCut.
    The underlying disk decides which unsynced writes survive (MemoryDisk.crash).
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._remaining: int | None = None
        self.unsynced_bytes = 0
        """Bytes written to files and not synced since the power was last restored."""

    def arm(self, operations: int) -> None:
        """Cut the power after `operations` more operations."""
        self._remaining = operations

    def disarm(self) -> None:
        """Restore the power, or cancel a pending cut."""
        self._remaining = None
        self.unsynced_bytes = 0

    def count_operation(self) -> None:
        """Count an operation that is about to change the disk."""
        if self._remaining is None:
            return
        if self._remaining == 0:
            raise PowerCut
        self._remaining -= 1

    def open(self, path: str, *, create: bool = False) -> File:
        if create:
            self.count_operation()
        return _PowerCutFile(self._disk.open(path, create=create), self)

    def exists(self, path: str) -> bool:
        return self._disk.exists(path)

    def listdir(self, path: str) -> list[str]:
        return self._disk.listdir(path)

    def make_directory(self, path: str) -> None:
        self.count_operation()
        self._disk.make_directory(path)

    def rename(self, source: str, target: str) -> None:
        self.count_operation()
        self._disk.rename(source, target)

    def unlink(self, path: str) -> None:
        self.count_operation()
        self._disk.unlink(path)

    def sync_directory(self, path: str) -> None:
        self.count_operation()
        self._disk.sync_directory(path)

    def free_bytes(self, path: str) -> int:
        return self._disk.free_bytes(path)


class _PowerCutFile:
    __slots__ = ("_disk", "_file", "_unsynced_bytes")

    def __init__(self, file: File, disk: PowerCutDisk) -> None:
        self._file = file
        self._disk = disk
        self._unsynced_bytes = 0

    def write_at(self, data: bytes, offset: int) -> None:
        self._disk.count_operation()
        self._unsynced_bytes += len(data)
        self._disk.unsynced_bytes += len(data)
        self._file.write_at(data, offset)

    def read_at(self, length: int, offset: int) -> bytes:
        return self._file.read_at(length, offset)

    def size(self) -> int:
        return self._file.size()

    def truncate(self, size: int) -> None:
        self._disk.count_operation()
        self._file.truncate(size)

    def allocate(self, size: int) -> bool:
        self._disk.count_operation()
        return self._file.allocate(size)

    def sync_data(self) -> None:
        self._disk.count_operation()
        self._file.sync_data()
        self._disk.unsynced_bytes -= self._unsynced_bytes
        self._unsynced_bytes = 0

    def close(self) -> None:
        self._file.close()

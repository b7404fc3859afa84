# cython: language_level=3, auto_pickle=False
"""Writes and syncs files in a thread that never takes the GIL. raft/runtime/native_worker.py uses it.

The fields belong to the serving thread from `submit` until it signals the eventfd, and otherwise to the
caller.
"""
import os

from cpython.pythread cimport (
    WAIT_LOCK,
    PyThread_acquire_lock,
    PyThread_allocate_lock,
    PyThread_free_lock,
    PyThread_release_lock,
    PyThread_type_lock,
)
from libc.errno cimport EINTR, EIO, errno
from libc.stdint cimport uint64_t
from posix.time cimport CLOCK_MONOTONIC, clock_gettime, timespec
from posix.types cimport off_t
from posix.unistd cimport pwrite, write

cdef extern from "<unistd.h>" nogil:
    """
    #ifndef __linux__  /* Elsewhere this module is built, but not used. */
    #define fdatasync(descriptor) (errno = ENOSYS, -1)
    #endif
    """
    int fdatasync(int descriptor)

VERSION = 1  # bump on any change of interface or behaviour (raft.runtime.native_worker)

cdef enum:
    WRITES_MAX = 2


cdef struct Write:
    int descriptor
    const char* data
    size_t size
    off_t offset


cdef int _write_all(Write rest) noexcept nogil:
    """Return 0 or an errno."""
    cdef ssize_t count
    while rest.size:
        count = pwrite(rest.descriptor, rest.data, rest.size, rest.offset)
        if count > 0:
            rest.data += count
            rest.size -= count
            rest.offset += count
        elif count == 0:
            return EIO
        elif errno != EINTR:
            return errno
    return 0


cdef double _now_s() noexcept nogil:
    cdef timespec now
    clock_gettime(CLOCK_MONOTONIC, &now)
    return now.tv_sec + now.tv_nsec / 1e9


cdef class FileWriter:
    """Handles one request at a time, and signals `eventfd` when it completes."""

    cdef int _eventfd
    cdef PyThread_type_lock _submitted  # a semaphore, released once for each request
    cdef Write _writes[WRITES_MAX]
    cdef int _count  # 0 asks `serve` to return
    cdef list _buffers  # keeps the data alive; None while there is no request
    cdef int _errno
    cdef double _sync_s

    def __cinit__(self, int eventfd):
        self._eventfd = eventfd
        self._submitted = PyThread_allocate_lock()
        if not self._submitted:
            raise MemoryError
        PyThread_acquire_lock(self._submitted, WAIT_LOCK)

    def __dealloc__(self):
        if self._submitted:
            PyThread_free_lock(self._submitted)

    def submit(self, writes):
        """Queue `writes`, followed by a sync of the last file. Each write is (file, data, offset)."""
        cdef bytes data
        cdef list buffers = []
        if self._buffers is not None:
            raise RuntimeError("the previous request is not finished")
        if len(writes) > WRITES_MAX:
            raise ValueError(f"{len(writes)} writes in one request")
        for file, data, offset in writes:
            self._writes[len(buffers)] = Write(file.fileno(), data, len(data), offset)
            buffers.append(data)
        self._count, self._buffers = len(buffers), buffers
        PyThread_release_lock(self._submitted)

    def result(self):
        """Return how many seconds the sync took, or raise OSError. Call this once after each signal."""
        self._buffers = None
        if self._errno:
            raise OSError(self._errno, os.strerror(self._errno))
        return self._sync_s

    def stop(self):
        """Make `serve` return. No request may be in progress."""
        self.submit(())

    def serve(self):
        """Process requests until `stop`."""
        cdef uint64_t one = 1
        with nogil:
            while PyThread_acquire_lock(self._submitted, WAIT_LOCK) and self._count:
                self._errno = self._write_and_sync()
                if write(self._eventfd, &one, sizeof(one)) < 0:
                    break  # the eventfd was closed

    cdef int _write_and_sync(self) noexcept nogil:
        cdef int position, error
        for position in range(self._count):
            error = _write_all(self._writes[position])
            if error:
                return error
        cdef double began_s = _now_s()
        while fdatasync(self._writes[self._count - 1].descriptor):
            if errno != EINTR:
                return errno
        self._sync_s = _now_s() - began_s
        return 0

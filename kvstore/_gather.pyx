# cython: language_level=3, auto_pickle=False
"""Encodes records for a snapshot or a backup, and has the kernel read their large values straight into place.

kvstore/snapshots/records.py has the encoding and its reference implementation, kvstore/mvcc/stubs.py the stubs.
"""
from cpython.buffer cimport PyBUF_READ
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.memoryview cimport PyMemoryView_FromMemory
from libc.stdint cimport uint32_t, uint64_t
from libc.string cimport memcpy
from posix.uio cimport iovec, preadv

VERSION = 1  # raise it when `gather` takes or does something else (kvstore.extensions)

cdef enum:
    LENGTHS_BYTES = 8
    HEADER_BYTES = 32
    POINTER_BYTES = 24
    STUB_BIT = 0x80
    VALUES_PER_READ_MAX = 256  # below IOV_MAX


cdef struct Pointer:
    uint64_t file
    uint64_t offset
    uint32_t length
    uint32_t checksum


cdef inline uint64_t load_big_endian(const unsigned char* at, int size) noexcept:
    cdef uint64_t number = 0
    for i in range(size):
        number = number << 8 | at[i]
    return number


cdef inline void store_length(char* at, uint32_t length) noexcept:
    cdef int i
    for i in range(4):
        at[i] = <char>(length >> (24 - 8 * i))


cdef Py_ssize_t split(bytes key, bytes value, Pointer* pointer) except -1:
    """Return how many bytes of `value` to copy. `pointer` gets the rest, which is empty unless it is a stub."""
    pointer.length = 0
    if not (len(value) and len(key) and value[0] & STUB_BIT and key[0] in b"cr"):
        return len(value)
    if len(value) < HEADER_BYTES + POINTER_BYTES:
        raise OSError("a stub is truncated")
    cdef const unsigned char* at = <const unsigned char*>value + len(value) - <Py_ssize_t>POINTER_BYTES
    pointer.file = load_big_endian(at, 8)
    pointer.offset = load_big_endian(at + 8, 8)
    pointer.length = load_big_endian(at + 16, 4)
    pointer.checksum = load_big_endian(at + 20, 4)
    if pointer.length < HEADER_BYTES:
        raise OSError("a stub points to no value")
    return len(value) - HEADER_BYTES - POINTER_BYTES  # the file has the header too


cdef class Reader:
    """Collects values that are adjacent in one file, and reads them with one system call."""

    cdef object descriptor_of, crc32
    cdef uint64_t file, start, end
    cdef int count
    cdef iovec targets[VALUES_PER_READ_MAX]
    cdef uint32_t checksums[VALUES_PER_READ_MAX]

    cdef add(self, Pointer pointer, char* target):
        if pointer.file != self.file or pointer.offset != self.end or self.count == VALUES_PER_READ_MAX:
            self.flush()
            self.file, self.start = pointer.file, pointer.offset
        self.targets[self.count] = iovec(target, pointer.length)
        self.checksums[self.count] = pointer.checksum
        self.count += 1
        self.end = pointer.offset + pointer.length

    cdef flush(self):
        if not self.count:
            return
        cdef int descriptor = self.descriptor_of(self.file)
        with nogil:
            size = preadv(descriptor, self.targets, self.count, self.start)
        if size != <ssize_t>(self.end - self.start):
            raise OSError("a value could not be read")
        for i in range(self.count):
            value = PyMemoryView_FromMemory(<char*>self.targets[i].iov_base, self.targets[i].iov_len, PyBUF_READ)
            if self.crc32(value) != self.checksums[i]:
                raise OSError("a value has a checksum mismatch")
        self.count = 0


def gather(tuple records not None, descriptor_of, crc32):
    """Return `records` encoded, with values in place of stubs. Raises OSError unless all values are intact.

    `descriptor_of` takes the number of a value file. Its result must stay open until its next call.
    `crc32` must not keep its argument.
    """
    cdef bytes key, value
    cdef Pointer pointer
    cdef Py_ssize_t copied, size = 0
    for key, value in records:
        copied = split(key, value, &pointer)
        size += LENGTHS_BYTES + len(key) + copied + pointer.length

    cdef bytes packed = PyBytes_FromStringAndSize(NULL, size)
    cdef char* at = PyBytes_AS_STRING(packed)
    cdef Reader reader = Reader()
    reader.descriptor_of, reader.crc32 = descriptor_of, crc32
    for key, value in records:
        copied = split(key, value, &pointer)
        store_length(at, len(key))
        store_length(at + 4, copied + pointer.length)
        at += <Py_ssize_t>LENGTHS_BYTES
        memcpy(at, <const char*>key, len(key))
        at += len(key)
        memcpy(at, <const char*>value, copied)
        if pointer.length:
            if copied:
                at[0] ^= STUB_BIT
            reader.add(pointer, at + copied)
        at += copied + pointer.length
    reader.flush()
    return packed

# cython: language_level=3, auto_pickle=False
"""Encodes records for a snapshot or backup, reading their large values directly into the output buffer.

See kvstore/snapshots/records.py for the reference encoder, and kvstore/mvcc/stubs.py for stubs.
"""
from cpython.buffer cimport PyBUF_READ
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from cpython.memoryview cimport PyMemoryView_FromMemory
from libc.stdint cimport uint32_t, uint64_t
from libc.stdlib cimport qsort
from libc.string cimport memcmp, memcpy
from posix.uio cimport iovec, preadv

VERSION = 2  # bump when the signature or behaviour of `gather` changes (kvstore.accelerated)

cdef enum:
    LENGTHS_BYTES = 8
    HEADER_BYTES = 32
    POINTER_BYTES = 24
    STUB_BIT = 0x80
    BUFFERS_MAX = 512  # in one read; below IOV_MAX
    GAP_BYTES_MAX = 4096  # the kernel reads whole pages anyway


cdef struct Pointer:
    uint64_t file
    uint64_t offset
    uint32_t length
    uint32_t checksum


cdef struct Value:
    Pointer source
    char* target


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
    """Return the number of bytes to copy from `value`. For a stub, set `pointer` to the remainder."""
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
    return len(value) - HEADER_BYTES - POINTER_BYTES  # the file also contains the header


cdef int by_position(const void* left, const void* right) noexcept nogil:
    cdef Pointer a = (<const Value*>left).source, b = (<const Value*>right).source
    if a.file != b.file:
        return -1 if a.file < b.file else 1
    return (a.offset > b.offset) - (a.offset < b.offset)


cdef class Reader:
    """A bulk reader that sorts values by file and offset, and reads nearby values in one system call."""

    cdef Value* values
    cdef Py_ssize_t count

    def __cinit__(self, Py_ssize_t capacity):
        self.values = <Value*>PyMem_Malloc(capacity * sizeof(Value))
        if not self.values:
            raise MemoryError

    def __dealloc__(self):
        PyMem_Free(self.values)

    cdef void add(self, Pointer source, char* target) noexcept:
        self.values[self.count] = Value(source, target)
        self.count += 1

    cdef read(self, descriptor_of):
        qsort(self.values, self.count, sizeof(Value), by_position)
        cdef Py_ssize_t i = 0
        while i < self.count:
            i = self.read_from(i, descriptor_of(self.values[i].source.file))
        for i in range(self.count):
            if self.is_duplicate(i):
                memcpy(self.values[i].target, self.values[i - 1].target, self.values[i].source.length)

    cdef Py_ssize_t read_from(self, Py_ssize_t i, int descriptor) except -1:
        """Read value `i` and the values close after it, except duplicates. Return the next unread index."""
        cdef iovec buffers[BUFFERS_MAX]
        cdef char discarded[GAP_BYTES_MAX]
        cdef int used = 0
        cdef Pointer source, first = self.values[i].source
        cdef uint64_t end = first.offset
        while i < self.count:
            if not self.is_duplicate(i):
                source = self.values[i].source
                is_close = source.file == first.file and end <= source.offset <= end + GAP_BYTES_MAX
                if used and not (is_close and used + 2 <= BUFFERS_MAX):
                    break
                # Given the array instead of its address, Cython would copy it through an unset pointer.
                buffers[used] = iovec(&discarded[0], source.offset - end)
                buffers[used + 1] = iovec(self.values[i].target, source.length)
                used += 2
                end = source.offset + source.length
            i += 1
        with nogil:
            size = preadv(descriptor, buffers, used, first.offset)
        if size != <ssize_t>(end - first.offset):
            raise OSError("a value could not be read")
        return i

    cdef verify(self, crc32):
        cdef Value value
        for i in range(self.count):
            if self.is_duplicate(i):
                continue
            value = self.values[i]
            if crc32(PyMemoryView_FromMemory(value.target, value.source.length, PyBUF_READ)) != value.source.checksum:
                raise OSError("a value has a checksum mismatch")

    cdef bint is_duplicate(self, Py_ssize_t i) noexcept:
        """Whether value `i` has the same pointer as the previous value. A `Pointer` has no padding."""
        return i > 0 and memcmp(&self.values[i].source, &self.values[i - 1].source, sizeof(Pointer)) == 0


def gather(tuple records not None, descriptor_of, crc32):
    """Return `records` encoded, with values in place of stubs. Raises OSError unless all values are intact.

    `descriptor_of` maps a value file's number to a descriptor, which must stay open until the next call.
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
    cdef Reader reader = Reader(len(records))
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
    reader.read(descriptor_of)
    reader.verify(crc32)
    return packed

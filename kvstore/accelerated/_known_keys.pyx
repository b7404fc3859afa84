# cython: language_level=3, boundscheck=False, wraparound=False, initializedcheck=False
"""The index and the value cache of kvstore.mvcc.known_keys.

The index is a sorted array of blocks, each a sorted, packed array of up to `ENTRIES_MAX` entries:

    entry    the size of the head (one byte), the head, the record

The head is the beginning of the record's value, or its whole stub, which is longer (kvstore.mvcc.stubs).

No block is empty. The block array holds a prefix of each block's first record, so that a search rarely reads
more than one block. At a million keys, nearly every block read is a cache miss.
"""
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.dict cimport PyDict_GetItem
from cpython.object cimport PyObject
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, realloc
from libc.string cimport memcmp, memcpy, memmove

VERSION = 5  # bump when a method's signature or behaviour changes (kvstore.accelerated)

cdef enum:
    HEAD_BYTES_MAX = 32  # kvstore.mvcc.keys.HEADER_BYTES
    STUB_BYTES = 56  # a header and a pointer
    STUB_BIT = 0x80
    ENTRIES_MAX = 128
    FIRST_BYTES_MAX = 47  # so that a Block has the size of a cache line
    SPLIT_BYTES = 16384  # a larger block is split, to keep insertions cheap
    ROOM_STEP_BYTES = 256
    CACHED_MAX = 4096
    CACHED_BYTES_MAX = 2048


cdef struct Entries:
    uint32_t starts[ENTRIES_MAX + 1]  # each entry's offset in `data`, then the end of the last entry
    uint8_t data[1]


cdef struct Block:
    Entries* entries
    uint32_t count
    uint32_t room_bytes
    uint8_t first_bytes
    uint8_t first[FIRST_BYTES_MAX]  # the beginning of the first record


cdef struct Place:
    Py_ssize_t block
    Py_ssize_t entry  # equals the block's count if the place is after its last entry
    bint is_found


cdef inline uint8_t* _entry(Block* block, Py_ssize_t entry) noexcept:
    return <uint8_t*>block.entries.data + block.entries.starts[entry]


cdef inline Py_ssize_t _used_bytes(Block* block) noexcept:
    return block.entries.starts[block.count]


cdef inline int _compare(Block* block, Py_ssize_t entry, bytes record) noexcept:
    """Compare the record of an entry with `record`, like memcmp."""
    cdef uint8_t* at = _entry(block, entry)
    cdef uint8_t* own = at + 1 + at[0]
    cdef Py_ssize_t own_size = _entry(block, entry + 1) - own, size = PyBytes_GET_SIZE(record)
    cdef int order = memcmp(own, PyBytes_AS_STRING(record), min(own_size, size))
    return order if order else (own_size > size) - (own_size < size)


cdef inline int _compare_first(Block* block, bytes record) noexcept:
    """Compare the first record of a block with `record`, like memcmp."""
    cdef int order = memcmp(block.first, PyBytes_AS_STRING(record), min(block.first_bytes, PyBytes_GET_SIZE(record)))
    return order if order else _compare(block, 0, record)


cdef inline void _copy_first(Block* block) noexcept:
    """Update the copy of a block's first record."""
    cdef uint8_t* at = _entry(block, 0)
    cdef uint8_t* own = at + 1 + at[0]
    block.first_bytes = <uint8_t>min(_entry(block, 1) - own, <Py_ssize_t>FIRST_BYTES_MAX)
    memcpy(block.first, own, block.first_bytes)


cdef inline bytes _record(Block* block, Py_ssize_t entry):
    cdef uint8_t* at = _entry(block, entry)
    cdef uint8_t* own = at + 1 + at[0]
    return PyBytes_FromStringAndSize(<char*>own, _entry(block, entry + 1) - own)


cdef class KnownKeys:
    """See kvstore.mvcc.view.KnownKeys."""

    cdef Block* blocks
    cdef Py_ssize_t block_count, block_room
    cdef Py_ssize_t size_bytes_max
    cdef object on_overflow
    cdef dict cache  # values of recently read or written records; None marks an absent record
    cdef readonly Py_ssize_t size_bytes
    cdef readonly uint64_t changes
    cdef readonly bint is_complete
    cdef readonly bint has_overflowed

    def __cinit__(self, Py_ssize_t size_bytes_max, on_overflow):
        self.size_bytes_max = size_bytes_max
        self.on_overflow = on_overflow
        self.cache = {}

    def __dealloc__(self):
        self._clear()

    # Values -------------------------------------------------------------------------------------------------

    def read(self, db, bytes record not None):
        cdef PyObject* cached = PyDict_GetItem(self.cache, record)
        if cached is not NULL:
            return <object>cached
        cdef bytes head = self._head_or_stub(record)
        if head is not None and PyBytes_GET_SIZE(head) == STUB_BYTES:
            return db.files.read(record, head)
        if self.is_complete and (head is None or PyBytes_GET_SIZE(head) < HEAD_BYTES_MAX):
            return head
        stored = db.get(record, verify_checksums=True)
        self._cache(record, stored)
        return stored

    def record_write(self, bytes record not None, bytes stored):
        cdef Place place
        self._cache(record, stored)
        if stored is not None:
            self.add(record, stored)
            return True
        place = self._find(record)
        if place.is_found:
            self._remove(place)
            self.changes += 1
        return place.is_found or not self.is_complete

    cdef int _cache(self, bytes record, bytes stored) except -1:
        if len(self.cache) >= CACHED_MAX:
            self.cache.clear()
        if len(record) + (0 if stored is None else len(stored)) <= CACHED_BYTES_MAX:
            self.cache[record] = stored
        else:
            self.cache.pop(record, None)
        return 0

    # Reading the index --------------------------------------------------------------------------------------

    def head(self, bytes record not None):
        cdef bytes head = self._head_or_stub(record)
        if head is not None and PyBytes_GET_SIZE(head) == STUB_BYTES:
            head = head[:HEAD_BYTES_MAX]
            (<uint8_t*>PyBytes_AS_STRING(head))[0] ^= STUB_BIT
        return head

    def stub(self, bytes record not None):
        cdef bytes head = self._head_or_stub(record)
        return head if head is not None and PyBytes_GET_SIZE(head) == STUB_BYTES else None

    cdef bytes _head_or_stub(self, bytes record):
        cdef Place place = self._find(record)
        if not place.is_found:
            return None
        cdef uint8_t* at = _entry(self.blocks + place.block, place.entry)
        return PyBytes_FromStringAndSize(<char*>at + 1, at[0])

    def count(self, bytes start not None, bytes stop not None):
        return self._distance(self._find(start), self._find(stop))

    def records(self, bytes start not None, bytes stop not None, Py_ssize_t limit, bint backwards=False):
        cdef Place first = self._find(start), end = self._find(stop)
        cdef list found = []
        while len(found) < limit and (first.block < end.block or (
                first.block == end.block and first.entry < end.entry)):
            if backwards and end.entry:
                end.entry -= 1
                found.append(_record(self.blocks + end.block, end.entry))
            elif backwards:
                end.block -= 1
                end.entry = self.blocks[end.block].count
            elif first.entry < self.blocks[first.block].count:
                found.append(_record(self.blocks + first.block, first.entry))
                first.entry += 1
            else:
                first.block, first.entry = first.block + 1, 0
        return found

    cdef Py_ssize_t _distance(self, Place first, Place end) noexcept:
        cdef Py_ssize_t block, count = end.entry - first.entry
        if first.block > end.block:
            return 0
        for block in range(first.block, end.block):
            count += self.blocks[block].count
        return max(count, 0)

    cdef Place _find(self, bytes record) noexcept:
        """Return the position or insertion point of `record`, in the last block starting at or before it."""
        cdef Place place = Place(0, 0, False)
        cdef Py_ssize_t middle, end = self.block_count
        cdef int order
        if not end:
            return place
        while end - place.block > 1:
            middle = (place.block + end) // 2
            if _compare_first(self.blocks + middle, record) <= 0:
                place.block = middle
            else:
                end = middle
        cdef Block* block = self.blocks + place.block
        end = block.count
        while place.entry < end:
            middle = (place.entry + end) // 2
            order = _compare(block, middle, record)
            if order == 0:
                return Place(place.block, middle, True)
            if order < 0:
                place.entry = middle + 1
            else:
                end = middle
        return place

    # Changing the index -------------------------------------------------------------------------------------

    cpdef add(self, bytes record, bytes stored):
        self._set(<bytes?>record, stored, min(len(stored), <Py_ssize_t>HEAD_BYTES_MAX))

    def add_stub(self, bytes record not None, bytes stub not None):
        if len(stub) != STUB_BYTES:
            raise ValueError(f"a stub of {len(stub)} bytes")
        self._set(record, stub, STUB_BYTES)

    cdef int _set(self, bytes record, bytes stored, Py_ssize_t head_bytes) except -1:
        if self.has_overflowed:
            return 0
        cdef Place place = self._find(record)
        self.changes += not place.is_found
        if place.is_found and _entry(self.blocks + place.block, place.entry)[0] != head_bytes:
            self._remove(place)
            place = self._find(record)
        if not place.is_found:
            place = self._insert(place, 1 + head_bytes + len(record))
        cdef uint8_t* at = _entry(self.blocks + place.block, place.entry)
        at[0] = <uint8_t>head_bytes
        memcpy(at + 1, PyBytes_AS_STRING(stored), head_bytes)
        memcpy(at + 1 + head_bytes, PyBytes_AS_STRING(record), len(record))
        if not place.entry:
            _copy_first(self.blocks + place.block)
        if self.size_bytes > self.size_bytes_max:
            self._clear()
            self.has_overflowed, self.is_complete = True, False
            self.on_overflow()
        return 0

    def finish_loading(self):
        self.is_complete = not self.has_overflowed

    cdef Place _insert(self, Place place, Py_ssize_t size) except *:
        """Allocate an entry of `size` bytes for the caller to fill, and return its position."""
        cdef Py_ssize_t entry, kept
        if not self.block_count:
            self._add_block(0, size)
        cdef Block* block = self.blocks + place.block
        if block.count == ENTRIES_MAX or (block.count > 1 and _used_bytes(block) > SPLIT_BYTES):
            # Split so that ascending insertions leave full blocks behind.
            kept = block.count - 1 if place.entry == block.count else block.count // 2
            self._split(place.block, kept)
            if place.entry > kept:
                place.block, place.entry = place.block + 1, place.entry - kept
            block = self.blocks + place.block
        self._resize(block, _used_bytes(block) + size)
        cdef uint32_t* starts = block.entries.starts
        cdef uint8_t* at = _entry(block, place.entry)
        memmove(at + size, at, starts[block.count] - starts[place.entry])
        for entry in range(block.count, place.entry - 1, -1):
            starts[entry + 1] = starts[entry] + size
        block.count += 1
        return place

    cdef int _remove(self, Place place) except -1:
        cdef Block* block = self.blocks + place.block
        cdef uint32_t* starts = block.entries.starts
        cdef Py_ssize_t entry, size = starts[place.entry + 1] - starts[place.entry]
        cdef uint8_t* at = _entry(block, place.entry)
        memmove(at, at + size, starts[block.count] - starts[place.entry + 1])
        for entry in range(place.entry, block.count):
            starts[entry] = starts[entry + 1] - size
        block.count -= 1
        if block.count and not place.entry:
            _copy_first(block)
        if not block.count:
            self._drop_block(place.block)
        elif place.block and _are_small(block - 1, block):
            self._append(block - 1, block, 0)
            self._drop_block(place.block)
        elif 2 * _used_bytes(block) < block.room_bytes:
            self._resize(block, _used_bytes(block))
        return 0

    cdef int _split(self, Py_ssize_t number, Py_ssize_t kept) except -1:
        """Move all but the first `kept` entries of a block to a new block after it."""
        self._add_block(number + 1, 0)
        cdef Block* block = self.blocks + number
        self._append(block + 1, block, kept)
        _copy_first(block + 1)
        block.count = kept
        return self._resize(block, _used_bytes(block))

    cdef int _append(self, Block* target, Block* source, Py_ssize_t first) except -1:
        """Copy the entries of `source`, from `first` on, to the end of `target`."""
        cdef uint32_t* starts = source.entries.starts
        cdef Py_ssize_t entry, used = _used_bytes(target), size = starts[source.count] - starts[first]
        self._resize(target, used + size)
        memcpy(_entry(target, target.count), _entry(source, first), size)
        for entry in range(first, source.count):
            target.count += 1
            target.entries.starts[target.count] = used + starts[entry + 1] - starts[first]
        return 0

    cdef int _resize(self, Block* block, Py_ssize_t data_bytes) except -1:
        cdef Py_ssize_t room_bytes = sizeof(Entries) + (data_bytes // ROOM_STEP_BYTES + 1) * ROOM_STEP_BYTES
        if room_bytes != block.room_bytes:
            block.entries = <Entries*>_reallocate(block.entries, room_bytes)
            self.size_bytes += room_bytes - block.room_bytes
            block.room_bytes = room_bytes
        return 0

    cdef int _add_block(self, Py_ssize_t number, Py_ssize_t data_bytes) except -1:
        cdef Block block
        block.entries, block.count, block.room_bytes, block.first_bytes = NULL, 0, 0, 0
        if self.block_count == self.block_room:
            self.blocks = <Block*>_reallocate(self.blocks, (2 * self.block_room + 1) * sizeof(Block))
            self.block_room = 2 * self.block_room + 1
        self._resize(&block, data_bytes)
        block.entries.starts[0] = 0
        memmove(self.blocks + number + 1, self.blocks + number, (self.block_count - number) * sizeof(Block))
        self.blocks[number] = block
        self.block_count += 1
        return 0

    cdef void _drop_block(self, Py_ssize_t number) noexcept:
        free(self.blocks[number].entries)
        self.size_bytes -= self.blocks[number].room_bytes
        self.block_count -= 1
        memmove(self.blocks + number, self.blocks + number + 1, (self.block_count - number) * sizeof(Block))

    cdef void _clear(self) noexcept:
        while self.block_count:
            self._drop_block(self.block_count - 1)
        free(self.blocks)
        self.blocks, self.block_room = NULL, 0


cdef inline bint _are_small(Block* left, Block* right) noexcept:
    """Whether two blocks together fill at most half a block."""
    return (left.count + right.count <= ENTRIES_MAX // 2
            and _used_bytes(left) + _used_bytes(right) <= SPLIT_BYTES // 2)


cdef void* _reallocate(void* memory, size_t size) except NULL:
    cdef void* moved = realloc(memory, size)
    if moved is NULL:
        raise MemoryError
    return moved

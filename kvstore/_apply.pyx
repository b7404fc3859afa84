# cython: language_level=3, boundscheck=False, wraparound=False, initializedcheck=False
"""Puts and plain txns, compiled: they change an Overlay as kvstore.mvcc.txn does, without protobuf's objects.

A command is taken only if it is understood to its last byte, and asks for nothing special. Any other changes
nothing, and is one for kvstore.mvcc.txn. kvstore.mvcc.keys describes the records.
"""
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.dict cimport PyDict_GetItem
from cpython.object cimport PyObject
from cpython.unicode cimport PyUnicode_AsUTF8AndSize, PyUnicode_DecodeASCII
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, realloc
from libc.string cimport memcmp, memcpy, memset

VERSION = 7  # raise it when a function here takes or does something else (kvstore.mvcc.txn)

cdef enum:
    REVISION_BYTES = 16
    HEADER_BYTES = 32
    EVENT_HEAD_BYTES = 5
    OPS_MAX = 64  # kvstore.mvcc.txn.PUTS_AT_ONCE: more are applied with pauses
    COMPARES_MAX = 64
    VARINT = 0  # wire types of protobuf
    BYTES = 2
    NOTHING_THERE = 2  # kvstore.mvcc.txn
    RECENT_MAX = 4096  # kvstore.mvcc.known_keys
    RECENT_BYTES_MAX = 2048

cdef object _new_tuple = tuple.__new__  # makes a named tuple without a call of Python code
cdef bytes INDEX_PUT = b""
cdef bytes INDEX_TOMBSTONE = b"\x01"


cdef struct Text:
    const uint8_t* data
    Py_ssize_t size


cdef struct Field:
    uint64_t number
    int kind
    uint64_t value
    Text text


cdef struct Op:
    bint is_delete
    Text key
    Text value


cdef struct Compare:
    uint64_t result
    uint64_t target
    Text key
    uint64_t operand_number
    int64_t number
    Text value


cdef struct Txn:
    int compare_count
    int op_count
    Compare compares[COMPARES_MAX]
    Op ops[OPS_MAX]


cdef int _varint(Text* rest, uint64_t* value) noexcept:
    """Take a varint from the beginning of `rest`. Returns 0 if there is none."""
    cdef int shift = 0
    cdef uint8_t byte
    value[0] = 0
    while rest.size and shift < 64:
        byte = rest.data[0]
        rest.data += 1
        rest.size -= 1
        if shift == 63 and byte > 1:
            return 0
        value[0] |= <uint64_t>(byte & 127) << shift
        if byte < 128:
            return 1
        shift += 7
    return 0


cdef int _field(Text* rest, Field* field) noexcept:
    """Take a field from the beginning of `rest`. Returns 0 if it is invalid, or of an unused kind."""
    cdef uint64_t tag, size
    if not _varint(rest, &tag) or tag > 0xFFFFFFFF:
        return 0
    field.number, field.kind = tag >> 3, tag & 7
    if field.kind == VARINT:
        return _varint(rest, &field.value)
    if field.kind != BYTES or not _varint(rest, &size) or size > <uint64_t>rest.size:
        return 0
    field.text.data, field.text.size = rest.data, <Py_ssize_t>size
    rest.data += size
    rest.size -= <Py_ssize_t>size
    return 1


cdef int _read_put(Text rest, Op* op) noexcept:
    """Read a PutRequest that has a key and a value, each once at most, and no more."""
    cdef Field field
    memset(op, 0, sizeof(Op))
    while rest.size:
        if not _field(&rest, &field) or field.kind != BYTES:
            return 0
        if field.number == 1 and op.key.data is NULL:
            op.key = field.text
        elif field.number == 2 and op.value.data is NULL:
            op.value = field.text
        else:
            return 0
    return op.key.size > 0


cdef int _read_delete(Text rest, Op* op) noexcept:
    """Read a DeleteRangeRequest of one key."""
    cdef Field field
    memset(op, 0, sizeof(Op))
    op.is_delete = True
    while rest.size:
        if not _field(&rest, &field) or field.kind != BYTES or field.number != 1 or op.key.data is not NULL:
            return 0
        op.key = field.text
    return op.key.size > 0


cdef int _read_op(Text rest, Op* op) noexcept:
    """Read a RequestOp that is one of these."""
    cdef Field field
    if not _field(&rest, &field) or rest.size or field.kind != BYTES:
        return 0
    if field.number == 2:
        return _read_put(field.text, op)
    return field.number == 3 and _read_delete(field.text, op)


cdef int _read_compare(Text rest, Compare* compare) noexcept:
    """Read a Compare of one key, in which nothing comes twice and nothing is unknown."""
    cdef Field field
    cdef uint32_t seen = 0
    memset(compare, 0, sizeof(Compare))
    while rest.size:
        if not _field(&rest, &field) or not 1 <= field.number <= 8 or seen & (1 << field.number):
            return 0
        seen |= 1 << field.number
        if field.number == 3 or field.number == 7:
            if field.kind != BYTES:
                return 0
        elif field.kind != VARINT:
            return 0
        if field.number == 1:
            compare.result = field.value
        elif field.number == 2:
            compare.target = field.value
        elif field.number == 3:
            compare.key = field.text
        elif compare.operand_number:
            return 0
        else:
            compare.operand_number = field.number
            compare.number = <int64_t>field.value
            compare.value = field.text
    return compare.key.size > 0 and compare.result <= 3 and compare.target <= 4


cdef int _read_txn(Text rest, Txn* txn) noexcept:
    """Read a TxnRequest of which nothing else remains to be decided."""
    cdef Field field
    cdef int i, j
    txn.compare_count = txn.op_count = 0
    while rest.size > 0:
        if not _field(&rest, &field) or field.kind != BYTES:
            return 0
        if field.number == 1 and txn.compare_count < COMPARES_MAX:
            if not _read_compare(field.text, &txn.compares[txn.compare_count]):
                return 0
            txn.compare_count += 1
        elif field.number == 2 and txn.op_count < OPS_MAX:
            if not _read_op(field.text, &txn.ops[txn.op_count]):
                return 0
            txn.op_count += 1
        else:
            return 0
    for i in range(txn.op_count):
        for j in range(i):
            if txn.ops[i].key.size == txn.ops[j].key.size and not memcmp(
                txn.ops[i].key.data, txn.ops[j].key.data, txn.ops[i].key.size
            ):
                return 0  # changed twice: whether that is allowed is not decided here
    return 1


cdef inline void _pack(uint8_t* at, uint64_t number) noexcept:
    """Write a number with its highest byte first."""
    cdef int i
    for i in range(8):
        at[i] = <uint8_t>(number >> (56 - 8 * i))


cdef inline int64_t _unpack(const uint8_t* at) noexcept:
    cdef uint64_t number = 0
    cdef int i
    for i in range(8):
        number = number << 8 | at[i]
    return <int64_t>number


cdef bytes _latest(Text key):
    """Return the key of a `c` record."""
    cdef bytes record = PyBytes_FromStringAndSize(NULL, 1 + key.size)
    cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(record)
    out[0] = 99  # c
    memcpy(out + 1, key.data, key.size)
    return record


cdef bytes _index(Text key, const uint8_t* at):
    """Return the key of a `k` record: zero bytes are escaped."""
    cdef Py_ssize_t zeros = 0, i
    for i in range(key.size):
        zeros += key.data[i] == 0
    cdef bytes record = PyBytes_FromStringAndSize(NULL, 1 + key.size + zeros + 2 + REVISION_BYTES)
    cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(record)
    out[0] = 107  # k
    out += 1
    for i in range(key.size):
        out[0] = key.data[i]
        out += 1
        if key.data[i] == 0:
            out[0] = 255
            out += 1
    out[0], out[1] = 0, 1
    memcpy(out + 2, at, REVISION_BYTES)
    return record


cdef bytes _event(Text key, bytes stored):
    """Return an `r` record: of a put if something is stored, else of a delete."""
    cdef Py_ssize_t size = 0 if stored is None else PyBytes_GET_SIZE(stored)
    cdef bytes record = PyBytes_FromStringAndSize(NULL, EVENT_HEAD_BYTES + key.size + size)
    cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(record)
    out[0] = stored is None
    out[1], out[2], out[3], out[4] = (
        key.size >> 24 & 255, key.size >> 16 & 255, key.size >> 8 & 255, key.size & 255)
    memcpy(out + EVENT_HEAD_BYTES, key.data, key.size)
    if size:
        memcpy(out + EVENT_HEAD_BYTES + key.size, PyBytes_AS_STRING(stored), size)
    return record


cdef class KnownKeys:
    """See kvstore.mvcc.known_keys."""

    cdef uint64_t* words  # each record has three bits in one of them
    cdef size_t size
    cdef size_t size_max
    cdef size_t room  # how many records may be added before there are more words
    cdef public bint is_complete
    cdef dict recent  # what LevelDB has of the records that were last read or written; None if it has nothing

    def __cinit__(self, size_t size, size_t size_max, *, bint is_complete):
        self.words = <uint64_t*>calloc(size, sizeof(uint64_t))
        if self.words is NULL:
            raise MemoryError
        self.size = self.room = size
        self.size_max = size_max
        self.is_complete = is_complete
        self.recent = {}

    def __dealloc__(self):
        free(self.words)

    cdef uint64_t* _find(self, bytes record, uint64_t* bits) noexcept:
        """Return the word of a record, and set `bits` to its bits there."""
        cdef uint64_t number = <uint64_t>hash(record)
        cdef uint64_t one = 1
        bits[0] = one << (number & 63) | one << (number >> 6 & 63) | one << (number >> 12 & 63)
        return self.words + (number >> 18) % self.size

    cpdef bint may_have(self, bytes record):
        cdef uint64_t bits
        return not self.is_complete or self._find(record, &bits)[0] & bits == bits

    cpdef bytes read(self, object db, bytes record):
        cdef PyObject* found = PyDict_GetItem(self.recent, record)
        if found is not NULL:
            return <bytes>found
        if not self.may_have(record):
            return None
        cdef bytes stored = db.get(record, verify_checksums=True)
        self._remember(record, stored)
        return stored

    cpdef note_write(self, bytes record, bytes stored):
        if stored is not None:
            self.add(record)
        self._remember(record, stored)

    def forget_values(self):
        self.recent.clear()

    cdef int _remember(self, bytes record, bytes stored) except -1:
        if len(self.recent) >= RECENT_MAX:
            self.recent.clear()
        if len(record) + (0 if stored is None else len(stored)) <= RECENT_BYTES_MAX:
            self.recent[record] = stored
        else:
            self.recent.pop(record, None)
        return 0

    cpdef add(self, bytes record):
        cdef uint64_t bits
        cdef uint64_t* word = self._find(record, &bits)
        if word[0] & bits != bits:
            word[0] |= bits
            self.room -= 1
            if not self.room:
                self._grow()

    cdef int _grow(self) except -1:
        """Take twice as many words. A record is then in its old word, or as far behind it as there were
        words. So both get its bits."""
        cdef uint64_t* words
        self.room = self.size
        if self.size < self.size_max:
            words = <uint64_t*>realloc(self.words, 2 * self.size * sizeof(uint64_t))
            if words is NULL:
                raise MemoryError
            memcpy(words + self.size, words, self.size * sizeof(uint64_t))
            self.words = words
            self.size *= 2
        return 0


cdef class Group:
    """Commands that change an Overlay. Their changes are in it at once; `leave` sets its revision and size."""

    cdef object overlay
    cdef dict pending
    cdef object db
    cdef KnownKeys known_keys  # None: only the overlay knows what is stored
    cdef uint64_t revision  # before the present command
    cdef uint64_t sub  # how many changes that has made
    cdef Py_ssize_t value_bytes

    def __cinit__(self, overlay):
        self.overlay = overlay
        self.pending = overlay.pending
        self.db = overlay.db
        self.known_keys = None if overlay.range_tombstones else overlay.known_keys
        self.revision = overlay.base_revision

    cdef bytes get(self, bytes latest):
        """Return what is stored in a `c` record, or None."""
        cdef PyObject* found = PyDict_GetItem(self.pending, latest)
        if found is not NULL:
            return <bytes>found
        if self.known_keys is None:
            return self.overlay.get(latest)
        return self.known_keys.read(self.db, latest)

    cdef int change(self, Text key, bytes latest, bytes stored) except -1:
        """Store a value with its header, or delete a key, and note that event."""
        cdef bytes at = PyBytes_FromStringAndSize(NULL, 1 + REVISION_BYTES)
        cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(at)
        out[0] = 114  # r
        _pack(out + 1, self.revision + 1)
        _pack(out + 9, self.sub)
        cdef bytes event = _event(key, stored)
        self.pending[latest] = stored
        self.pending[at] = event
        self.pending[_index(key, out + 1)] = INDEX_TOMBSTONE if stored is None else INDEX_PUT
        self.value_bytes += PyBytes_GET_SIZE(event) + (1 if stored is None else PyBytes_GET_SIZE(stored))
        self.sub += 1
        return 0

    cdef void end_command(self) noexcept:
        self.revision += self.sub > 0
        self.sub = 0

    cdef int leave(self) except -1:
        self.overlay.base_revision = self.revision
        self.overlay.pending_bytes += self.value_bytes
        return 0


cdef int _apply(Group group, Op* op) except -1:
    """Return what became of it, in the numbers of kvstore.mvcc.txn."""
    cdef bytes latest = _latest(op.key)
    cdef bytes old = group.get(latest)
    if op.is_delete and old is None:
        return NOTHING_THERE
    cdef int64_t lease = 0 if old is None else _unpack(<uint8_t*>PyBytes_AS_STRING(old) + 24)
    if lease:
        group.overlay.leave_lease(lease, PyBytes_FromStringAndSize(<const char*>op.key.data, op.key.size))
    cdef uint64_t revision = group.revision + 1
    cdef uint8_t* out
    cdef bytes stored = None
    if not op.is_delete:
        stored = PyBytes_FromStringAndSize(NULL, HEADER_BYTES + op.value.size)
        out = <uint8_t*>PyBytes_AS_STRING(stored)
        if old is None:
            _pack(out, revision)
            _pack(out + 16, 1)
        else:
            memcpy(out, PyBytes_AS_STRING(old), 8)
            _pack(out + 16, _unpack(<uint8_t*>PyBytes_AS_STRING(old) + 16) + 1)
        _pack(out + 8, revision)
        _pack(out + 24, 0)
        if op.value.size:
            memcpy(out + HEADER_BYTES, op.value.data, op.value.size)
    group.change(op.key, latest, stored)
    return op.is_delete


cdef bint _holds(Compare* compare, bytes stored) noexcept:
    """Whether a comparison is true of what is stored under its key, None if nothing is."""
    cdef int64_t difference = 0, found, wanted
    cdef const uint8_t* header = NULL
    cdef Text value
    cdef Py_ssize_t common
    if stored is not None:
        header = <const uint8_t*>PyBytes_AS_STRING(stored)
    if compare.target == 3:
        if header is NULL:
            return False
        value.data, value.size = header + HEADER_BYTES, PyBytes_GET_SIZE(stored) - HEADER_BYTES
        # An operand of another kind reads as empty.
        common = min(value.size, compare.value.size if compare.operand_number == 7 else 0)
        if common:
            difference = memcmp(value.data, compare.value.data, common)
        if not difference:
            difference = value.size - (compare.value.size if compare.operand_number == 7 else 0)
    else:
        found = 0
        if header is not NULL:
            if compare.target == 0:
                found = _unpack(header + 16)
            elif compare.target == 1:
                found = _unpack(header)
            elif compare.target == 2:
                found = _unpack(header + 8)
            else:
                found = _unpack(header + 24)
        wanted = 0
        # version, create_revision, mod_revision and lease are the fields 4, 5, 6 and 8.
        if compare.operand_number == (8 if compare.target == 4 else compare.target + 4):
            wanted = compare.number
        difference = (found > wanted) - (found < wanted)
    if compare.result == 0:
        return difference == 0
    if compare.result == 1:
        return difference > 0
    if compare.result == 2:
        return difference < 0
    return difference != 0


cdef bytes _run(Group group, Txn* txn):
    """Carry out a txn. Return a byte that says whether the comparisons were true, and one for each op."""
    cdef uint8_t outcome[OPS_MAX + 1]
    cdef int i
    for i in range(txn.compare_count):
        if not _holds(&txn.compares[i], group.get(_latest(txn.compares[i].key))):
            return b"\x00"
    outcome[0] = 1
    for i in range(txn.op_count):
        outcome[i + 1] = _apply(group, &txn.ops[i])
    group.end_command()
    return PyBytes_FromStringAndSize(<char*>outcome, txn.op_count + 1)


cdef inline Text _body(bytes command) noexcept:
    """Return what is behind the first byte."""
    cdef Text body
    body.data = <const uint8_t*>PyBytes_AS_STRING(command) + 1
    body.size = PyBytes_GET_SIZE(command) - 1
    return body


def put(object overlay, bytes command):
    """Apply the put that is in `command`, behind its first byte. Returns False if it is not a plain one."""
    cdef Op op
    if not _read_put(_body(command), &op):
        return False
    cdef Group group = Group(overlay)
    _apply(group, &op)
    group.end_command()
    group.leave()
    return True


def puts(object overlay, bytes command):
    """Apply the puts that are in `command`, behind its first byte, each with a revision of its own. Returns
    False if there is none, or if one of them is not a plain one: then nothing has changed."""
    cdef Text body = _body(command), rest = body
    cdef Field field
    cdef Op op
    if not rest.size:
        return False
    while rest.size > 0:
        if not _field(&rest, &field) or field.kind != BYTES or field.number != 1 or not _read_put(field.text, &op):
            return False
    cdef Group group = Group(overlay)
    while body.size > 0:
        _field(&body, &field)
        _read_put(field.text, &op)
        _apply(group, &op)
        group.end_command()
    group.leave()
    return True


def txn(object overlay, bytes command):
    """Apply the txn that is in `command`, behind its first byte. Returns None if it is not a plain one, else a
    byte that says whether its comparisons were true, and one for each op."""
    cdef Txn plain
    if not _read_txn(_body(command), &plain):
        return None
    cdef Group group = Group(overlay)
    cdef bytes became = _run(group, &plain)
    group.leave()
    return became


def txns(object overlay, bytes command, type outcome):
    """Apply the txns that are in `command`, behind its first byte, each with a revision of its own. Returns for
    each the revision before it, and what `txn` returns, as the named tuple `outcome`. Returns None if one of
    them is not a plain one: then nothing has changed."""
    cdef Text body = _body(command), rest = body
    cdef Field field
    cdef Txn plain
    while rest.size > 0:
        if not _field(&rest, &field) or field.kind != BYTES or field.number != 1 or not _read_txn(field.text, &plain):
            return None
    cdef Group group = Group(overlay)
    cdef uint64_t before
    cdef list outcomes = []
    while body.size > 0:
        _field(&body, &field)
        _read_txn(field.text, &plain)
        before = group.revision
        outcomes.append(_new_tuple(outcome, (before, _run(group, &plain))))
    group.leave()
    return outcomes


def fill_batch(object batch, dict records, KnownKeys known_keys not None):
    """See kvstore.store."""
    cdef object put = batch.put
    cdef Py_ssize_t size = 0
    cdef bytes record, value
    cdef bint is_latest
    for record, value in records.items():
        is_latest = PyBytes_AS_STRING(record)[0] == 99  # c
        if is_latest and value is None and not known_keys.may_have(record):
            continue  # it has come and gone within this batch
        size += len(record)
        if value is None:
            batch.delete(record)
        else:
            put(record, value)
            size += len(value)
        if is_latest:
            known_keys.note_write(record, value)
    return size


cdef bint _is_ascii(const uint8_t* data, Py_ssize_t size) noexcept:
    cdef uint8_t bits = 0
    cdef Py_ssize_t i
    for i in range(size):
        bits |= data[i]
    return bits < 128


def changes(dict records, bytes prefix, tuple ignored, type change, bint as_text):
    """Return key, value and revision of each change among `records` whose key begins with `prefix`, and with none
    of the prefixes `ignored`, as the named tuple `change`. The value is None if the key was deleted. `as_text`:
    return keys as texts, and leave out those that are not ASCII."""
    cdef list found = []
    cdef const uint8_t* data
    cdef Py_ssize_t size, key_size, prefix_size = PyBytes_GET_SIZE(prefix)
    cdef const char* wanted = PyBytes_AS_STRING(prefix)
    cdef bytes record, event, other
    for record, event in records.items():
        if event is None or PyBytes_AS_STRING(record)[0] != 114:  # r
            continue
        data, size = <const uint8_t*>PyBytes_AS_STRING(event), PyBytes_GET_SIZE(event)
        key_size = <Py_ssize_t>data[1] << 24 | data[2] << 16 | data[3] << 8 | data[4]
        if key_size < prefix_size or memcmp(data + EVENT_HEAD_BYTES, wanted, prefix_size):
            continue
        for other in ignored:
            if key_size >= PyBytes_GET_SIZE(other) and not memcmp(
                data + EVENT_HEAD_BYTES, PyBytes_AS_STRING(other), PyBytes_GET_SIZE(other)
            ):
                break
        else:
            if not as_text:
                key = event[EVENT_HEAD_BYTES:EVENT_HEAD_BYTES + key_size]
            elif _is_ascii(data + EVENT_HEAD_BYTES, key_size):
                key = PyUnicode_DecodeASCII(<const char*>data + EVENT_HEAD_BYTES, key_size, NULL)
            else:
                continue
            found.append(_new_tuple(change, (
                key,
                None if data[0] else event[EVENT_HEAD_BYTES + key_size + HEADER_BYTES:],
                _unpack(<uint8_t*>PyBytes_AS_STRING(record) + 1),
            )))
    return found


cdef inline Py_ssize_t _varint_size(uint64_t value) noexcept:
    cdef Py_ssize_t size = 1
    while value > 127:
        value >>= 7
        size += 1
    return size


cdef inline Py_ssize_t _field_size(Py_ssize_t size) noexcept:
    """Return the size of a field with so many bytes."""
    return 1 + _varint_size(size) + size


cdef inline uint8_t* _write_varint(uint8_t* out, uint64_t value) noexcept:
    while value > 127:
        out[0] = <uint8_t>(value & 127 | 128)
        out += 1
        value >>= 7
    out[0] = <uint8_t>value
    return out + 1


cdef inline uint8_t* _begin_field(uint8_t* out, int number, Py_ssize_t size) noexcept:
    """Write what comes before the bytes of a field."""
    out[0] = <uint8_t>(number << 3 | BYTES)
    return _write_varint(out + 1, size)


cdef inline uint8_t* _write_field(uint8_t* out, int number, const char* data, Py_ssize_t size) noexcept:
    out = _begin_field(out, number, size)
    memcpy(out, data, size)
    return out + size


cdef bytes _compare(str key, uint64_t revision):
    """Return a comparison of a TxnRequest: whether `key` has this revision."""
    cdef Py_ssize_t key_size
    cdef const char* data = PyUnicode_AsUTF8AndSize(key, &key_size)
    cdef Py_ssize_t size = 2 + _field_size(key_size) + 1 + _varint_size(revision)
    cdef bytes field = PyBytes_FromStringAndSize(NULL, _field_size(size))
    cdef uint8_t* out = _begin_field(<uint8_t*>PyBytes_AS_STRING(field), 1, size)
    out[0], out[1] = 2 << 3 | VARINT, 2  # the target is the revision
    out = _write_field(out + 2, 3, data, key_size)
    out[0] = 6 << 3 | VARINT
    _write_varint(out + 1, revision)
    return field


cdef bytes _change(str key, bytes value):
    """Return an operation of a TxnRequest: a put, or a delete if `value` is None."""
    cdef Py_ssize_t key_size, value_size = 0 if value is None else PyBytes_GET_SIZE(value)
    cdef const char* data = PyUnicode_AsUTF8AndSize(key, &key_size)
    cdef Py_ssize_t request_size = _field_size(key_size) + (_field_size(value_size) if value_size else 0)
    cdef Py_ssize_t size = _field_size(request_size)
    cdef bytes field = PyBytes_FromStringAndSize(NULL, _field_size(size))
    cdef uint8_t* out = _begin_field(<uint8_t*>PyBytes_AS_STRING(field), 2, size)
    out = _begin_field(out, 3 if value is None else 2, request_size)
    out = _write_field(out, 1, data, key_size)
    if value_size:
        _write_field(out, 2, PyBytes_AS_STRING(value), value_size)
    return field


def encode_txn(object revisions, object puts, object deletes):
    """See kvstore.mvcc.txn."""
    cdef list fields = [_compare(key, revision) for key, revision in revisions.items()]
    for key, value in puts.items():
        fields.append(_change(key, value))
    for key in deletes:
        fields.append(_change(key, None))
    return b"".join(fields)


def encode_batch(uint8_t kind, object requests):
    """See kvstore.mvcc.txn."""
    cdef tuple parts = tuple(requests)
    cdef Py_ssize_t size = 1
    cdef bytes request
    for request in parts:
        size += _field_size(len(request))
    cdef bytes command = PyBytes_FromStringAndSize(NULL, size)
    cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(command)
    out[0] = kind
    out += 1
    for request in parts:
        out = _write_field(out, 1, PyBytes_AS_STRING(request), len(request))
    return command

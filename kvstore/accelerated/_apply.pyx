# cython: language_level=3, boundscheck=False, wraparound=False, initializedcheck=False
"""Compiled single-key writes and small reads. Their effect on an Overlay matches kvstore.mvcc.txn.

A request is handled only if it parses completely, is small, and succeeds. Any other request changes nothing
and falls back to kvstore.mvcc.txn. A command that raises ValueDamaged also changes nothing. See
kvstore.mvcc.keys for the record layout.
"""
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.dict cimport PyDict_GetItem
from cpython.object cimport PyObject
from cpython.unicode cimport PyUnicode_AsUTF8AndSize, PyUnicode_DecodeASCII
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp, memcpy, memset

from kvstore.storage.damage import ValueDamaged

VERSION = 16  # bump when a function's signature or behaviour changes (kvstore.accelerated)

cdef enum:
    REVISION_BYTES = 16
    EVENT_HEAD_BYTES = 5
    HEADER_BYTES = 32
    CREATE_AT = 0  # field offsets in a header
    MOD_AT = 8
    VERSION_AT = 16
    LEASE_AT = 24
    PUT_COMMAND = 1  # kvstore.commands.CommandKind
    DELETE_COMMAND = 2
    TXN_COMMAND = 3
    PUTS_COMMAND = 6
    TXNS_COMMAND = 8
    WRITES_COMMAND = 13
    NOT_FOUND = 2  # kvstore.results
    READ_BYTES_MAX = 262144  # keys and values in one response

cdef object _new_tuple = tuple.__new__  # creates a named tuple without running Python code
cdef bytes INDEX_PUT = b""
cdef bytes INDEX_TOMBSTONE = b"\x01"

include "_parsing.pxi"
include "_encoding.pxi"
include "_ranges.pxi"


# Records ----------------------------------------------------------------------------------------------------

cdef inline void _pack(uint8_t* at, uint64_t number) noexcept:
    """Write a 64-bit number in big-endian order."""
    cdef int i
    for i in range(8):
        at[i] = <uint8_t>(number >> (56 - 8 * i))


cdef inline int64_t _unpack(const uint8_t* at) noexcept:
    cdef uint64_t number = 0
    cdef int i
    for i in range(8):
        number = number << 8 | at[i]
    return <int64_t>number


cdef inline int64_t _header_number(bytes stored, int at) noexcept:
    """Return a numeric field of a key's header; 0 if the key does not exist."""
    return 0 if stored is None else _unpack(<uint8_t*>PyBytes_AS_STRING(stored) + at)


cdef bytes _latest(Text key):
    """Return the key of a `c` record."""
    cdef bytes record = PyBytes_FromStringAndSize(NULL, 1 + key.size)
    cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(record)
    out[0] = 99  # c
    memcpy(out + 1, key.data, key.size)
    return record


cdef bytes _index(Text key, const uint8_t* at):
    """Return the key of a `k` record, with zero bytes escaped."""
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
    """Return the `r` record for a put, or for a delete if `stored` is None."""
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


cdef bytes _packed(int64_t lease):
    cdef uint8_t packed[8]
    _pack(packed, lease)
    return PyBytes_FromStringAndSize(<char*>packed, 8)


cdef bytes _leased(int64_t lease, bytes key):
    return b"".join((b"mleased/", _packed(lease), b"/", key))


# The state --------------------------------------------------------------------------------------------------

cdef class Group:
    """The context in which a group of requests reads the state and changes its Overlay. Changes go straight
    to the overlay unless `stage` was called. `commit` finalizes them."""

    cdef object overlay
    cdef object db
    cdef object known_keys  # if None, lookups must use the overlay
    cdef bint has_index
    cdef dict pending
    cdef dict base  # the overlay's changes, while `pending` holds staged ones
    cdef list _changed_keys
    cdef dict previous
    cdef uint64_t revision  # before the current request
    cdef uint64_t sub  # the number of changes made by the current request
    cdef Py_ssize_t value_bytes, read_bytes

    cdef int use(self, db, known_keys, dict pending) except -1:
        self.db, self.known_keys, self.pending = db, known_keys, pending
        self.has_index = known_keys is not None and known_keys.is_complete
        return 0

    cdef int stage(self) except -1:
        """Keep further changes out of the overlay until `commit`, so that they can be abandoned."""
        self.base, self.pending = self.pending, {}
        return 0

    cdef inline PyObject* _changed(self, bytes record) noexcept:
        cdef PyObject* found = PyDict_GetItem(self.pending, record)
        return found if found is not NULL or self.base is None else PyDict_GetItem(self.base, record)

    cdef list changed_keys(self):
        """Return the `c` records that have pending changes, possibly with duplicates."""
        cdef bytes record
        cdef dict changes
        if self._changed_keys is None:
            self._changed_keys = [
                record for changes in (self.base or {}, self.pending) for record in changes
                if PyBytes_AS_STRING(record)[0] == 99]  # c
        return self._changed_keys

    cdef bytes get(self, bytes record):
        """Return the stored value of a `c` record or lease record, or None."""
        cdef PyObject* found = self._changed(record)
        if found is not NULL:
            return <bytes>found
        if self.known_keys is not None:
            return self.known_keys.read(self.db, record)
        if self.overlay is None:
            return self.db.get(record, verify_checksums=True)
        return self.overlay.get(record)

    cdef bytes head(self, bytes record):
        """Like `get`, but the value after the header may be missing."""
        if self.has_index and self._changed(record) is NULL:
            return self.known_keys.head(record)
        return self.get_or_head(record)

    cdef bytes get_or_head(self, bytes record):
        """Like `get`, but in a command, return only the header of a damaged value and drop `previous`."""
        try:
            return self.get(record)
        except ValueDamaged:
            if self.overlay is None:
                raise
            self.previous = None  # watches then look for the previous versions in the history
            return self.overlay.head(record)

    cdef bint charge(self, Py_ssize_t size) noexcept:
        """Add `size` to the response size. Return whether the response is still within the limit."""
        self.read_bytes += size
        return self.read_bytes <= READ_BYTES_MAX

    cdef int change(self, Text key, bytes latest, bytes stored, bytes replaced) except -1:
        """Store a value with its header, or delete a key, and record the event."""
        cdef bytes at = PyBytes_FromStringAndSize(NULL, 1 + REVISION_BYTES)
        cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(at)
        out[0] = 114  # r
        _pack(out + 1, self.revision + 1)
        _pack(out + 9, self.sub)
        cdef bytes event = _event(key, stored)
        self.pending[latest] = stored
        if self._changed_keys is not None:
            self._changed_keys.append(latest)
        self.pending[at] = event
        self.pending[_index(key, out + 1)] = INDEX_TOMBSTONE if stored is None else INDEX_PUT
        self.value_bytes += PyBytes_GET_SIZE(event) + (1 if stored is None else PyBytes_GET_SIZE(stored))
        if self.previous is not None and replaced is not None:
            self.previous[at] = replaced
            self.value_bytes += PyBytes_GET_SIZE(replaced)
        self.sub += 1
        return 0

    cdef inline uint64_t revision_now(self) noexcept:
        return self.revision + (self.sub > 0)

    cdef void end_request(self) noexcept:
        self.revision = self.revision_now()
        self.sub = self.read_bytes = 0

    cdef int commit(self) except -1:
        if self.base is not None:
            self.base.update(self.pending)
        if self.previous:
            self.overlay.previous.update(self.previous)
        self.overlay.base_revision = self.revision
        self.overlay.pending_bytes += self.value_bytes
        return 0


cdef Group _group_of(overlay):
    cdef Group group = Group.__new__(Group)
    group.use(overlay.db, None if overlay.range_tombstones else overlay.known_keys, overlay.pending)
    group.overlay = overlay
    group.revision = overlay.base_revision
    group.previous = None if overlay.previous is None else {}
    return group


# Requests ---------------------------------------------------------------------------------------------------

cdef bytes _change_key(Group group, Op* op):
    """Apply a put or delete. Return at least the header of the previous version, or None."""
    cdef bytes key, stored = None, latest = _latest(op.key)
    cdef bytes old
    if op.wants_previous:
        old = group.get(latest)
    else:
        old = group.head(latest) if group.previous is None else group.get_or_head(latest)
    if op.kind == DELETE and old is None:
        return None
    cdef int64_t old_lease = _header_number(old, LEASE_AT)
    if old_lease or op.lease:
        key = latest[1:]
        if old_lease and old_lease != op.lease and (
            group.known_keys is not None or group.overlay.can_detach_from_lease(old_lease, key)
        ):
            group.pending[_leased(old_lease, key)] = None
        if op.lease:
            group.pending[_leased(op.lease, key)] = b""
    cdef uint8_t* out
    if op.kind == PUT:
        stored = PyBytes_FromStringAndSize(NULL, HEADER_BYTES + op.value.size)
        out = <uint8_t*>PyBytes_AS_STRING(stored)
        _pack(out + CREATE_AT, group.revision + 1 if old is None else _header_number(old, CREATE_AT))
        _pack(out + MOD_AT, group.revision + 1)
        _pack(out + VERSION_AT, _header_number(old, VERSION_AT) + 1)
        _pack(out + LEASE_AT, op.lease)
        if op.value.size:
            memcpy(out + HEADER_BYTES, op.value.data, op.value.size)
    group.change(op.key, latest, stored, old)
    return old


cdef bytes _run_op(Group group, Op* op):
    """Execute an op and return its response, or None if it would fail or is too large."""
    cdef bytes old, fields = b""
    if op.kind == RANGE:
        fields = _range(group, op)
        return None if fields is None else _header_field(group.revision_now()) + fields
    if op.lease and group.head(b"mlease/" + _packed(op.lease)) is None:
        return None
    old = _change_key(group, op)
    if old is not None and op.kind == DELETE:
        fields = _number_field(2, 1)
    if old is not None and op.wants_previous:
        if not group.charge(len(old)):
            return None
        fields += _key_value_field(op.kind, op.key, _text(old))  # prev_kv is field 2, and prev_kvs field 3
    return _header_field(group.revision_now()) + fields


cdef bint _holds(Compare* compare, bytes stored) noexcept:
    """Whether a comparison holds for `stored`, which is None for a missing key."""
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
                found = _unpack(header + VERSION_AT)
            elif compare.target == 1:
                found = _unpack(header + CREATE_AT)
            elif compare.target == 2:
                found = _unpack(header + MOD_AT)
            else:
                found = _unpack(header + LEASE_AT)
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


cdef bint _succeeds(Group group, Txn* txn) except -1:
    cdef Compare* compare
    cdef int i
    for i in range(txn.compare_count):
        compare = &txn.compares[i]
        latest = _latest(compare.key)
        if not _holds(compare, group.get(latest) if compare.target == 3 else group.head(latest)):
            return False
    return True


cdef bytes _run_txn(Group group, Txn* txn):
    """Like `_run_op`, for a txn."""
    cdef bint succeeded = _succeeds(group, txn)
    cdef Branch* branch = &txn.success if succeeded else &txn.failure
    cdef list fields = [None, _number_field(2, succeeded)]
    cdef bytes response
    cdef int i
    for i in range(branch.count):
        response = _run_op(group, &branch.ops[i])
        if response is None:
            return None
        fields.append(_message_field(3, _message_field(branch.ops[i].kind, response)))
    fields[0] = _header_field(group.revision_now())
    return b"".join(fields)


cdef bytes _run_plain_txn(Group group, Txn* txn):
    """Execute a plain txn. Return one byte for the comparison result, followed by one byte per op."""
    cdef uint8_t outcome[OPS_MAX + 1]
    cdef Op* op
    cdef int i
    if not _succeeds(group, txn):
        return b"\x00"
    outcome[0] = 1
    for i in range(txn.success.count):
        op = &txn.success.ops[i]
        is_missing = _change_key(group, op) is None
        outcome[i + 1] = 0 if op.kind == PUT else NOT_FOUND if is_missing else 1
    return PyBytes_FromStringAndSize(<char*>outcome, txn.success.count + 1)


cdef object _write(Group group, Text command, bint wants_response):
    """Apply a put, delete or txn command with staged changes. See `write` for the result."""
    cdef Txn txn
    cdef Op* op = txn.success.ops
    cdef bytes response
    if not command.size:
        return None
    cdef uint8_t kind = command.data[0]
    cdef Text body = Text(command.data + 1, command.size - 1)
    if kind == TXN_COMMAND and _read_txn(body, &txn):
        response = _run_txn(group, &txn)
    elif PUT_COMMAND <= kind <= DELETE_COMMAND and _read_request(PUT if kind == PUT_COMMAND else DELETE, body, op):
        if kind == PUT_COMMAND and not (op.wants_previous and group.head(_latest(op.key)) is not None):
            wants_response = False
        response = _run_op(group, op)
    else:
        return None
    if response is None:
        return None
    group.end_request()
    return response if wants_response else group.revision


# Python entry points ----------------------------------------------------------------------------------------

def read(db, known_keys, dict pending not None, bytes request not None):
    """See kvstore.state.State.range_nowait. `pending` holds the changes not yet written to `db`."""
    cdef Op op
    if not _read_request(RANGE, _text(request), &op) or (op.value.size and len(pending) > PENDING_MAX):
        return None
    cdef Group group = Group.__new__(Group)
    group.use(db, known_keys, pending)
    return _range(group, &op)


def write(overlay, bytes command not None, bint wants_response):
    """Apply a put, delete or txn and return its serialized response, or just the revision if no response is
    wanted or a put has nothing else to report. Return None, changing nothing, if it is not handled."""
    cdef Group group = _group_of(overlay)
    group.stage()
    result = _write(group, _text(command), wants_response)
    if result is not None:
        group.commit()
    return result


def writes(overlay, bytes command not None, bint wants_responses):
    """Apply the commands batched after the first byte of `command`. Return the result of `write` for each,
    pairing a serialized response with its command kind.

    Return None, changing nothing, if any command is not handled."""
    cdef Text rest = _text(command, 1)
    cdef Field field
    cdef list results = []
    cdef Group group = _group_of(overlay)
    group.stage()
    while rest.size > 0:
        result = _write(group, field.text, wants_responses) if _next_request(&rest, &field) else None
        if result is None:
            return None
        results.append(result if type(result) is not bytes else (field.text.data[0], result))
    group.commit()
    return results


def puts(overlay, bytes command not None):
    """Apply the puts batched after the first byte of `command`, each in its own revision, and return the
    first revision. Return None, changing nothing, if the batch is empty or any put is not plain."""
    cdef Text body = _text(command, 1), rest = body
    cdef Field field
    cdef Op op
    if rest.size <= 0:
        return None
    while rest.size > 0:
        if not _next_request(&rest, &field) or not _read_request(PUT, field.text, &op) or not _is_plain_op(&op):
            return None
    cdef Group group = _group_of(overlay)
    first_revision = group.revision + 1
    while _next_request(&body, &field):
        _read_request(PUT, field.text, &op)
        _change_key(group, &op)
        group.end_request()
    group.commit()
    return first_revision


def txns(overlay, bytes command not None, type outcome):
    """Apply the txns batched after the first byte of `command`, each in its own revision. Return an `outcome`
    tuple (kvstore.results.PlainOutcome) for each. Return None, changing nothing, if any txn is not plain."""
    cdef Text body = _text(command, 1), rest = body
    cdef Field field
    cdef Txn txn
    cdef bint needs_values = False
    cdef int i
    while rest.size > 0:
        if not _next_request(&rest, &field) or not _read_txn(field.text, &txn) or not _is_plain(&txn):
            return None
        for i in range(txn.compare_count):
            needs_values |= txn.compares[i].target == 3
    cdef Group group = _group_of(overlay)
    if needs_values:  # a value may be damaged
        group.stage()
    cdef list outcomes = []
    while _next_request(&body, &field):
        _read_txn(field.text, &txn)
        outcomes.append(_new_tuple(outcome, (group.revision, _run_plain_txn(group, &txn))))
        group.end_request()
    group.commit()
    return outcomes


cdef inline bint _next_request(Text* rest, Field* field) noexcept:
    """Consume the next request of a batch."""
    return rest.size > 0 and _field(rest, field) and field.kind == BYTES and field.number == 1


def keys_of(bytes command not None):
    """Return the keys of the puts, deletes and txns in a command, as far as this module can parse them. For a
    txn, only the success branch counts."""
    cdef list keys = []
    cdef Field field
    if not command:
        return keys
    cdef uint8_t kind = command[0]
    cdef Text rest = _text(command, 1)
    if kind == WRITES_COMMAND:
        while _next_request(&rest, &field) and field.text.size:
            _add_keys(keys, field.text.data[0], Text(field.text.data + 1, field.text.size - 1))
    elif kind == PUTS_COMMAND or kind == TXNS_COMMAND:
        while _next_request(&rest, &field):
            _add_keys(keys, PUT_COMMAND if kind == PUTS_COMMAND else TXN_COMMAND, field.text)
    else:
        _add_keys(keys, kind, rest)
    return keys


cdef int _add_keys(list keys, uint8_t kind, Text request) except -1:
    cdef Txn txn
    cdef Op* ops = txn.success.ops
    cdef int i, count = 0
    if kind == TXN_COMMAND and _read_txn(request, &txn):
        count = txn.success.count
    elif PUT_COMMAND <= kind <= DELETE_COMMAND and _read_request(PUT if kind == PUT_COMMAND else DELETE, request, ops):
        count = 1
    for i in range(count):
        keys.append(PyBytes_FromStringAndSize(<const char*>ops[i].key.data, ops[i].key.size))
    return 0


def check_write(uint8_t kind, bytes request not None, int ops_max, bytes reserved not None):
    """See kvstore.batches.check_small_write."""
    cdef Txn txn
    cdef Branch* branch
    cdef int side, i, writes = 0
    if kind == TXN_COMMAND:
        if not _read_txn(_text(request), &txn):
            return None
    elif _read_request(PUT if kind == PUT_COMMAND else DELETE, _text(request), txn.success.ops):
        txn.compare_count, txn.success.count, txn.failure.count = 0, 1, 0
    else:
        return None
    if max(txn.compare_count, txn.success.count, txn.failure.count) > ops_max:
        return None
    for side in range(2):
        branch = &txn.failure if side else &txn.success
        for i in range(branch.count):
            if branch.ops[i].kind != RANGE:
                writes += 1
                if reserved and _begins_with(branch.ops[i].key, _text(reserved)):
                    return None
    return _is_plain(&txn) if writes else None


def fill_batch(batch, dict records, known_keys):
    """See kvstore.store."""
    cdef object put = batch.put, record_write = None if known_keys is None else known_keys.record_write
    cdef Py_ssize_t size = 0
    cdef bytes record, value
    cdef uint8_t family
    for record, value in records.items():
        family = PyBytes_AS_STRING(record)[0]
        if record_write is not None and (family == 99 or (family == 109 and record.startswith(b"mlease"))):  # c, m
            if not record_write(record, value):
                continue  # created and deleted within this batch
        size += len(record)
        if value is None:
            batch.delete(record)
        else:
            put(record, value)
            size += len(value)
    return size


cdef bint _is_ascii(const uint8_t* data, Py_ssize_t size) noexcept:
    cdef uint8_t bits = 0
    cdef Py_ssize_t i
    for i in range(size):
        bits |= data[i]
    return bits < 128


def changes(dict records, bytes prefix, tuple ignored, type change, bint as_text):
    """Return a `change` tuple (key, value, revision) for each change in `records` whose key starts with
    `prefix` but with none of the `ignored` prefixes. The value is None for a deleted key. With `as_text`,
    return keys as str and omit non-ASCII keys."""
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

# cython: language_level=3, auto_pickle=False
"""The sweep's two per-version loops.

Their reference implementations have the same names, in kvstore/mvcc/compaction.py and predecessors.py.
See kvstore/mvcc/keys.py for the record layout.
"""
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_Resize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.string cimport memcmp, memcpy

VERSION = 1  # bump when a function's signature or behaviour changes (kvstore.accelerated)

cdef enum:
    REVISION_BYTES = 16
    GROUP_NAME_BYTES = 7
    RECORD_COST_BYTES = 32
    EVENT_HEAD_BYTES = 5
    EVENT_TOMBSTONE = 1
    HEADER_BYTES = 32
    VERSION_AT = 16  # in a header

cdef const char* FIRST_VERSION = b"\0\0\0\0\0\0\0\1"


def find_superseded(
    events, list records not None, known, seek, add_delete,
    Py_ssize_t events_max, Py_ssize_t records_max, Py_ssize_t bytes_max,
):
    cdef Py_ssize_t count = 0, read_bytes = 0, put_bytes = 0, key_end
    cdef bytes record = b"", event, key, prefix, revision, predecessor
    cdef const unsigned char* at
    cdef bint is_tombstone
    for record, event in events:
        count += 1
        read_bytes += len(event)
        at = event
        if len(event) < EVENT_HEAD_BYTES:
            raise ValueError("an event is truncated")
        key_end = EVENT_HEAD_BYTES + (<Py_ssize_t>at[1] << 24 | at[2] << 16 | at[3] << 8 | at[4])
        is_tombstone = at[0] == EVENT_TOMBSTONE
        if len(event) < key_end + (0 if is_tombstone else HEADER_BYTES):
            raise ValueError("an event is truncated")
        if is_tombstone or memcmp(at + key_end + <Py_ssize_t>VERSION_AT, FIRST_VERSION, 8):
            prefix, revision = index_prefix(at + <Py_ssize_t>EVENT_HEAD_BYTES, at + key_end), record[1:]
            predecessor = known(revision) or seek(prefix, revision)
            records.append(prefix + predecessor)
            records.append(b"r" + predecessor)
            if is_tombstone:
                read_bytes += add_delete(prefix, revision, event, predecessor)
            else:
                put_bytes += len(event)
        if count >= events_max or len(records) >= records_max or read_bytes >= bytes_max:
            return count, put_bytes, record, True
    return count, put_bytes, record, False


cdef bytes index_prefix(const unsigned char* key, const unsigned char* end):
    cdef Py_ssize_t i, zeros = 0
    for i in range(end - key):
        zeros += key[i] == 0
    cdef bytes prefix = PyBytes_FromStringAndSize(NULL, 1 + (end - key) + zeros + 2)
    cdef unsigned char* at = <unsigned char*>PyBytes_AS_STRING(prefix)
    at[0] = ord("k")
    for i in range(end - key):
        at += 1
        at[0] = key[i]
        if key[i] == 0:
            at += 1
            at[0] = 0xFF
    at[1], at[2] = 0, 1
    return prefix


def find_pairs(
    records, groups, bytes swept not None, bytes through not None, Py_ssize_t left_bytes, Py_ssize_t group_bytes_max
):
    cdef bytes record, last = b""
    cdef bytearray group
    cdef const char* revision
    cdef char* pair
    cdef Py_ssize_t prefix_bytes, added_bytes = 0
    if len(swept) != REVISION_BYTES or len(through) != REVISION_BYTES:
        raise ValueError("a revision is not packed")
    for record in records:
        prefix_bytes = len(record) - REVISION_BYTES
        if prefix_bytes > 0 and len(last) == len(record) and not memcmp(<char*>last, <char*>record, prefix_bytes):
            revision = <char*>record + prefix_bytes
            if memcmp(revision, <char*>swept, REVISION_BYTES) > 0 >= memcmp(revision, <char*>through, REVISION_BYTES):
                group = groups[revision[:GROUP_NAME_BYTES]]
                if len(group) < group_bytes_max:
                    PyByteArray_Resize(group, len(group) + 2 * REVISION_BYTES)
                    pair = PyByteArray_AS_STRING(group) + len(group) - 2 * REVISION_BYTES
                    memcpy(pair, revision, REVISION_BYTES)
                    memcpy(pair + <Py_ssize_t>REVISION_BYTES, <char*>last + prefix_bytes, REVISION_BYTES)
                    added_bytes += 2 * REVISION_BYTES
        left_bytes -= len(record) + RECORD_COST_BYTES
        if left_bytes <= 0 and last:
            return added_bytes, record
        last = record
    return added_bytes, b""

# Included by _apply.pyx. Encodes messages without creating protobuf objects.

cdef inline Py_ssize_t _varint_size(uint64_t value) noexcept:
    cdef Py_ssize_t size = 1
    while value > 127:
        value >>= 7
        size += 1
    return size


cdef inline Py_ssize_t _field_size(Py_ssize_t size) noexcept:
    """Return the encoded size of a field with a payload of `size` bytes."""
    return 1 + _varint_size(size) + size


cdef inline uint8_t* _write_varint(uint8_t* out, uint64_t value) noexcept:
    while value > 127:
        out[0] = <uint8_t>(value & 127 | 128)
        out += 1
        value >>= 7
    out[0] = <uint8_t>value
    return out + 1


cdef inline uint8_t* _begin_field(uint8_t* out, int number, Py_ssize_t size) noexcept:
    """Write a field's tag and length."""
    out[0] = <uint8_t>(number << 3 | BYTES)
    return _write_varint(out + 1, size)


cdef inline uint8_t* _write_field(uint8_t* out, int number, const void* data, Py_ssize_t size) noexcept:
    out = _begin_field(out, number, size)
    memcpy(out, data, size)
    return out + size


cdef inline Py_ssize_t _number_size(uint64_t value) noexcept:
    """Return the size of a numeric field, which is omitted if it is 0."""
    return 1 + _varint_size(value) if value else 0


cdef inline uint8_t* _write_number(uint8_t* out, int number, uint64_t value) noexcept:
    if not value:
        return out
    out[0] = <uint8_t>(number << 3 | VARINT)
    return _write_varint(out + 1, value)


cdef bytes _number_field(int number, uint64_t value):
    cdef bytes field = PyBytes_FromStringAndSize(NULL, _number_size(value))
    _write_number(<uint8_t*>PyBytes_AS_STRING(field), number, value)
    return field


cdef bytes _message_field(int number, bytes message):
    cdef bytes field = PyBytes_FromStringAndSize(NULL, _field_size(len(message)))
    _write_field(<uint8_t*>PyBytes_AS_STRING(field), number, PyBytes_AS_STRING(message), len(message))
    return field


cdef bytes _header_field(uint64_t revision):
    """Return the first field of a response: a header with only the revision."""
    return _message_field(1, _number_field(3, revision))


cdef bytes _key_value_field(int number, Text key, Text stored):
    """Encode a KeyValue field. `stored` is the header followed by as much of the value as is needed."""
    if stored.size < HEADER_BYTES:
        raise ValueError("a stored version has no header")
    cdef Py_ssize_t at, value_size = stored.size - HEADER_BYTES
    cdef Py_ssize_t size = _field_size(key.size) + (_field_size(value_size) if value_size else 0)
    for at in range(0, HEADER_BYTES, 8):
        size += _number_size(_unpack(stored.data + at))
    cdef bytes field = PyBytes_FromStringAndSize(NULL, _field_size(size))
    cdef uint8_t* out = _begin_field(<uint8_t*>PyBytes_AS_STRING(field), number, size)
    out = _write_field(out, 1, key.data, key.size)
    out = _write_number(out, 2, _unpack(stored.data + CREATE_AT))
    out = _write_number(out, 3, _unpack(stored.data + MOD_AT))
    out = _write_number(out, 4, _unpack(stored.data + VERSION_AT))
    if value_size:
        out = _write_field(out, 5, stored.data + HEADER_BYTES, value_size)
    _write_number(out, 6, _unpack(stored.data + LEASE_AT))
    return field


def encode_items(list items):
    """Return the `kvs` of a RangeResponse for keys with their stored versions."""
    return b"".join([_key_value_field(2, _text(<bytes?>key), _text(<bytes?>stored)) for key, stored in items])


def encode_put_event(bytes key not None, bytes event not None, bytes previous):
    """Encode WatchResponse `events` from a put's `r` record. `previous` is a stored version or None."""
    if len(event) < EVENT_HEAD_BYTES + len(key):
        raise ValueError("an event is shorter than its key")
    cdef bytes new = _key_value_field(2, _text(key), _text(event, EVENT_HEAD_BYTES + len(key)))
    cdef bytes old = b"" if previous is None else _key_value_field(3, _text(key), _text(previous))
    cdef uint8_t head[11]
    cdef uint8_t* end = _begin_field(head, 11, len(new) + len(old))
    return b"".join((PyBytes_FromStringAndSize(<char*>head, end - head), new, old))


cdef bytes _compare(str key, uint64_t revision):
    """Encode a TxnRequest comparison that checks whether `key` has the given revision."""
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
    """Encode a TxnRequest operation: a put, or a delete if `value` is None."""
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
    """See kvstore.batches."""
    cdef list fields = [_compare(key, revision) for key, revision in revisions.items()]
    for key, value in puts.items():
        fields.append(_change(key, value))
    for key in deletes:
        fields.append(_change(key, None))
    return b"".join(fields)


def encode_batch(uint8_t kind, object requests):
    """See kvstore.batches."""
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

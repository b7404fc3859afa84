# cython: language_level=3, boundscheck=False, wraparound=False, initializedcheck=False
"""The frequent messages between members in protobuf's wire format, without protobuf's objects.

Their fields are flat: numbers and bytes. The layout comes from protobuf's descriptors, so this file knows nothing
of Raft. It takes a frame only if it understands every byte, and leaves all others to protobuf
(raft.transport.codec).
"""
from collections import namedtuple

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport UINT32_MAX, uint8_t, uint64_t
from libc.string cimport memcpy

VERSION = 1  # raise it when a function here takes or does something else (raft.transport.codec)

cdef enum:
    VARINT = 0  # wire types
    FIXED = 1
    BYTES = 2
    FIELDS_MAX = 15  # their tags have one byte
    ITEMS_MAX = 4096  # messages in a frame, or blocks in a list. Frames with more go to protobuf

cdef enum Kind:
    OTHER, BOOL, UINT32, UINT64, FIXED64, BLOCK, BLOCKS

cdef object _new_tuple = tuple.__new__  # makes a named tuple without a call of Python code


cdef struct Text:
    const uint8_t* data
    Py_ssize_t size


cdef struct Field:
    uint64_t number
    int wire_type
    uint64_t value
    Text text


cdef struct Output:
    uint8_t* data  # NULL: only count
    Py_ssize_t size


cdef int _varint(Text* rest, uint64_t* value) noexcept:
    """Take a varint from the beginning of `rest`. Return 0 if there is none."""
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
            return byte or not shift  # decline padded varints: protobuf refuses some of them
        shift += 7
    return 0


cdef int _field(Text* rest, Field* field) noexcept:
    """Take a field from the beginning of `rest`. Return 0 if there is none, or one of another wire type."""
    cdef uint64_t tag, size = 8
    cdef int i
    if not _varint(rest, &tag):
        return 0
    field.number, field.wire_type = tag >> 3, tag & 7
    if field.wire_type == VARINT:
        return _varint(rest, &field.value)
    if field.wire_type != FIXED and not (field.wire_type == BYTES and _varint(rest, &size)):
        return 0
    if size > <uint64_t>rest.size:
        return 0
    field.text.data, field.text.size = rest.data, <Py_ssize_t>size
    rest.data += size
    rest.size -= <Py_ssize_t>size
    if field.wire_type == FIXED:
        field.value = 0
        for i in range(8):
            field.value |= <uint64_t>field.text.data[i] << 8 * i
    return 1


cdef inline void _put_byte(Output* out, uint8_t byte) noexcept:
    if out.data is not NULL:
        out.data[out.size] = byte
    out.size += 1


cdef void _put_varint(Output* out, uint64_t value) noexcept:
    while value > 127:
        _put_byte(out, value & 127 | 128)
        value >>= 7
    _put_byte(out, value)


cdef int _put_bytes(Output* out, int number, bytes data) except -1:
    cdef Py_ssize_t size = len(data)
    _put_varint(out, number << 3 | BYTES)
    _put_varint(out, size)
    if out.data is not NULL:
        memcpy(out.data + out.size, PyBytes_AS_STRING(data), size)
    out.size += size
    return 0


cdef bytes _allocate(Output* out):
    """Return room for what `out` has counted, and let it write there."""
    cdef bytes room = PyBytes_FromStringAndSize(NULL, out.size)
    out.data, out.size = <uint8_t*>PyBytes_AS_STRING(room), 0
    return room


cdef Kind _kind(object field) except *:
    if field.is_repeated:
        return BLOCKS if field.type == field.TYPE_BYTES else OTHER
    return {
        field.TYPE_BOOL: BOOL,
        field.TYPE_UINT32: UINT32,
        field.TYPE_UINT64: UINT64,
        field.TYPE_FIXED64: FIXED64,
        field.TYPE_BYTES: BLOCK,
    }.get(field.type, OTHER)


cdef class _Layout:
    """Fields with the numbers 1, 2, 3 and so on. Those of the kind OTHER must be empty."""

    cdef tuple names
    cdef tuple defaults
    cdef Kind kinds[FIELDS_MAX]

    def __cinit__(self, list fields):
        """`fields`: their descriptors."""
        if len(fields) > FIELDS_MAX or [field.number for field in fields] != [*range(1, len(fields) + 1)]:
            raise ValueError("fields must be few, and numbered without a gap")
        if any([field.has_presence for field in fields]):
            raise ValueError("a field that is 0 must count as missing")
        self.names = tuple([field.name for field in fields])
        self.defaults = tuple([() if field.is_repeated else field.default_value for field in fields])
        for position, field in enumerate(fields):
            self.kinds[<int>position] = _kind(field)

    cdef bint read(self, Field* field, list values, Py_ssize_t first) except -1:
        """Record a field in `values`, where those of this layout begin at `first`. Return whether it fits."""
        if not 1 <= field.number <= <uint64_t>len(self.names):
            return False
        cdef Kind kind = self.kinds[field.number - 1]
        cdef Py_ssize_t at = first + field.number - 1
        if field.wire_type == BYTES and kind in (BLOCK, BLOCKS):
            data = PyBytes_FromStringAndSize(<const char*>field.text.data, field.text.size)
            if kind == BLOCK:
                values[at] = data
            elif not values[at]:
                values[at] = [data]
            elif len(values[at]) < ITEMS_MAX:
                values[at].append(data)
            else:
                return False
        elif field.wire_type == VARINT and kind == BOOL:
            values[at] = field.value != 0
        elif field.wire_type == VARINT and (kind == UINT64 or (kind == UINT32 and field.value <= UINT32_MAX)):
            values[at] = field.value
        elif field.wire_type == FIXED and kind == FIXED64:
            values[at] = field.value
        else:
            return False
        return True

    cdef list take(self, dict fields):
        """Return the values in the order of their fields; None if one cannot be written here. They are
        immutable, because `write` reads them twice: to count, then to write. Raises OverflowError, TypeError."""
        cdef list values = []
        cdef Kind kind
        cdef uint64_t number
        cdef int i
        for i in range(len(self.names)):
            kind, value = self.kinds[i], fields[self.names[i]]
            if not value:
                value = None
            elif kind == OTHER:
                return None
            elif kind == BLOCKS:
                value = tuple(value)
            elif kind != BLOCK:
                number = 1 if kind == BOOL else value
                if kind == UINT32 and number > UINT32_MAX:
                    return None
                value = number
            values.append(value)
        return values

    cdef int write(self, Output* out, list values) except -1:
        """Write what `take` has returned. Raises TypeError."""
        cdef Kind kind
        cdef uint64_t number
        cdef int i, byte
        for i in range(len(values)):
            kind, value = self.kinds[i], values[i]
            if value is None:
                continue
            if kind == BLOCK:
                _put_bytes(out, i + 1, value)
            elif kind == BLOCKS:
                for data in <tuple>value:
                    _put_bytes(out, i + 1, data)
            elif kind == FIXED64:
                number = value
                _put_byte(out, i + 1 << 3 | FIXED)
                for byte in range(8):
                    _put_byte(out, <uint8_t>(number >> 8 * byte))
            else:
                _put_byte(out, i + 1 << 3 | VARINT)
                _put_varint(out, value)
        return 0


cdef class _Body:
    """One kind of message."""

    cdef str name
    cdef int number
    cdef _Layout layout
    cdef type fields  # a named tuple for those of the envelope and the body

    def __cinit__(self, object descriptor, _Layout envelope):
        self.name, self.number = descriptor.name, descriptor.number
        self.layout = _Layout([*descriptor.message_type.fields])
        self.fields = namedtuple(descriptor.message_type.name, envelope.names + self.layout.names)


cdef class FlatCodec:
    """For frames that are a list of messages, each of which is an envelope around one of several bodies."""

    cdef int _number
    cdef _Layout _envelope
    cdef dict _bodies  # by name and by number

    def __cinit__(self, object messages, object kinds):
        """`messages`: the descriptor of that list. `kinds`: the names of the bodies that this codec takes."""
        envelope = messages.message_type
        self._number = messages.number
        self._envelope = _Layout([field for field in envelope.fields if not field.containing_oneof])
        self._bodies = {}
        for name in kinds:
            field = envelope.fields_by_name[name]
            self._bodies[name] = self._bodies[field.number] = _Body(field, self._envelope)

    def encode(self, str kind, dict envelope not None, dict fields not None):
        """Return a serialized message, as protobuf would, given all fields of its envelope and of its body. Return
        None if they are not flat, or do not fit their types."""
        cdef _Body body = self._bodies[kind]
        cdef Output inner = Output(NULL, 0), out = Output(NULL, 0)
        try:
            outer_values, values = self._envelope.take(envelope), body.layout.take(fields)
            if outer_values is None or values is None:
                return None
            body.layout.write(&inner, values)
            self._write_head(&out, outer_values, body, inner.size)
        except (OverflowError, TypeError):
            return None
        out.size += inner.size
        cdef bytes message = _allocate(&out)
        self._write_head(&out, outer_values, body, inner.size)
        body.layout.write(&out, values)
        return message

    cdef int _write_head(self, Output* out, list values, _Body body, Py_ssize_t body_size) except -1:
        self._envelope.write(out, values)
        _put_varint(out, body.number << 3 | BYTES)
        _put_varint(out, body_size)
        return 0

    def frame_of(self, object messages):
        """Join serialized messages to a frame."""
        cdef tuple parts = tuple(messages)
        cdef Output out = Output(NULL, 0)
        for data in parts:
            _put_bytes(&out, self._number, data)
        cdef bytes frame = _allocate(&out)
        for data in parts:
            _put_bytes(&out, self._number, data)
        return frame

    def decode(self, bytes frame not None):
        """Return for each message its kind, and a named tuple with the fields of its envelope and its body.
        Return None if there is anything else in the frame."""
        cdef Text rest = Text(<const uint8_t*>PyBytes_AS_STRING(frame), PyBytes_GET_SIZE(frame))
        cdef Field field
        cdef list messages = []
        while rest.size:
            if not _field(&rest, &field) or field.wire_type != BYTES or field.number != <uint64_t>self._number:
                return None
            message = self._read(field.text)
            if message is None or len(messages) == ITEMS_MAX:
                return None
            messages.append(message)
        return messages

    cdef tuple _read(self, Text rest):
        """Read a message that ends with its body."""
        cdef Field field
        cdef list values = [*self._envelope.defaults]
        while True:
            if not _field(&rest, &field):
                return None
            if not rest.size:
                break
            if not self._envelope.read(&field, values, 0):
                return None
        cdef _Body body = self._bodies.get(field.number)
        if body is None or field.wire_type != BYTES:
            return None
        cdef Py_ssize_t first = len(values)
        values.extend(body.layout.defaults)
        rest = field.text
        while rest.size:
            if not _field(&rest, &field) or not body.layout.read(&field, values, first):
                return None
        return body.name, _new_tuple(body.fields, values)

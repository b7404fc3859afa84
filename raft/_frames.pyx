# cython: language_level=3, boundscheck=False, wraparound=False, initializedcheck=False
"""Encodes and decodes frames of peer messages without creating protobuf objects.

This is a faster equivalent of raft/transport/codec.py. It handles the common message types, whose fields it
reads from protobuf's descriptors, and copies a command's data only once. Rare and invalid messages fall back
to the Python functions passed to `FrameCodec`, which therefore report all errors.
"""
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.object cimport PyObject_GenericSetAttr
from cpython.tuple cimport PyTuple_GET_ITEM, PyTuple_GET_SIZE
from libc.stdint cimport UINT32_MAX, uint8_t, uint64_t
from libc.string cimport memcpy, memset

import sys

VERSION = 1  # bump on any change of interface or behaviour (raft.transport.codec)

cdef enum:
    VARINT = 0  # wire types
    FIXED = 1
    BYTES = 2
    FIELDS_MAX = 15  # of an envelope and a body together. Their tags have one byte
    MESSAGES = 2  # the number of that field in a frame
    SENDER = 0  # positions of the envelope's fields
    TO = 1
    TERM = 2
    ENVELOPE_FIELDS = 3
    ENTRY_HEADER_BYTES = 21  # index u64, term u64, kind u8, length u32 (raft/core/entry_codec.py)
    COMMAND = 0  # the only kind of entry that is handled here

cdef enum Type:
    BOOL, UINT32, UINT64, FIXED64
    ENTRIES  # a block of them
    PAYLOADS
    OTHER  # handled here only if it is empty

# These create instances without calling Python code.
cdef object _new_tuple = tuple.__new__
cdef object _new_object = object.__new__


cdef struct Limits:
    Py_ssize_t frame_bytes, frame_messages, payloads, entries, entry_bytes
    uint64_t term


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


# Protobuf's wire format ---------------------------------------------------------------------------

cdef inline uint64_t _fixed(const uint8_t* data, int size) noexcept:
    cdef uint64_t value = 0
    cdef int i
    for i in range(size):
        value |= <uint64_t>data[i] << 8 * i
    return value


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
        field.value = _fixed(field.text.data, 8)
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


cdef inline void _put_fixed(Output* out, uint64_t value, int size) noexcept:
    cdef int i
    for i in range(size):
        _put_byte(out, <uint8_t>(value >> 8 * i))


cdef inline void _put_length(Output* out, int number, Py_ssize_t size) noexcept:
    """Begin a field of `size` bytes."""
    _put_varint(out, number << 3 | BYTES)
    _put_varint(out, size)


cdef inline void _put_bytes(Output* out, bytes data) noexcept:
    if out.data is not NULL:
        memcpy(out.data + out.size, PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))
    out.size += PyBytes_GET_SIZE(data)


cdef bint _to_number(object value, uint64_t* number) except -1:
    """Return whether `value` is an int that fits in `number`, and store it there."""
    if not isinstance(value, int) or isinstance(value, bool):
        return False
    try:
        number[0] = value
    except OverflowError:
        return False
    return True


# Kinds of message ---------------------------------------------------------------------------------

cdef Type _type_of(object field) except *:
    if field.type == field.TYPE_BYTES:
        return {("entries", False): ENTRIES, ("payloads", True): PAYLOADS}[field.name, field.is_repeated]
    if field.is_repeated:
        return OTHER
    return {
        field.TYPE_BOOL: BOOL,
        field.TYPE_UINT32: UINT32,
        field.TYPE_UINT64: UINT64,
        field.TYPE_FIXED64: FIXED64,
    }[field.type]


@cython.final
cdef class _Layout:
    """The fields of one kind of message: first those of the envelope, then those of the body."""

    cdef object message_class
    cdef int number  # of the body in the envelope
    cdef int count
    cdef tuple names
    cdef Type types[FIELDS_MAX]
    cdef int prev_index, prev_term  # the positions of these fields, if there are entries

    def __cinit__(self, object message_class, object body):
        """`body` is the descriptor of the envelope's field for this kind."""
        envelope = [field for field in body.containing_type.fields if not field.containing_oneof]
        fields = [*envelope, *body.message_type.fields]
        self.message_class, self.number, self.count = message_class, body.number, len(fields)
        self.names = tuple([sys.intern(field.name) for field in fields])
        if self.names[:len(envelope)] != ("sender", "to", "term"):
            raise ValueError("unexpected envelope fields")
        if set(self.names) != set(message_class.__dataclass_fields__):
            raise ValueError(f"{message_class.__name__} and its descriptor must have the same fields")
        numbers = [field.number for field in fields]
        if self.count > FIELDS_MAX or numbers != [1, 2, 3, *range(1, self.count - ENVELOPE_FIELDS + 1)]:
            raise ValueError("too many fields, or field numbers are not consecutive")
        if any([field.has_presence for field in fields]):
            raise ValueError("fields with explicit presence are not supported")
        if "entries" in self.names:
            if "payloads" in self.names:
                raise ValueError("a message cannot have both entries and payloads")
            self.prev_index, self.prev_term = self.names.index("prev_index"), self.names.index("prev_term")
        for position, field in enumerate(fields):
            self.types[<int>position] = _type_of(field)


# Encoding ----------------------------------------------------------------------------------------------

@cython.final
@cython.freelist(16)
cdef class _Outgoing:
    """A message being encoded. It is written twice, first only to measure its size, so this object copies
    every field that could change between the passes."""

    cdef object message
    cdef bytes encoded  # set if protobuf encoded the message. The next three fields are then unused
    cdef _Layout layout
    cdef uint64_t numbers[FIELDS_MAX]  # by position. For entries, the size of their block
    cdef tuple items  # the payloads or entries
    cdef Py_ssize_t body_bytes, message_bytes, framed_bytes

    cdef bint take(self, _Layout layout, Limits* limits) except -1:
        """Copy the fields of the message. Return whether they can be written here."""
        cdef Type field_type
        cdef int at
        self.layout = layout
        for at in range(layout.count):
            field_type, value = layout.types[at], getattr(self.message, layout.names[at])
            if field_type == BOOL:
                if value is not True and value is not False:
                    return False
                self.numbers[at] = value is True
            elif field_type == OTHER:
                if value:
                    return False
            elif field_type == ENTRIES:
                self.items = tuple(value)
                if not self._measure_entries(&self.numbers[at], limits):
                    return False
            elif field_type == PAYLOADS:
                self.items = tuple(value)
                for payload in self.items:
                    if type(payload) is not bytes:
                        return False
            elif not _to_number(value, &self.numbers[at]):
                return False
            elif field_type == UINT32 and self.numbers[at] > UINT32_MAX:
                return False
        return True

    cdef bint _measure_entries(self, uint64_t* block_bytes, Limits* limits) except -1:
        """Return whether the entries are a valid block of commands, and add up its size."""
        cdef uint64_t index, term, kind, last_index = 0, last_term = 1
        for entry in self.items:
            if not isinstance(entry, tuple) or PyTuple_GET_SIZE(entry) != 4:
                return False
            if not (_to_number(_item(entry, 0), &index) and _to_number(_item(entry, 1), &term)):
                return False
            if not index or (last_index and index != last_index + 1) or term < last_term:
                return False
            if not _to_number(_item(entry, 2), &kind) or kind != COMMAND:
                return False
            data = _item(entry, 3)
            if type(data) is not bytes or PyBytes_GET_SIZE(data) > limits.entry_bytes:
                return False
            block_bytes[0] += ENTRY_HEADER_BYTES + PyBytes_GET_SIZE(data)
            last_index, last_term = index, term
        return len(self.items) <= limits.entries

    cdef int measure(self) except -1:
        cdef Output out = Output(NULL, 0)
        if self.encoded is None:
            self._write_fields(&out, ENVELOPE_FIELDS, self.layout.count)
            self.body_bytes = out.size
            self._write_envelope(&out)
        else:
            _put_bytes(&out, self.encoded)
        self.message_bytes = out.size
        _put_length(&out, MESSAGES, self.message_bytes)
        self.framed_bytes = out.size
        return 0

    cdef int write(self, Output* out) except -1:
        _put_length(out, MESSAGES, self.message_bytes)
        if self.encoded is None:
            self._write_envelope(out)
            self._write_fields(out, ENVELOPE_FIELDS, self.layout.count)
        else:
            _put_bytes(out, self.encoded)
        return 0

    cdef int _write_envelope(self, Output* out) except -1:
        self._write_fields(out, 0, ENVELOPE_FIELDS)
        _put_length(out, self.layout.number, self.body_bytes)
        return 0

    cdef int _write_fields(self, Output* out, int first, int end) except -1:
        cdef Type field_type
        cdef int at, number
        for at in range(first, end):
            field_type, number = self.layout.types[at], at - first + 1
            if field_type == PAYLOADS:
                for payload in self.items:
                    _put_length(out, number, PyBytes_GET_SIZE(payload))
                    _put_bytes(out, <bytes>payload)
            elif not self.numbers[at]:
                continue
            elif field_type == ENTRIES:
                _put_length(out, number, self.numbers[at])
                self._write_entries(out, self.numbers[at])
            elif field_type == FIXED64:
                _put_byte(out, number << 3 | FIXED)
                _put_fixed(out, self.numbers[at], 8)
            else:
                _put_byte(out, number << 3 | VARINT)
                _put_varint(out, self.numbers[at])
        return 0

    cdef int _write_entries(self, Output* out, Py_ssize_t block_bytes) except -1:
        if out.data is NULL:
            out.size += block_bytes
            return 0
        for entry in self.items:
            data = _item(entry, 3)
            _put_fixed(out, _item(entry, 0), 8)
            _put_fixed(out, _item(entry, 1), 8)
            _put_byte(out, COMMAND)
            _put_fixed(out, PyBytes_GET_SIZE(data), 4)
            _put_bytes(out, <bytes>data)
        return 0


cdef inline object _item(object entry, Py_ssize_t at):
    """Return an item of a tuple, bypassing any subclass overrides."""
    return <object>PyTuple_GET_ITEM(entry, at)


# Decoding -----------------------------------------------------------------------------------------------

cdef bint _read_number(Field* field, Type field_type, uint64_t* number) noexcept:
    """Return whether `field` is a number of this type, and store it."""
    if field_type == FIXED64:
        if field.wire_type != FIXED:
            return False
    elif field_type not in (BOOL, UINT32, UINT64) or field.wire_type != VARINT:
        return False
    number[0] = field.value
    return field_type != UINT32 or field.value <= UINT32_MAX


cdef inline bytes _copy(const uint8_t* data, Py_ssize_t size):
    return PyBytes_FromStringAndSize(<const char*>data, size)


@cython.final
cdef class FrameCodec:
    """Implements `encode_frames` and `decode_messages` of raft.transport.codec."""

    cdef dict _layouts  # by class and by number
    cdef object _entry_class, _frame_class, _encode_other, _decode_other
    cdef frozenset _data_classes, _heartbeat_classes
    cdef Limits _limits

    def __cinit__(self, dict bodies not None, *, entry_class, frame_class, data_classes, heartbeat_classes,
                  Limits limits, encode_other, decode_other):
        """`bodies` maps each common message class to the descriptor of its field in the envelope.
        `encode_other` serializes one message, and `decode_other` stands in for `decode_messages`."""
        self._layouts = {}
        for message_class, body in bodies.items():
            self._layouts[message_class] = self._layouts[body.number] = _Layout(message_class, body)
        self._entry_class, self._frame_class = entry_class, frame_class
        self._data_classes, self._heartbeat_classes = frozenset(data_classes), frozenset(heartbeat_classes)
        self._limits = limits
        self._encode_other, self._decode_other = encode_other, decode_other

    def encode_frames(self, object messages, Py_ssize_t bytes_max):
        cdef dict by_receiver = {}
        cdef list frames = [], batch
        cdef _Outgoing outgoing
        cdef Py_ssize_t first, at, size, count_max = self._limits.frame_messages
        for message in messages:
            (<list>by_receiver.setdefault(message.to, [])).append(self._prepare(message))
        for to, batch in by_receiver.items():
            first = size = 0
            for at in range(len(batch)):
                outgoing = <_Outgoing>batch[at]
                is_full = size + outgoing.framed_bytes > bytes_max or at - first == count_max
                if size and is_full:
                    frames.append(self._frame(to, batch, first, at, size))
                    first, size = at, 0
                size += outgoing.framed_bytes
            frames.append(self._frame(to, batch, first, len(batch), size))
        return frames

    cdef _Outgoing _prepare(self, object message):
        cdef _Outgoing outgoing = _Outgoing.__new__(_Outgoing)
        cdef _Layout layout = self._layouts.get(type(message))
        outgoing.message = message
        if layout is None or not outgoing.take(layout, &self._limits):
            outgoing.encoded = <bytes?>self._encode_other(message)
        outgoing.measure()
        return outgoing

    cdef object _frame(self, object to, list batch, Py_ssize_t first, Py_ssize_t end, Py_ssize_t size):
        cdef bytes data = PyBytes_FromStringAndSize(NULL, size)
        cdef Output out = Output(<uint8_t*>PyBytes_AS_STRING(data), 0)
        cdef _Outgoing outgoing
        cdef list messages = []
        cdef Py_ssize_t at
        has_data, heartbeat = False, None
        for at in range(first, end):
            outgoing = <_Outgoing>batch[at]
            outgoing.write(&out)
            messages.append(outgoing.message)
            if type(outgoing.message) in self._data_classes:
                has_data = True
            elif heartbeat is None and type(outgoing.message) in self._heartbeat_classes:
                heartbeat = outgoing.message
        return _new_tuple(self._frame_class, (to, data, messages, has_data, heartbeat))

    def decode_messages(self, bytes data not None, object sender, object to):
        messages = self._read_frame(data, sender, to)
        return self._decode_other(data, sender, to) if messages is None else (messages, 0, 0)

    cdef list _read_frame(self, bytes data, object sender, object to):
        """Decode a frame. Return None unless it contains only common, valid messages from `sender` to `to`.
        The methods below use None in the same way."""
        cdef Text rest = Text(<const uint8_t*>PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))
        cdef Field field
        cdef list messages = []
        cdef uint64_t sender_id = sender, to_id = to
        if rest.size > self._limits.frame_bytes or not sender_id or not to_id:
            return None
        while rest.size:
            if not _field(&rest, &field) or field.wire_type != BYTES or field.number != MESSAGES:
                return None
            message = self._read_message(field.text, sender_id, to_id)
            if message is None or len(messages) == self._limits.frame_messages:
                return None
            messages.append(message)
        return messages

    cdef object _read_message(self, Text rest, uint64_t sender, uint64_t to):
        """Read an envelope that ends with its body."""
        cdef uint64_t numbers[FIELDS_MAX]
        cdef Field field
        cdef uint64_t at
        memset(numbers, 0, sizeof(numbers))
        while True:
            if not _field(&rest, &field):
                return None
            if not rest.size:
                break
            at = field.number - 1
            if at > TERM or not _read_number(&field, UINT64 if at == TERM else FIXED64, &numbers[at]):
                return None
        if numbers[<int>SENDER] != sender or numbers[<int>TO] != to or numbers[<int>TERM] > self._limits.term:
            return None
        cdef _Layout layout = self._layouts.get(field.number)
        if layout is None or field.wire_type != BYTES:
            return None
        return self._read_body(field.text, layout, numbers)

    cdef object _read_body(self, Text rest, _Layout layout, uint64_t* numbers):
        cdef Text block = Text(NULL, 0)
        cdef list payloads = None
        cdef Field field
        cdef int at
        while rest.size:
            if not _field(&rest, &field):
                return None
            if not 1 <= field.number <= <uint64_t>(layout.count - ENVELOPE_FIELDS):
                return None
            at = ENVELOPE_FIELDS + field.number - 1
            if field.wire_type == BYTES and layout.types[at] == ENTRIES:
                block = field.text
            elif field.wire_type == BYTES and layout.types[at] == PAYLOADS:
                if payloads is None:
                    payloads = []
                if len(payloads) == self._limits.payloads:
                    return None
                payloads.append(_copy(field.text.data, field.text.size))
            elif not _read_number(&field, layout.types[at], &numbers[at]):
                return None
        message = _new_object(layout.message_class)
        for at in range(layout.count):
            if layout.types[at] == BOOL:
                value = numbers[at] != 0
            elif layout.types[at] == PAYLOADS:
                value = payloads
            elif layout.types[at] == ENTRIES and block.size:
                value = self._read_entries(
                    block, numbers[layout.prev_index], numbers[layout.prev_term], numbers[<int>TERM])
            elif layout.types[at] in (ENTRIES, OTHER):
                value = ()
            else:
                value = numbers[at]
            if value is None:
                return None
            PyObject_GenericSetAttr(message, layout.names[at], value)
        return message

    cdef list _read_entries(self, Text rest, uint64_t last_index, uint64_t last_term, uint64_t term_max):
        """Read a block of commands that follow (last_index, last_term)."""
        cdef list entries = []
        cdef uint64_t index, term
        cdef Py_ssize_t size
        while rest.size:
            if rest.size < ENTRY_HEADER_BYTES or rest.data[16] != COMMAND:
                return None
            if len(entries) == self._limits.entries:
                return None
            index, term, size = _fixed(rest.data, 8), _fixed(rest.data + 8, 8), _fixed(rest.data + 17, 4)
            if not index or index != last_index + 1 or not term or not last_term <= term <= term_max:
                return None
            if not 0 <= size <= min(rest.size - ENTRY_HEADER_BYTES, self._limits.entry_bytes):
                return None
            data = _copy(rest.data + ENTRY_HEADER_BYTES, size)
            entries.append(_new_tuple(self._entry_class, (index, term, <int>COMMAND, data)))
            rest.data += ENTRY_HEADER_BYTES + size
            rest.size -= ENTRY_HEADER_BYTES + size
            last_index, last_term = index, term
        return entries

# Part of _http2.pyx: output and header buffers, and header validation.

cdef class _Buffer:
    """A growable buffer in which `output` collects frames."""

    cdef uint8_t* data
    cdef size_t room

    def __dealloc__(self):
        PyMem_Free(self.data)

    cdef int grow(self, size_t need) except -1:
        cdef size_t room = max(2 * need, <size_t>4096)
        grown = <uint8_t*>PyMem_Realloc(self.data, room)
        if grown is NULL:
            raise MemoryError
        self.data, self.room = grown, room
        return 0


cdef _Buffer _spare_buffer = None
"""A buffer shared by all connections, so that they do not each retain their peak output size."""


cdef _Buffer _take_buffer():
    """Return the spare buffer, or a new one if it is in use (garbage collection can cause reentry)."""
    global _spare_buffer
    buffer, _spare_buffer = _spare_buffer, None
    return _Buffer() if buffer is None else buffer


cdef void _return_buffer(_Buffer buffer) noexcept:
    global _spare_buffer
    _spare_buffer = buffer


cdef class _Pairs:
    """Headers in nghttp2's format, preceded by `reserved` empty slots."""

    cdef nghttp2_nv* pairs
    cdef size_t count
    cdef tuple source

    def __cinit__(self, list source, size_t reserved):
        cdef size_t i = reserved
        cdef bytes name, value
        self.source = () if source is None else tuple(source)
        self.count = reserved + len(self.source)
        self.pairs = <nghttp2_nv*>PyMem_Malloc((self.count + 1) * sizeof(nghttp2_nv))
        if self.pairs is NULL:
            raise MemoryError
        for pair in self.source:
            name, value = <tuple?>pair
            if name is None or value is None:
                raise TypeError("a header is a pair of bytes")
            self.pairs[i].name = <uint8_t*>PyBytes_AS_STRING(name)
            self.pairs[i].namelen = PyBytes_GET_SIZE(name)
            self.pairs[i].value = <uint8_t*>PyBytes_AS_STRING(value)
            self.pairs[i].valuelen = PyBytes_GET_SIZE(value)
            self.pairs[i].flags = NGHTTP2_NV_FLAG_NONE
            i += 1

    def __dealloc__(self):
        PyMem_Free(self.pairs)


cdef inline tuple _pair(const uint8_t* name, size_t name_bytes, const uint8_t* value, size_t value_bytes):
    return (PyBytes_FromStringAndSize(<const char*>name, name_bytes),
            PyBytes_FromStringAndSize(<const char*>value, value_bytes))


cdef inline bint _is(bytes text, const uint8_t* data, size_t size) noexcept:
    return (text is not None and <size_t>PyBytes_GET_SIZE(text) == size
            and memcmp(PyBytes_AS_STRING(text), data, size) == 0)


cdef inline bint _equals(const uint8_t* data, size_t size, const char* text) noexcept:
    return size == strlen(text) and memcmp(data, text, size) == 0


cdef int _pseudo_header_bit(const uint8_t* name, size_t size) noexcept:
    """Return the bit for a pseudo-header, or 0 if it is not valid in a request."""
    return (METHOD * _equals(name, size, b":method") | PATH * _equals(name, size, b":path")
            | SCHEME * _equals(name, size, b":scheme") | AUTHORITY * _equals(name, size, b":authority"))


cdef bint _is_connection_header(const uint8_t* name, size_t size) noexcept:
    """Return whether a header is specific to HTTP/1."""
    return (_equals(name, size, b"connection") or _equals(name, size, b"keep-alive")
            or _equals(name, size, b"proxy-connection") or _equals(name, size, b"transfer-encoding")
            or _equals(name, size, b"upgrade"))


cdef bint _is_word(const uint8_t* value, size_t size) noexcept:
    """Return whether a value is non-empty and has no whitespace."""
    cdef size_t at
    for at in range(size):
        if value[at] <= 32:
            return False
    return size > 0


cdef Py_ssize_t _decimal(const uint8_t* digits, size_t size) noexcept:
    """Parse a decimal number. Return -1 if it is invalid or too large."""
    cdef Py_ssize_t number = 0
    cdef size_t at
    for at in range(size):
        if not 48 <= digits[at] <= 57 or number >= PY_SSIZE_T_MAX // 10:
            return -1
        number = 10 * number + digits[at] - 48
    return number if size else -1

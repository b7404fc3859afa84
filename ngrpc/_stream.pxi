# Part of _http2.pyx: a single call, and the conversion between its messages and DATA frames.

@cython.no_gc_clear  # Methods need `connection` for as long as they can be called.
@cython.freelist(64)
cdef class Stream:
    """The local side of one call. Its Connection creates it, and returns it from `take_news` when it
    changes."""

    cdef readonly Connection connection
    cdef readonly int32_t id
    cdef public object call
    """The object that handles this stream. The link calls its `wake` when the stream has changed."""
    cdef object on_message, reader  # see `deliver_to`

    cdef readonly bytes method
    """The HTTP method, or None for POST, which gRPC uses."""
    cdef readonly bytes path
    cdef readonly bytes timeout
    """The raw grpc-timeout header."""
    cdef readonly bytes encoding
    """The grpc-encoding header."""
    cdef readonly bint is_grpc
    """Whether the content type is gRPC. If not, a server passes the data on unframed, and a client discards
    it as a proxy's error page."""
    cdef readonly list headers
    """The remaining headers, excluding HTTP-level headers."""
    cdef readonly list trailers
    """The headers after the messages, if there were any."""
    cdef readonly bint is_begun
    """Whether the headers have arrived."""
    cdef readonly bint is_ended
    """Whether the peer has finished sending, or no more data is needed."""
    cdef readonly bint is_closed
    cdef readonly uint32_t error_code
    """The error code that closed the stream, or 0 if both sides finished normally."""
    cdef readonly str fault
    """The reason for rejecting received data, or None."""
    cdef readonly int fault_status
    """The status code for `fault`."""
    cdef readonly bint is_answering
    """Whether this side has sent its headers."""
    cdef readonly bint is_answered
    """Whether this side has finished sending."""
    cdef public bint wants_room
    """Whether to wake the call when the send buffer has mostly drained."""
    cdef readonly Py_ssize_t unsent_bytes
    cdef Py_ssize_t held_bytes, unread_bytes, owed_bytes, header_bytes
    cdef int seen_headers
    cdef Py_ssize_t missing_bytes  # remainder of the request's content-length

    # The message that is being received.
    cdef uint8_t prefix[5]
    cdef int prefix_got
    cdef PyObject* body
    cdef Py_ssize_t body_need, body_got, body_room

    # The first message of each queue is stored separately: most calls send one message each way and need no
    # deque.
    cdef object first, more  # unread messages
    cdef object sending, waiting  # messages to send
    cdef Py_ssize_t sent_of_first  # including its prefix
    cdef Py_ssize_t prefix_bytes  # of each message to send
    cdef _Pairs request  # a client's headers, until they are submitted to nghttp2
    cdef _Pairs last_words  # a server's trailers, or None for a plain OK
    cdef bint has_changed  # other than by a message, since its call was last woken
    cdef bint is_listed, is_deferred, is_trailing, is_reset, is_started, is_budgeted

    def __init__(self):
        raise TypeError("a Stream is made by its Connection")

    def __dealloc__(self):
        Py_XDECREF(self.body)

    cpdef take(self):
        """Return the next received message, or None. It is Compressed if it arrived compressed."""
        message = self.first
        if message is None:
            return None
        cdef Py_ssize_t size = PyBytes_GET_SIZE(message) + MESSAGE_OVERHEAD_BYTES
        self.first = self.more.popleft() if self.more else None
        self.unread_bytes -= size
        self._hold(-size)
        if self.owed_bytes and self.unread_bytes < READ_AHEAD_BYTES:
            size, self.owed_bytes = self.owed_bytes, 0
            if not self.is_closed and self.connection.session is not NULL:
                nghttp2_session_consume_stream(self.connection.session, self.id, size)
                self.connection._note_output()
        return message

    def deliver_to(self, on_message, reader):
        """Let the link pass uncompressed messages to `on_message` instead of waking the call, until the
        future `reader` is done. Exceptions from `on_message` are set on `reader`."""
        self.on_message, self.reader = on_message, reader

    cdef bint _deliver(self) except -1:
        """Pass messages to the `deliver_to` callback. Return whether the call must be woken."""
        cdef bint has_changed = self.has_changed
        self.has_changed = False
        on_message, reader = self.on_message, self.reader
        if reader is None or reader.done() or self.error_code or self.fault is not None:
            return True
        try:
            while type(self.first) is bytes:
                on_message(self.take())
        except Exception as error:
            if not reader.done():  # `on_message` may have cancelled its task
                reader.set_exception(error)
        return has_changed or self.first is not None

    cpdef send(self, message):
        """Queue a message, bytes or Compressed. On a server the response headers precede the first
        message."""
        if not isinstance(message, bytes):
            raise TypeError(f"a message must be bytes, not {type(message).__name__}")
        cdef Py_ssize_t size = PyBytes_GET_SIZE(message) + self.prefix_bytes
        if size - self.prefix_bytes > <Py_ssize_t>MESSAGE_BYTES_MAX:
            raise ValueError("a message must be shorter than 4 GiB")
        if self.is_closed or self.is_answered or self.connection.session is NULL:
            return
        if self.sending is None:
            self.sending = message
        else:
            if self.waiting is None:
                self.waiting = deque()
            self.waiting.append(message)
        self._note_unsent(size)
        self._provide()
        self.connection._note_output()

    def set_budgeted(self, bint is_budgeted):
        """Set whether a send budget covers the unsent data, which then does not count toward `is_full`."""
        if is_budgeted != self.is_budgeted:
            self.is_budgeted = is_budgeted
            self.connection._count_unbudgeted(-self.unsent_bytes if is_budgeted else self.unsent_bytes)

    def begin(self, list headers):
        """On a server: send gRPC's standard response headers, plus `headers`."""
        cdef _Pairs pairs = _Pairs(headers, 2)
        pairs.pairs[0], pairs.pairs[1] = _RESPONSE[0], _RESPONSE[1]
        self._begin(pairs)

    def begin_plain(self, list headers):
        """On a server: start a non-gRPC response with `headers`. Data sent afterwards is its body."""
        cdef _Pairs pairs = _Pairs(headers, 0)
        if not self.is_answering:
            self.prefix_bytes = 0
            self._begin(pairs)

    cdef int _begin(self, _Pairs pairs) except -1:
        cdef nghttp2_data_provider provider
        if self.is_answering or self.is_closed or self.connection.session is NULL:
            return 0
        provider.source.ptr = <void*>self
        provider.read_callback = _on_read
        self.is_answering = True
        _check(nghttp2_submit_response(self.connection.session, self.id, pairs.pairs, pairs.count, &provider))
        return self.connection._note_output()

    cpdef finish(self, list trailers=None):
        """Finish sending. On a server, `trailers` carry the status, which defaults to OK."""
        cdef _Pairs pairs = None if trailers is None else _Pairs(trailers, 2)
        if self.is_closed or self.is_answered or self.connection.session is NULL:
            return
        self.is_answered = True
        self.last_words = pairs
        if self.connection.is_client or self.is_answering or pairs is None:
            self._provide()
        else:
            # Nothing was sent before the status, so one block of headers is enough.
            self.is_answering = True
            pairs.pairs[0], pairs.pairs[1] = _RESPONSE[0], _RESPONSE[1]
            _check(nghttp2_submit_response(self.connection.session, self.id, pairs.pairs, pairs.count, NULL))
        self.connection._note_output()

    def refuse_media_type(self):
        """On a server: reject a non-gRPC request with an HTTP error."""
        if not (self.is_closed or self.is_answered or self.is_answering or self.connection.session is NULL):
            self.is_answered = self.is_answering = True
            _check(nghttp2_submit_response(self.connection.session, self.id, _NOT_GRPC, 1, NULL))
            self.connection._note_output()

    def reset(self, uint32_t error_code):
        """Cancel the stream immediately."""
        if self.request is not None:
            self.connection.waiting.pop(self, None)
            self._end(error_code)
        elif not self.is_closed and not self.is_reset and self.connection.session is not NULL:
            self.is_reset = self.is_answered = self.is_ended = True
            self._drop_unsent()
            self._list()
            _check(nghttp2_submit_rst_stream(self.connection.session, NGHTTP2_FLAG_NONE, self.id, error_code))
            self.connection._note_output()

    cdef int _provide(self) except -1:
        """Make nghttp2 request data: first by sending the headers, later by resuming the stream."""
        cdef nghttp2_data_provider provider
        if not self.is_answering:
            self.is_answering = True
            provider.source.ptr = <void*>self
            provider.read_callback = _on_read
            _check(nghttp2_submit_response(self.connection.session, self.id, _RESPONSE, 2, &provider))
        elif self.is_deferred:
            self.is_deferred = False
            _check(nghttp2_session_resume_data(self.connection.session, self.id))
        return 0

    cdef int _list(self) except -1:
        self.has_changed = True
        return self._add_to_news()

    cdef int _add_to_news(self) except -1:
        if not self.is_listed:
            self.connection.news.append(self)
            self.is_listed = True
        return 0

    cdef int _end(self, uint32_t error_code) except -1:
        """Mark the stream as closed. Received messages can still be taken."""
        self._drop_unsent()
        self._drop_body()
        self._hold(-self.held_bytes)
        self.request = None
        if not self.is_started:
            self.connection.postponed.pop(self, None)
        elif not self.is_closed:
            self.connection.open_started_count -= 1
        self.is_closed = True
        self.error_code = error_code
        if error_code or self.wants_room or not (self.is_answered and self.is_ended):
            self._list()
        return 0

    cdef inline void _note_unsent(self, Py_ssize_t size) noexcept:
        if self.is_started:
            self.connection.started_unsent_bytes += size
        else:
            self.connection.queued_count += <int>(self.unsent_bytes + size > 0) - <int>(self.unsent_bytes > 0)
        self.unsent_bytes += size
        self.connection.unsent_bytes += size
        if not self.is_budgeted:
            self.connection._count_unbudgeted(size)

    cdef void _note_frame(self, Py_ssize_t size) noexcept:
        """Account for a DATA frame that a server has filled."""
        cdef Connection connection = self.connection
        if self.is_started:
            connection.credit_bytes = max(0, connection.credit_bytes - size)
            return
        if connection.started_unsent_bytes:
            connection.credit_bytes += CREDIT_PER_BYTE * size
        self.is_started = True
        connection.started_count += 1
        connection.open_started_count += 1
        connection.started_unsent_bytes += self.unsent_bytes
        if self.unsent_bytes:
            connection.queued_count -= 1

    cdef void _drop_unsent(self) noexcept:
        self._note_unsent(-self.unsent_bytes)
        self.sending = self.waiting = None

    cdef inline void _hold(self, Py_ssize_t size) noexcept:
        """Count received data in memory, until it is taken or the stream is closed."""
        if not self.is_closed:
            self.held_bytes += size
            self.connection.held_bytes += size
            self.connection.memory.used_bytes += size

    cdef int _receive(self, const uint8_t* data, Py_ssize_t size) except -1:
        """Assemble received data into messages."""
        cdef Py_ssize_t part, length
        if not self.is_grpc:
            if not self.connection.is_client:
                self._put(PyBytes_FromStringAndSize(<const char*>data, size))
            return 0
        while size and self.fault is None:
            if self.prefix_got < PREFIX_BYTES:
                part = min(PREFIX_BYTES - self.prefix_got, size)
                memcpy(self.prefix + self.prefix_got, data, part)
                self.prefix_got += part
                data += part
                size -= part
                if self.prefix_got < PREFIX_BYTES:
                    break
                length = (
                    (<Py_ssize_t>self.prefix[1] << 24) | (<Py_ssize_t>self.prefix[2] << 16)
                    | (<Py_ssize_t>self.prefix[3] << 8) | <Py_ssize_t>self.prefix[4]
                )
                if length > self.connection.message_bytes_max:
                    # The text must show which side refused: an oversized response means that the call was
                    # executed.
                    what = "answer" if self.connection.is_client else "message"
                    return self._refuse(
                        RESOURCE_EXHAUSTED,
                        f"received {what} larger than max ({length} vs. {self.connection.message_bytes_max})")
                if self.prefix[0] > 1:
                    return self._refuse(INTERNAL, "received message with an invalid prefix")
                self.body_need = length
                if size >= length:
                    self._put(PyBytes_FromStringAndSize(<const char*>data, length))
                    data += length
                    size -= length
                    continue
                if not size:
                    break
            part = min(self.body_need - self.body_got, size)
            if self.body_got + part > self.body_room:
                self._make_room(self.body_got + part)
            memcpy(PyBytes_AS_STRING(<object>self.body) + self.body_got, data, part)
            self.body_got += part
            data += part
            size -= part
            if self.body_got == self.body_need:
                self._put(self._take_body())
        return 0

    cdef int _make_room(self, Py_ssize_t need) except -1:
        """Allocate memory for the bytes received so far, not for the length that the prefix claims."""
        cdef Py_ssize_t room = min(self.body_need, 2 * need)
        if self.body is NULL:
            self.body = _new_bytes(NULL, room)
        else:
            _resize_bytes(&self.body, room)
        self._hold(room - self.body_room)
        self.body_room = room
        return 0

    cdef object _take_body(self):
        cdef object message
        if self.body_room > self.body_need:
            _resize_bytes(&self.body, self.body_need)
        message = <object>self.body
        self._drop_body()
        return message

    cdef void _drop_body(self) noexcept:
        Py_XDECREF(self.body)
        self.body = NULL
        self._hold(-self.body_room)
        self.body_got = self.body_room = 0

    cdef int _put(self, message) except -1:
        cdef Py_ssize_t size = PyBytes_GET_SIZE(message) + MESSAGE_OVERHEAD_BYTES
        if self.prefix[0]:
            message = Compressed(message)
        self.prefix_got = 0
        self.unread_bytes += size
        self._hold(size)
        if self.first is None:
            self.first = message
        else:
            if self.more is None:
                self.more = deque()
            self.more.append(message)
        return self._add_to_news()

    cdef int _refuse(self, int status, str fault) except -1:
        """Accept no more data on this stream."""
        if self.fault is None:
            self.fault, self.fault_status = fault, status
            self._drop_body()
        return self._list()

    cdef int _check_room(self) except -1:
        cdef Connection connection = self.connection
        if self.fault is not None:
            return 0
        if connection.held_bytes > connection.held_bytes_max:
            self._refuse(RESOURCE_EXHAUSTED, "too much unread data on this connection")
        elif not connection.memory.allows(connection.held_bytes):
            self._refuse(RESOURCE_EXHAUSTED, "too much unread data on this server")
        return 0

    cdef bint _admits_header(self, const uint8_t* name, size_t name_bytes, const uint8_t* value,
                             size_t value_bytes) noexcept:
        """On a server: return whether this header is valid at this point in the request."""
        cdef int bit
        if not nghttp2_check_header_name(name, name_bytes) or not nghttp2_check_header_value(value, value_bytes):
            return False
        if name[0] == 58:  # a colon
            bit = _pseudo_header_bit(name, name_bytes)
            if not bit or self.is_begun or self.seen_headers & (bit | REGULAR):
                return False
            self.seen_headers |= bit
            return bit == AUTHORITY or _is_word(value, value_bytes)
        self.seen_headers |= REGULAR
        if _equals(name, name_bytes, b"content-length") and not self.is_begun:
            if self.seen_headers & CONTENT_LENGTH:
                return False
            self.seen_headers |= CONTENT_LENGTH
            self.missing_bytes = _decimal(value, value_bytes)
            return self.missing_bytes >= 0
        return not _is_connection_header(name, name_bytes)

    cdef bint _admits_frame(self, const nghttp2_frame* frame) noexcept:
        """On a server: return whether the request is well-formed after a DATA or HEADERS frame."""
        if self.seen_headers & (METHOD | PATH | SCHEME) != METHOD | PATH | SCHEME:
            return False
        if not frame.hd.flags & NGHTTP2_FLAG_END_STREAM:
            return frame.hd.type == NGHTTP2_DATA or not self.is_begun  # trailers must end it
        return not self.missing_bytes

    cdef int _note_header(self, const uint8_t* name, size_t name_bytes, const uint8_t* value,
                          size_t value_bytes) except -1:
        cdef Py_ssize_t size = name_bytes + value_bytes + HEADER_OVERHEAD_BYTES
        self.header_bytes += size
        if self.header_bytes > self.connection.header_bytes_max:
            return self._refuse(
                RESOURCE_EXHAUSTED, f"received more headers than max ({self.connection.header_bytes_max} bytes)")
        if self.is_begun:
            if self.trailers is None:
                self.trailers = []
            self.trailers.append(_pair(name, name_bytes, value, value_bytes))
        elif name_bytes == 5 and memcmp(name, b":path", 5) == 0:
            if _is(self.connection.recent_path, value, value_bytes):
                self.path = self.connection.recent_path
                return 0
            self.path = self.connection.recent_path = PyBytes_FromStringAndSize(<const char*>value, value_bytes)
        elif name_bytes == 12 and memcmp(name, b"grpc-timeout", 12) == 0:
            self.timeout = PyBytes_FromStringAndSize(<const char*>value, value_bytes)
        elif name_bytes == 13 and memcmp(name, b"grpc-encoding", 13) == 0:
            self.encoding = PyBytes_FromStringAndSize(<const char*>value, value_bytes)
        elif name_bytes == 12 and memcmp(name, b"content-type", 12) == 0:
            self.is_grpc = value_bytes >= 16 and memcmp(value, b"application/grpc", 16) == 0 and (
                value_bytes == 16 or value[16] == 43 or value[16] == 59)  # + or ;
            if not self.is_grpc:
                self.headers.append(_pair(name, name_bytes, value, value_bytes))
        elif name_bytes == 2 and memcmp(name, b"te", 2) == 0:
            return 0
        elif name[0] != 58 or (name_bytes == 7 and memcmp(name, b":status", 7) == 0):  # 58 is a colon
            pair = self.connection._known_pair(len(self.headers), name, name_bytes, value, value_bytes)
            if pair is not None:  # takes no more memory
                self.headers.append(pair)
                return 0
            self.headers.append(self.connection._new_pair(
                len(self.headers), name, name_bytes, value, value_bytes))
        else:
            if name_bytes == 7 and memcmp(name, b":method", 7) == 0 and not (
                    value_bytes == 4 and memcmp(value, b"POST", 4) == 0):
                self.method = PyBytes_FromStringAndSize(<const char*>value, value_bytes)
            return 0
        self._hold(size)
        return self._check_room()

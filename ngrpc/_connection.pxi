# Part of _http2.pyx: an nghttp2 session, its streams, and its memory limit.

cdef class Memory:
    """A memory limit shared by several connections.

    Each connection may use a quarter of the free memory, so even many greedy connections never exhaust it.
    """

    cdef readonly Py_ssize_t used_bytes
    cdef readonly Py_ssize_t bytes_max

    def __cinit__(self, Py_ssize_t bytes_max):
        self.bytes_max = bytes_max

    cdef inline bint allows(self, Py_ssize_t size) noexcept:
        """Return whether one connection may use `size` bytes."""
        return size <= LITTLE_HELD_BYTES or size <= (self.bytes_max - self.used_bytes) // 4


@cython.no_gc_clear
cdef class Connection:
    """One HTTP/2 connection, without its socket."""

    cdef nghttp2_session* session
    cdef readonly bint is_client
    cdef readonly dict streams
    """Open streams by ID."""
    cdef readonly dict waiting
    """Client streams queued behind the server's concurrency limit, in order. nghttp2's own queue would retain
    cancelled streams and rescan all of them each time."""
    cdef readonly bint is_ready
    """Whether the peer's settings have arrived."""
    cdef readonly bint is_leaving
    """Whether no new streams can be opened on this connection."""
    cdef readonly str goodbye
    """The reason in the peer's GOAWAY frame."""
    cdef readonly Py_ssize_t held_bytes
    """Received data in memory: headers, unread messages, and partial messages."""
    cdef readonly Py_ssize_t unsent_bytes
    cdef Py_ssize_t unbudgeted_bytes  # unsent bytes that no send budget covers
    cdef readonly Py_ssize_t queued_bytes
    """On a server: the memory that nghttp2 has allocated since setup for outgoing frames, open streams, and
    header tables."""
    cdef readonly Py_ssize_t queued_count
    """On a server: the number of streams that have data to send but have not started sending."""
    cdef readonly Py_ssize_t started_count
    """On a server: the total number of streams that have sent data."""
    cdef Py_ssize_t open_started_count, started_unsent_bytes, credit_bytes
    cdef dict postponed  # streams whose first frame waits until the credit is spent, in order
    cdef readonly Memory memory
    cdef readonly Py_ssize_t sent_bytes
    """Total bytes returned by `output`."""
    cdef readonly Py_ssize_t message_bytes_max
    cdef readonly Py_ssize_t header_bytes_max
    cdef readonly Py_ssize_t held_bytes_max
    cdef public object on_output
    """Optional callback for the first pending data after each call to `output`."""
    cdef public bint is_output_due
    """Whether `on_output` was called, or need not be."""
    cdef public object on_bdp_ping
    """Optional callback for grpc-go's BDP ping, which stays unacknowledged until `ack_bdp_ping`."""
    cdef bint owes_bdp_ack
    cdef list news
    cdef object error
    cdef bint is_busy  # nghttp2 is running, and callbacks must not reenter it
    # Calls on a connection usually have the same headers, so reuse the objects.
    cdef list recent_pairs
    cdef bytes recent_path

    def __cinit__(self, bint is_client, *, int streams_max=100, int window_bytes=65536,
                  int connection_window_bytes=1048576, Py_ssize_t message_bytes_max=4194304,
                  Py_ssize_t header_bytes_max=16384, Py_ssize_t held_bytes_max=67108864, Memory memory=None):
        cdef nghttp2_settings_entry settings[3]
        cdef nghttp2_mem allocator
        cdef int code
        self.is_client = is_client
        self.memory = Memory(PY_SSIZE_T_MAX) if memory is None else memory
        self.streams = {}
        self.waiting = {}
        self.postponed = {}
        self.news = []
        self.recent_pairs = []
        self.message_bytes_max = message_bytes_max
        self.header_bytes_max = header_bytes_max
        self.held_bytes_max = held_bytes_max
        allocator.mem_user_data = <void*>self
        allocator.malloc, allocator.free = _allocate, _free
        allocator.calloc, allocator.realloc = _allocate_zeros, _reallocate
        if is_client:
            code = nghttp2_session_client_new3(&self.session, _callbacks, <void*>self, _client_options, NULL)
        else:
            code = nghttp2_session_server_new3(&self.session, _callbacks, <void*>self, _server_options, &allocator)
        _check(code)
        settings[0].settings_id = NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE
        settings[0].value = window_bytes
        settings[1].settings_id = NGHTTP2_SETTINGS_MAX_HEADER_LIST_SIZE
        settings[1].value = header_bytes_max
        settings[2].settings_id = (
            NGHTTP2_SETTINGS_ENABLE_PUSH if is_client else NGHTTP2_SETTINGS_MAX_CONCURRENT_STREAMS)
        settings[2].value = 0 if is_client else streams_max
        _check(nghttp2_submit_settings(self.session, NGHTTP2_FLAG_NONE, settings, 3))
        _check(nghttp2_session_set_local_window_size(
            self.session, NGHTTP2_FLAG_NONE, 0, connection_window_bytes))
        self._count_queued(-self.queued_bytes)  # thousands of idle connections must not use up the limit

    def __dealloc__(self):
        if self.session is not NULL:
            self._end_session()
            self.memory.used_bytes -= self.held_bytes + self.unbudgeted_bytes

    cdef inline void _count_unbudgeted(self, Py_ssize_t size) noexcept:
        self.unbudgeted_bytes += size
        self.memory.used_bytes += size

    cdef inline void _count_queued(self, Py_ssize_t size) noexcept:
        self.queued_bytes += size
        self.memory.used_bytes += size

    cdef void _end_session(self) noexcept:
        nghttp2_session_del(self.session)
        self.session = NULL
        self._count_queued(-self.queued_bytes)

    @property
    def is_over(self):
        """Whether neither side has anything left to send."""
        return self.session is NULL or not (
            nghttp2_session_want_read(self.session) or nghttp2_session_want_write(self.session))

    @property
    def is_full(self):
        """Whether too much data is in memory to accept new work."""
        cdef Py_ssize_t size = self.held_bytes + self.unbudgeted_bytes + self.queued_bytes
        return size > self.held_bytes_max or not self.memory.allows(size)

    @property
    def unstarted_count(self):
        """On a server: the number of open streams that have sent no data yet."""
        return len(self.streams) - self.open_started_count

    cpdef receive(self, bytes data):
        """Process received data. Return the streams that have changed. Raises ConnectionFault."""
        if data is None:
            raise TypeError("received data must be bytes")
        if self.session is NULL:
            return ()
        self._enter()
        cdef ssize_t code = nghttp2_session_mem_recv(
            self.session, <const uint8_t*>PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))
        self._exit(code)
        return self.take_news()

    cpdef bytes output(self, size_t bytes_max=262144):
        """Return the bytes to send now, about `bytes_max` at most, or b"". Raises ConnectionFault."""
        cdef const uint8_t* data
        cdef ssize_t size = 0
        cdef size_t filled = 0
        cdef _Buffer buffer = _take_buffer()
        if self.session is NULL or self.error is not None:
            return b""
        said = b""
        self._enter()
        self.is_output_due = False
        try:
            while filled < bytes_max:
                if self.is_client and len(self.waiting):
                    self._open_waiting()
                if len(self.postponed) and not self.credit_bytes:
                    self._resume_postponed()
                size = nghttp2_session_mem_send(self.session, &data)
                if not size and len(self.postponed) and nghttp2_session_get_remote_window_size(self.session) > 0:
                    self.credit_bytes = 0  # no started stream can use it
                    continue
                if size <= 0:
                    break
                if filled + size > buffer.room:
                    buffer.grow(filled + size)
                memcpy(buffer.data + filled, data, size)
                filled += size
            if filled:
                said = PyBytes_FromStringAndSize(<const char*>buffer.data, filled)
        except BaseException as error:  # the frames already taken from nghttp2 are lost
            self.error = error
        _return_buffer(buffer)
        self._exit(min(size, <ssize_t>0))
        self.sent_bytes += filled
        return said

    cdef int _resume_postponed(self) except -1:
        cdef Stream stream
        postponed, self.postponed = self.postponed, {}
        for stream in postponed:
            if not stream.is_reset:
                _check(nghttp2_session_resume_data(self.session, stream.id))
        return 0

    cdef inline int _note_output(self) except -1:
        if not self.is_output_due:
            self.is_output_due = True
            if self.on_output is not None:
                self.on_output()
        return 0

    cdef int _enter(self) except -1:
        if self.is_busy:
            raise RuntimeError("a Connection cannot be used by what it calls")
        self.is_busy = True
        return 0

    cdef int _exit(self, ssize_t code) except -1:
        self.is_busy = False
        if code >= 0 and self.error is None:
            return 0
        if isinstance(self.error, ConnectionFault):
            raise self.error
        if self.error is not None:
            raise ConnectionFault("an error on this side") from self.error
        if code == NGHTTP2_ERR_BAD_CLIENT_MAGIC:
            raise NotHttp2("what came first is not HTTP/2")
        raise ConnectionFault(nghttp2_strerror(<int>code).decode())

    cpdef take_news(self):
        """Return the streams that have changed since the last call."""
        cdef Stream stream
        news = self.news
        if not news:
            return ()
        self.news = []
        for stream in news:
            stream.is_listed = False
        return news

    def open(self, list headers):
        """On a client: open a stream with exactly these headers. The stream is queued if the server's
        concurrency limit is reached. Raises ConnectionFault."""
        cdef Stream stream = _new_stream(self)
        stream.request = _Pairs(headers, 0)
        stream.is_answering = True
        # Check this last, since garbage collection may have closed the connection.
        if self.session is NULL or self.is_leaving:
            raise ConnectionFault("the connection is closed")
        if len(self.waiting) or not self._has_place():
            self.waiting[stream] = None
        else:
            self._open(stream)
        self._note_output()
        return stream

    cdef inline bint _has_place(self) noexcept:
        return <size_t>len(self.streams) < nghttp2_session_get_remote_settings(
            self.session, NGHTTP2_SETTINGS_MAX_CONCURRENT_STREAMS)

    cdef int _open(self, Stream stream) except -1:
        """Submit a stream to nghttp2."""
        cdef nghttp2_data_provider provider
        cdef _Pairs request = stream.request
        provider.source.ptr = <void*>stream
        provider.read_callback = _on_read
        stream.request = None
        stream.id = nghttp2_submit_request(
            self.session, NULL, request.pairs, request.count, &provider, <void*>stream)
        _check(stream.id)
        if nghttp2_session_get_next_stream_id(self.session) > LAST_STREAM_ID:
            self.leave()  # stream IDs are exhausted
            self._refuse_waiting()
        self.streams[stream.id] = stream
        return 0

    cdef int _open_waiting(self) except -1:
        while self.waiting and self._has_place():
            stream = next(iter(self.waiting))
            del self.waiting[stream]
            self._open(stream)
        return 0

    cdef int _refuse_waiting(self) except -1:
        """Refuse the queued streams, so that they can be retried on another connection."""
        waiting, self.waiting = self.waiting, {}
        for stream in waiting:
            (<Stream>stream)._end(REFUSED_STREAM)
        return 0

    def ping(self):
        """Send a ping. Any received data counts as a reply."""
        if self.session is not NULL:
            nghttp2_submit_ping(self.session, NGHTTP2_FLAG_NONE, NULL)
            self._note_output()

    cdef int _take_ping(self, const uint8_t* content) except -1:
        if self.on_bdp_ping is not None and not self.owes_bdp_ack and memcmp(content, _BDP_PING, 8) == 0:
            self.owes_bdp_ack = True
            self.on_bdp_ping()
        elif nghttp2_submit_ping(self.session, NGHTTP2_FLAG_ACK, content) < 0:
            raise ConnectionFault("the other side sends pings, and does not read the answers")
        return 0

    def ack_bdp_ping(self):
        """Acknowledge the ping that `on_bdp_ping` reported."""
        if self.owes_bdp_ack and self.session is not NULL:
            self.owes_bdp_ack = False
            nghttp2_submit_ping(self.session, NGHTTP2_FLAG_ACK, _BDP_PING)
            self._note_output()

    def leave(self):
        """Send GOAWAY, and stop accepting and opening streams. Open streams continue."""
        if self.session is not NULL:
            self.is_leaving = True
            nghttp2_submit_goaway(
                self.session, NGHTTP2_FLAG_NONE, nghttp2_session_get_last_proc_stream_id(self.session),
                NO_ERROR, NULL, 0)
            self._note_output()

    def announce_leave(self):
        """On a server: announce that new streams will be refused. Keep accepting them until the peer is known
        to have received the notice."""
        if self.session is not NULL:
            nghttp2_submit_shutdown_notice(self.session)
            nghttp2_submit_ping(self.session, NGHTTP2_FLAG_NONE, _LEAVING)
            self._note_output()

    def terminate(self, uint32_t error_code):
        """Terminate the connection. `output` returns the final frames."""
        if self.session is not NULL:
            self.is_leaving = True
            nghttp2_session_terminate_session(self.session, error_code)
            self._note_output()

    def close(self):
        """Clean up after the socket closes. Return all streams that were open or have changed."""
        cdef Stream stream
        if self.session is NULL:
            return ()
        self._enter()
        self._end_session()
        self.is_busy = False
        self._refuse_waiting()
        streams, self.streams = self.streams, {}
        for stream in streams.values():
            stream._end(CANCEL)
        return self.take_news()

    cdef tuple _known_pair(self, Py_ssize_t at, const uint8_t* name, size_t name_bytes, const uint8_t* value,
                           size_t value_bytes):
        """Return the cached tuple if the same header was last seen at this position, else None."""
        cdef tuple pair
        if at < len(self.recent_pairs):
            pair = <tuple>self.recent_pairs[at]
            if _is(<bytes>pair[1], value, value_bytes) and _is(<bytes>pair[0], name, name_bytes):
                return pair
        return None

    cdef tuple _new_pair(self, Py_ssize_t at, const uint8_t* name, size_t name_bytes, const uint8_t* value,
                         size_t value_bytes):
        cdef list recent = self.recent_pairs
        pair = _pair(name, name_bytes, value, value_bytes)
        if name_bytes <= RECENT_VALUE_BYTES_MAX and value_bytes <= RECENT_VALUE_BYTES_MAX:
            if at < len(recent):
                recent[at] = pair
            elif at == len(recent) and at < RECENT_PAIRS_MAX:
                recent.append(pair)
        return pair

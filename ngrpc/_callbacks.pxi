# Part of _http2.pyx: nghttp2 callbacks and their registration.

cdef void* _allocate(size_t size, void* user) noexcept:
    cdef void* data = malloc(size)
    (<Connection>user)._count_queued(malloc_usable_size(data))
    return data


cdef void* _allocate_zeros(size_t count, size_t size, void* user) noexcept:
    cdef void* data = calloc(count, size)
    (<Connection>user)._count_queued(malloc_usable_size(data))
    return data


cdef void* _reallocate(void* data, size_t size, void* user) noexcept:
    cdef Py_ssize_t before = malloc_usable_size(data)
    cdef void* moved = realloc(data, size)
    if moved is not NULL:
        (<Connection>user)._count_queued(<Py_ssize_t>malloc_usable_size(moved) - before)
    return moved


cdef void _free(void* data, void* user) noexcept:
    if data is not NULL:  # half of all calls pass NULL
        (<Connection>user)._count_queued(-<Py_ssize_t>malloc_usable_size(data))
        free(data)


cdef Stream _new_stream(Connection connection):
    cdef Stream stream = Stream.__new__(Stream)
    stream.connection = connection
    stream.prefix_bytes = PREFIX_BYTES
    stream.headers = []
    return stream


cdef int _fail(void* user, object error) noexcept:
    """Store a Python exception, and make nghttp2 return."""
    connection = <Connection>user
    if connection.error is None:
        connection.error = error
    return NGHTTP2_ERR_CALLBACK_FAILURE


cdef int _on_begin_headers(nghttp2_session* session, const nghttp2_frame* frame, void* user) noexcept:
    cdef Connection connection = <Connection>user
    cdef Stream stream
    try:
        if not connection.is_client and nghttp2_session_get_stream_user_data(session, frame.hd.stream_id) is NULL:
            stream = _new_stream(connection)
            stream.id = frame.hd.stream_id
            connection.streams[stream.id] = stream
            nghttp2_session_set_stream_user_data(session, stream.id, <void*>stream)
    except BaseException as error:
        return _fail(user, error)
    return 0


cdef int _on_header(nghttp2_session* session, const nghttp2_frame* frame, const uint8_t* name, size_t name_bytes,
                    const uint8_t* value, size_t value_bytes, uint8_t flags, void* user) noexcept:
    cdef void* found = nghttp2_session_get_stream_user_data(session, frame.hd.stream_id)
    if found is NULL or frame.hd.type != NGHTTP2_HEADERS:
        return 0
    cdef Stream stream = <Stream>found
    try:
        if stream.connection.is_client or stream._admits_header(name, name_bytes, value, value_bytes):
            stream._note_header(name, name_bytes, value, value_bytes)
        else:
            stream.reset(PROTOCOL_ERROR)
    except BaseException as error:
        return _fail(user, error)
    return 0


cdef int _on_data(nghttp2_session* session, uint8_t flags, int32_t stream_id, const uint8_t* data, size_t size,
                  void* user) noexcept:
    cdef void* found = nghttp2_session_get_stream_user_data(session, stream_id)
    cdef Stream stream
    nghttp2_session_consume_connection(session, size)
    if found is NULL:
        return 0
    stream = <Stream>found
    try:
        if stream.seen_headers & CONTENT_LENGTH:
            stream.missing_bytes -= size
            if stream.missing_bytes < 0:
                stream.reset(PROTOCOL_ERROR)
                return 0
        stream._receive(data, size)
        stream._check_room()
    except BaseException as error:
        return _fail(user, error)
    if stream.unread_bytes < READ_AHEAD_BYTES:
        nghttp2_session_consume_stream(session, stream_id, size)
    else:
        stream.owed_bytes += size
    return 0


cdef int _on_frame(nghttp2_session* session, const nghttp2_frame* frame, void* user) noexcept:
    cdef Connection connection = <Connection>user
    cdef void* found
    try:
        if frame.hd.type == NGHTTP2_DATA or frame.hd.type == NGHTTP2_HEADERS:
            found = nghttp2_session_get_stream_user_data(session, frame.hd.stream_id)
            if found is not NULL:
                _note_frame(<Stream>found, frame)
        elif frame.hd.type == NGHTTP2_SETTINGS:
            if not frame.hd.flags & NGHTTP2_FLAG_ACK:
                connection.is_ready = True
        elif frame.hd.type == NGHTTP2_PING:
            if not frame.hd.flags & NGHTTP2_FLAG_ACK:
                connection._take_ping(frame.ping.opaque_data)
            elif memcmp(frame.ping.opaque_data, _LEAVING, 8) == 0:
                connection.leave()
        elif frame.hd.type == NGHTTP2_GOAWAY:
            connection.is_leaving = True
            connection._refuse_waiting()
            text = PyBytes_FromStringAndSize(
                <const char*>frame.goaway.opaque_data, min(frame.goaway.opaque_data_len, <size_t>200))
            reason = nghttp2_http2_strerror(frame.goaway.error_code).decode()
            connection.goodbye = f"{reason}: {text.decode('ascii', 'replace')}" if text else reason
    except BaseException as error:
        return _fail(user, error)
    return 0


cdef int _note_frame(Stream stream, const nghttp2_frame* frame) except -1:
    """Handle a fully received DATA or HEADERS frame."""
    if not stream.connection.is_client and not stream._admits_frame(frame):
        stream.reset(PROTOCOL_ERROR)
        return 0
    if frame.hd.type == NGHTTP2_HEADERS and not stream.is_begun:
        if stream.connection.is_client and not frame.hd.flags & NGHTTP2_FLAG_END_STREAM:
            if stream.headers and stream.headers[0][1][:1] == b"1":
                stream.headers = []  # an interim response: the final response follows
                return 0
        stream.is_begun = True
        stream._list()
    if frame.hd.flags & NGHTTP2_FLAG_END_STREAM:
        stream.is_ended = True
        if stream.prefix_got and stream.fault is None:
            stream._refuse(INTERNAL, "the last message ended too early")
        stream._list()
    return 0


cdef int _on_sent(nghttp2_session* session, const nghttp2_frame* frame, void* user) noexcept:
    """On a server: once the response is complete, ask the client to stop sending the request."""
    cdef void* found
    if frame.hd.type != NGHTTP2_HEADERS or not frame.hd.flags & NGHTTP2_FLAG_END_STREAM:
        return 0
    if (<Connection>user).is_client:
        return 0
    found = nghttp2_session_get_stream_user_data(session, frame.hd.stream_id)
    if found is not NULL and not (<Stream>found).is_ended:
        nghttp2_submit_rst_stream(session, NGHTTP2_FLAG_NONE, frame.hd.stream_id, 0)
    return 0


cdef int _on_not_sent(nghttp2_session* session, const nghttp2_frame* frame, int code, void* user) noexcept:
    """Reset the stream if the response headers are too large to send, so that the client does not hang."""
    if (<Connection>user).is_client:
        return 0  # the server never got the request, and nghttp2 closes the stream
    if frame.hd.type == NGHTTP2_HEADERS and nghttp2_session_get_stream_user_data(session, frame.hd.stream_id):
        nghttp2_submit_rst_stream(session, NGHTTP2_FLAG_NONE, frame.hd.stream_id, INTERNAL_ERROR)
    return 0


cdef int _on_close(nghttp2_session* session, int32_t stream_id, uint32_t error_code, void* user) noexcept:
    cdef Connection connection = <Connection>user
    try:
        stream = connection.streams.pop(stream_id, None)
        if stream is not None:
            (<Stream>stream)._end(error_code)
    except BaseException as error:
        return _fail(user, error)
    return 0


cdef ssize_t _on_read(nghttp2_session* session, int32_t stream_id, uint8_t* room, size_t room_bytes,
                      uint32_t* flags, nghttp2_data_source* source, void* user) noexcept:
    """Fill `room` with data to send on the stream."""
    cdef Stream stream = <Stream>source.ptr
    cdef size_t filled = 0
    cdef Connection connection = <Connection>user
    try:
        if not stream.is_started and stream.sending is not None:
            if len(connection.postponed) or connection.credit_bytes >= CREDIT_BYTES_MAX:
                connection.postponed[stream] = None
                return NGHTTP2_ERR_DEFERRED
        filled = _fill(stream, room, room_bytes)
        if filled and not connection.is_client:
            stream._note_frame(filled)
        if stream.wants_room and stream.unsent_bytes < LITTLE_UNSENT_BYTES:
            stream.wants_room = False
            stream._list()
        if stream.sending is not None:
            return filled
        if stream.is_answered:
            flags[0] |= NGHTTP2_DATA_FLAG_EOF
            if not stream.connection.is_client and not stream.is_trailing and stream.prefix_bytes:
                stream.is_trailing = True
                flags[0] |= NGHTTP2_DATA_FLAG_NO_END_STREAM
                _submit_trailers(stream)
        elif not filled:
            stream.is_deferred = True
            return NGHTTP2_ERR_DEFERRED
    except BaseException as error:
        return _fail(user, error)
    return filled


cdef int _submit_trailers(Stream stream) except -1:
    cdef _Pairs pairs = stream.last_words
    if pairs is None:
        return _check(nghttp2_submit_trailer(stream.connection.session, stream.id, _STATUS_OK, 1))
    return _check(
        nghttp2_submit_trailer(stream.connection.session, stream.id, pairs.pairs + 2, pairs.count - 2))


cdef size_t _fill(Stream stream, uint8_t* room, size_t room_bytes) except? 0:
    """Copy as many bytes of the queued, length-prefixed messages as fit."""
    cdef size_t filled = 0
    cdef Py_ssize_t size, part, at
    cdef uint8_t prefix[5]
    cdef object message
    while filled < room_bytes and stream.sending is not None:
        message = stream.sending
        size = PyBytes_GET_SIZE(message)
        at = stream.sent_of_first
        if at < stream.prefix_bytes:
            prefix[0] = type(message) is not bytes and isinstance(message, Compressed)
            prefix[1], prefix[2], prefix[3], prefix[4] = (
                (size >> 24) & 255, (size >> 16) & 255, (size >> 8) & 255, size & 255)
            part = min(<size_t>(PREFIX_BYTES - at), room_bytes - filled)
            memcpy(room + filled, prefix + at, part)
            filled += part
            at += part
        if at >= stream.prefix_bytes:
            part = min(<size_t>(size + stream.prefix_bytes - at), room_bytes - filled)
            memcpy(room + filled, PyBytes_AS_STRING(message) + at - stream.prefix_bytes, part)
            filled += part
            at += part
        if at == size + stream.prefix_bytes:
            stream.sending = stream.waiting.popleft() if stream.waiting else None
            at = 0
        stream.sent_of_first = at
    stream._note_unsent(-<Py_ssize_t>filled)
    return filled


cdef nghttp2_option* _new_options() except NULL:
    cdef nghttp2_option* options
    if nghttp2_option_new(&options):
        raise MemoryError
    nghttp2_option_set_no_auto_window_update(options, 1)
    nghttp2_option_set_no_auto_ping_ack(options, 1)
    nghttp2_option_set_no_closed_streams(options, 1)
    nghttp2_option_set_max_send_header_block_length(options, SENT_HEADER_BYTES_MAX)
    if &nghttp2_option_set_stream_reset_rate_limit is not NULL:
        # When a server is slow, well-behaved clients cancel thousands of calls together. Each reset stops its
        # call's work, so it costs no more than the call did.
        nghttp2_option_set_stream_reset_rate_limit(options, 1 << 62, 1 << 62)
    if &nghttp2_option_set_glitch_rate_limit is not NULL:
        # In-flight frames of the cancelled calls count as "glitches".
        nghttp2_option_set_glitch_rate_limit(options, 1 << 62, 1 << 62)
    if &nghttp2_option_set_no_rfc9113_leading_and_trailing_ws_validation is not NULL:
        # gRPC allows leading and trailing spaces in values.
        nghttp2_option_set_no_rfc9113_leading_and_trailing_ws_validation(options, 1)
    return options


cdef int _set_up() except -1:
    global _client_options, _server_options
    _RESPONSE[0] = _constant(b":status", 7, b"200", 3)
    _RESPONSE[1] = _constant(b"content-type", 12, b"application/grpc", 16)
    _STATUS_OK[0] = _constant(b"grpc-status", 11, b"0", 1)
    _NOT_GRPC[0] = _constant(b":status", 7, b"415", 3)
    if nghttp2_session_callbacks_new(&_callbacks):
        raise MemoryError
    _client_options, _server_options = _new_options(), _new_options()
    nghttp2_option_set_no_http_messaging(_server_options, 1)
    nghttp2_session_callbacks_set_on_begin_headers_callback(_callbacks, _on_begin_headers)
    nghttp2_session_callbacks_set_on_header_callback(_callbacks, _on_header)
    nghttp2_session_callbacks_set_on_data_chunk_recv_callback(_callbacks, _on_data)
    nghttp2_session_callbacks_set_on_frame_recv_callback(_callbacks, _on_frame)
    nghttp2_session_callbacks_set_on_frame_send_callback(_callbacks, _on_sent)
    nghttp2_session_callbacks_set_on_frame_not_send_callback(_callbacks, _on_not_sent)
    nghttp2_session_callbacks_set_on_stream_close_callback(_callbacks, _on_close)
    return 0


_set_up()

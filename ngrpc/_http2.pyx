# cython: language_level=3, boundscheck=False, wraparound=False, initializedcheck=False
"""HTTP/2 and gRPC's message framing, based on nghttp2. Has no sockets and no event loop.

A Connection takes received bytes, and returns the bytes to send. A Stream is one call on it: it joins DATA
frames to messages, and cuts messages into DATA frames as the other side's windows allow.

This file reads from top to bottom: nghttp2's interface, Stream, Connection, buffers and headers, and the
callbacks that nghttp2 calls.

Unread data of a slow reader is limited by its stream's window, which opens again only when messages are taken.
The connection's window opens at once, so that one slow stream never stops the others. `held_bytes_max` limits
the received data of all streams together: a stream that exceeds it is refused.

nghttp2 sends the first DATA frame of any new stream before a further frame of a *started* one. On a congested
connection, small calls would starve all long streams and large responses. So first frames earn credit for the
started streams that wait, and with enough credit a server postpones first frames until that is spent.

A server checks the form of requests itself (RFC 9113, section 8). nghttp2's checks can only be turned off all
together, and they refuse an :authority that some released clients send, and that other servers ignore.

Names that end in _bytes are sizes in memory or on the wire. Python exceptions cannot pass through nghttp2:
callbacks store the first one, and `receive` or `output` raises it as the cause of a ConnectionFault.

nghttp2 refers to a Stream by its address, from its first header until `_on_close`. Connection.streams keeps it
alive for that long.
"""
cimport cython
from collections import deque

from cpython.pyport cimport PY_SSIZE_T_MAX

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.mem cimport PyMem_Free, PyMem_Malloc, PyMem_Realloc
from cpython.object cimport PyObject
from libc.stdint cimport int32_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcmp, memcpy, strlen


cdef extern from *:
    """
    #ifdef __APPLE__
    #include <malloc/malloc.h>
    #define malloc_usable_size malloc_size
    #else
    #include <malloc.h>
    #endif
    """
    size_t malloc_usable_size(void*) noexcept


cdef extern from "Python.h":
    # A bytes object that is still being filled: nobody else has a reference to it, so its size may change.
    PyObject* _new_bytes "PyBytes_FromStringAndSize"(const char*, Py_ssize_t) except NULL
    int _resize_bytes "_PyBytes_Resize"(PyObject**, Py_ssize_t) except -1
    void Py_XDECREF(PyObject*)


cdef extern from "nghttp2/nghttp2.h":
    ctypedef struct nghttp2_session:
        pass
    ctypedef struct nghttp2_option:
        pass
    ctypedef struct nghttp2_session_callbacks:
        pass
    ctypedef struct nghttp2_frame_hd:
        int32_t stream_id
        uint8_t type
        uint8_t flags
    ctypedef struct nghttp2_goaway:
        int32_t last_stream_id
        uint32_t error_code
        uint8_t* opaque_data
        size_t opaque_data_len
    ctypedef struct nghttp2_ping:
        uint8_t opaque_data[8]
    ctypedef union nghttp2_frame:
        nghttp2_frame_hd hd
        nghttp2_goaway goaway
        nghttp2_ping ping
    ctypedef struct nghttp2_nv:
        uint8_t* name
        uint8_t* value
        size_t namelen
        size_t valuelen
        uint8_t flags
    ctypedef union nghttp2_data_source:
        void* ptr
    ctypedef ssize_t (*nghttp2_data_source_read_callback)(
        nghttp2_session*, int32_t, uint8_t*, size_t, uint32_t*, nghttp2_data_source*, void*
    ) noexcept
    ctypedef struct nghttp2_data_provider:
        nghttp2_data_source source
        nghttp2_data_source_read_callback read_callback
    ctypedef struct nghttp2_settings_entry:
        int32_t settings_id
        uint32_t value

    int nghttp2_option_new(nghttp2_option**)
    void nghttp2_option_set_no_auto_ping_ack(nghttp2_option*, int)
    void nghttp2_option_set_no_auto_window_update(nghttp2_option*, int)
    void nghttp2_option_set_no_closed_streams(nghttp2_option*, int)
    void nghttp2_option_set_no_http_messaging(nghttp2_option*, int)
    void nghttp2_option_set_max_send_header_block_length(nghttp2_option*, size_t)

    int nghttp2_session_callbacks_new(nghttp2_session_callbacks**)
    void nghttp2_session_callbacks_set_on_begin_headers_callback(
        nghttp2_session_callbacks*, int (*)(nghttp2_session*, const nghttp2_frame*, void*) noexcept)
    void nghttp2_session_callbacks_set_on_header_callback(
        nghttp2_session_callbacks*,
        int (*)(nghttp2_session*, const nghttp2_frame*, const uint8_t*, size_t, const uint8_t*, size_t, uint8_t,
                void*) noexcept)
    void nghttp2_session_callbacks_set_on_data_chunk_recv_callback(
        nghttp2_session_callbacks*,
        int (*)(nghttp2_session*, uint8_t, int32_t, const uint8_t*, size_t, void*) noexcept)
    void nghttp2_session_callbacks_set_on_frame_recv_callback(
        nghttp2_session_callbacks*, int (*)(nghttp2_session*, const nghttp2_frame*, void*) noexcept)
    void nghttp2_session_callbacks_set_on_frame_send_callback(
        nghttp2_session_callbacks*, int (*)(nghttp2_session*, const nghttp2_frame*, void*) noexcept)
    void nghttp2_session_callbacks_set_on_frame_not_send_callback(
        nghttp2_session_callbacks*, int (*)(nghttp2_session*, const nghttp2_frame*, int, void*) noexcept)
    void nghttp2_session_callbacks_set_on_stream_close_callback(
        nghttp2_session_callbacks*, int (*)(nghttp2_session*, int32_t, uint32_t, void*) noexcept)

    ctypedef struct nghttp2_mem:
        void* mem_user_data
        void* (*malloc)(size_t, void*) noexcept
        void (*free)(void*, void*) noexcept
        void* (*calloc)(size_t, size_t, void*) noexcept
        void* (*realloc)(void*, size_t, void*) noexcept

    int nghttp2_session_server_new3(
        nghttp2_session**, const nghttp2_session_callbacks*, void*, const nghttp2_option*, nghttp2_mem*)
    int nghttp2_session_client_new3(
        nghttp2_session**, const nghttp2_session_callbacks*, void*, const nghttp2_option*, nghttp2_mem*)
    void nghttp2_session_del(nghttp2_session*)
    ssize_t nghttp2_session_mem_recv(nghttp2_session*, const uint8_t*, size_t)
    ssize_t nghttp2_session_mem_send(nghttp2_session*, const uint8_t**)
    int nghttp2_session_want_read(nghttp2_session*)
    int nghttp2_session_want_write(nghttp2_session*)
    int nghttp2_session_consume_connection(nghttp2_session*, size_t)
    int nghttp2_session_consume_stream(nghttp2_session*, int32_t, size_t)
    int nghttp2_session_set_local_window_size(nghttp2_session*, uint8_t, int32_t, int32_t)
    int nghttp2_session_set_stream_user_data(nghttp2_session*, int32_t, void*)
    void* nghttp2_session_get_stream_user_data(nghttp2_session*, int32_t)
    int nghttp2_session_resume_data(nghttp2_session*, int32_t)
    int32_t nghttp2_session_get_remote_window_size(nghttp2_session*)
    int nghttp2_session_get_last_proc_stream_id(nghttp2_session*)
    uint32_t nghttp2_session_get_next_stream_id(nghttp2_session*)
    uint32_t nghttp2_session_get_remote_settings(nghttp2_session*, int)
    int nghttp2_session_terminate_session(nghttp2_session*, uint32_t)
    int nghttp2_submit_shutdown_notice(nghttp2_session*)
    int nghttp2_submit_goaway(nghttp2_session*, uint8_t, int32_t, uint32_t, const uint8_t*, size_t)
    int nghttp2_submit_settings(nghttp2_session*, uint8_t, const nghttp2_settings_entry*, size_t)
    int nghttp2_submit_ping(nghttp2_session*, uint8_t, const uint8_t*)
    int nghttp2_submit_rst_stream(nghttp2_session*, uint8_t, int32_t, uint32_t)
    int nghttp2_submit_response(
        nghttp2_session*, int32_t, const nghttp2_nv*, size_t, const nghttp2_data_provider*)
    int32_t nghttp2_submit_request(
        nghttp2_session*, const void*, const nghttp2_nv*, size_t, const nghttp2_data_provider*, void*)
    int nghttp2_submit_trailer(nghttp2_session*, int32_t, const nghttp2_nv*, size_t)
    int nghttp2_check_header_name(const uint8_t*, size_t)
    int nghttp2_check_header_value(const uint8_t*, size_t)
    const char* nghttp2_strerror(int)
    const char* nghttp2_http2_strerror(uint32_t)

    int NGHTTP2_ERR_BAD_CLIENT_MAGIC
    int NGHTTP2_ERR_CALLBACK_FAILURE
    int NGHTTP2_ERR_DEFERRED
    int NGHTTP2_ERR_TEMPORAL_CALLBACK_FAILURE
    int NGHTTP2_DATA
    int NGHTTP2_HEADERS
    int NGHTTP2_SETTINGS
    int NGHTTP2_PING
    int NGHTTP2_GOAWAY
    int NGHTTP2_FLAG_NONE
    int NGHTTP2_FLAG_ACK
    int NGHTTP2_FLAG_END_STREAM
    int NGHTTP2_DATA_FLAG_EOF
    int NGHTTP2_DATA_FLAG_NO_END_STREAM
    int NGHTTP2_NV_FLAG_NONE
    int NGHTTP2_NV_FLAG_NO_COPY_NAME
    int NGHTTP2_NV_FLAG_NO_COPY_VALUE
    int NGHTTP2_SETTINGS_ENABLE_PUSH
    int NGHTTP2_SETTINGS_MAX_CONCURRENT_STREAMS
    int NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE
    int NGHTTP2_SETTINGS_MAX_HEADER_LIST_SIZE


cdef extern from *:
    """
    /* Releases without these functions do not have these limits either. */
    void nghttp2_option_set_stream_reset_rate_limit(nghttp2_option*, uint64_t, uint64_t);
    void nghttp2_option_set_no_rfc9113_leading_and_trailing_ws_validation(nghttp2_option*, int);
    #pragma weak nghttp2_option_set_stream_reset_rate_limit
    #pragma weak nghttp2_option_set_no_rfc9113_leading_and_trailing_ws_validation
    """
    void nghttp2_option_set_stream_reset_rate_limit(nghttp2_option*, uint64_t, uint64_t)
    void nghttp2_option_set_no_rfc9113_leading_and_trailing_ws_validation(nghttp2_option*, int)


NO_ERROR = 0x0
PROTOCOL_ERROR = 0x1
INTERNAL_ERROR = 0x2
REFUSED_STREAM = 0x7
CANCEL = 0x8
ENHANCE_YOUR_CALM = 0xB
INADEQUATE_SECURITY = 0xC

cdef enum:
    PREFIX_BYTES = 5  # of each message: whether it is compressed, and its length
    MESSAGE_BYTES_MAX = 0xFFFFFFFF  # the largest length that the prefix can hold
    MESSAGE_OVERHEAD_BYTES = 48  # what Python adds to a message in memory
    HEADER_OVERHEAD_BYTES = 32  # for each pair, as HTTP/2 counts
    READ_AHEAD_BYTES = 65536  # unread messages of a stream, beyond which its window stays closed
    LITTLE_HELD_BYTES = 65536  # every connection may have this, so that small calls always get through
    CREDIT_PER_BYTE = 4  # so started streams may take four fifths of a congested connection
    CREDIT_BYTES_MAX = 262144  # a new call waits for about this much of them at a time
    LITTLE_UNSENT_BYTES = 32768  # below this, a waiting writer may continue
    RECENT_PAIRS_MAX = 8
    RECENT_VALUE_BYTES_MAX = 256
    LAST_STREAM_ID = 0x7FFFFFFF  # of a client
    SENT_HEADER_BYTES_MAX = 1048576  # the other side has a limit of its own, and can say which

    # Bits for the headers that a request has had.
    METHOD = 1
    PATH = 2
    SCHEME = 4
    AUTHORITY = 8
    REGULAR = 16  # any that is not a pseudo-header
    CONTENT_LENGTH = 32

    # gRPC's status codes for received data that cannot be accepted.
    RESOURCE_EXHAUSTED = 8
    INTERNAL = 13


class ConnectionFault(Exception):
    """The other side violated the protocol, or the connection cannot continue."""


class NotHttp2(ConnectionFault):
    """The connection did not begin with HTTP/2."""


class Compressed(bytes):
    """A compressed message."""


cdef nghttp2_session_callbacks* _callbacks
cdef nghttp2_option* _client_options
cdef nghttp2_option* _server_options

cdef nghttp2_nv _RESPONSE[2]
cdef nghttp2_nv _STATUS_OK[1]
cdef nghttp2_nv _NOT_GRPC[1]
cdef const uint8_t* _LEAVING = b"leaving."
"""The content of a ping. Its answer shows that the other side knows that we are leaving."""
cdef const uint8_t* _BDP_PING = b"\x02\x04\x10\x10\x09\x0e\x07\x07"
"""The content of the pings with which grpc-go estimates the bandwidth-delay product."""


cdef nghttp2_nv _constant(const char* name, size_t name_bytes, const char* value, size_t value_bytes) noexcept:
    """Return a constant header, which nghttp2 need not copy."""
    cdef nghttp2_nv pair
    pair.name, pair.value = <uint8_t*>name, <uint8_t*>value
    pair.namelen, pair.valuelen = name_bytes, value_bytes
    pair.flags = NGHTTP2_NV_FLAG_NO_COPY_NAME | NGHTTP2_NV_FLAG_NO_COPY_VALUE
    return pair


@cython.no_gc_clear  # Its methods rely on `connection` while anything can call them.
@cython.freelist(64)
cdef class Stream:
    """This side of one call. Its Connection makes it, and returns it from `take_news` when it has changed."""

    cdef readonly Connection connection
    cdef readonly int32_t id
    cdef public object call
    """The object that handles this stream. Not used here."""

    cdef readonly bytes method
    """Of HTTP, if it is not POST, which gRPC uses."""
    cdef readonly bytes path
    cdef readonly bytes timeout
    """The header grpc-timeout, unparsed."""
    cdef readonly bytes encoding
    """The header grpc-encoding."""
    cdef readonly bint is_grpc
    """Whether the header content-type is that of gRPC. If not, a server takes the data as they come, and a
    client drops them: they are the error page of a proxy."""
    cdef readonly list headers
    """The other headers, except for those that only HTTP needs."""
    cdef readonly list trailers
    """The headers after the messages, if there were any."""
    cdef readonly bint is_begun
    """Whether the headers have arrived."""
    cdef readonly bint is_ended
    """Whether the other side has sent everything, or this side needs no more."""
    cdef readonly bint is_closed
    cdef readonly uint32_t error_code
    """Why it was closed, or 0 if both sides ended normally."""
    cdef readonly str fault
    """Why received data cannot be accepted, or None."""
    cdef readonly int fault_status
    """The status code for `fault`."""
    cdef readonly bint is_answering
    """Whether this side has sent its headers."""
    cdef readonly bint is_answered
    """Whether this side will send no more."""
    cdef public bint wants_room
    """Set this to be told when little is unsent."""
    cdef readonly Py_ssize_t unsent_bytes
    cdef Py_ssize_t held_bytes, unread_bytes, owed_bytes, header_bytes
    cdef int seen_headers
    cdef Py_ssize_t missing_bytes  # of a request with a content-length

    # The message that is being received.
    cdef uint8_t prefix[5]
    cdef int prefix_got
    cdef PyObject* body
    cdef Py_ssize_t body_need, body_got, body_room

    # The first message of both queues is separate: most calls have one message each way, and need no deque.
    cdef object first, more  # received messages that were not taken yet
    cdef object sending, waiting  # messages to send
    cdef Py_ssize_t sent_of_first  # its prefix included
    cdef Py_ssize_t prefix_bytes  # of each message to send
    cdef _Pairs request  # a client's headers, until they are given to nghttp2
    cdef _Pairs last_words  # a server's trailers, unless they are those of OK
    cdef bint is_listed, is_deferred, is_trailing, is_reset, is_started

    def __init__(self):
        raise TypeError("a Stream is made by its Connection")

    def __dealloc__(self):
        Py_XDECREF(self.body)

    def take(self):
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

    def send(self, message):
        """Queue a message, bytes or Compressed. On a server the first one is preceded by the response's headers."""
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

    def begin(self, list headers):
        """On a server: send the response's headers, which are `headers` and gRPC's own."""
        cdef _Pairs pairs = _Pairs(headers, 2)
        pairs.pairs[0], pairs.pairs[1] = _RESPONSE[0], _RESPONSE[1]
        self._begin(pairs)

    def begin_plain(self, list headers):
        """On a server: answer a request that is not gRPC. Its headers are `headers`, and what is sent is its
        body."""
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

    def finish(self, list trailers=None):
        """End this side. On a server `trailers` contain the status; without them it is OK."""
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
        """On a server: answer a client that does not speak gRPC with an HTTP error."""
        if not (self.is_closed or self.is_answered or self.is_answering or self.connection.session is NULL):
            self.is_answered = self.is_answering = True
            _check(nghttp2_submit_response(self.connection.session, self.id, _NOT_GRPC, 1, NULL))
            self.connection._note_output()

    def reset(self, uint32_t error_code):
        """Cancel the stream at once."""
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
        """Make nghttp2 ask for data: first by sending the headers, later by resuming the stream."""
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
        self.connection.memory.used_bytes += size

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
        """Join received data to messages."""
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
                    # Whoever reads this must see which side has refused: a large answer is one to a call that
                    # was carried out.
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
        """Allocate memory for what has arrived of a message, not for the length in its prefix."""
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
        return self._list()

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
            self._refuse(RESOURCE_EXHAUSTED, "too much that came on this connection waits to be read")
        elif not connection.memory.allows(connection.held_bytes):
            self._refuse(RESOURCE_EXHAUSTED, "too much that came to this server waits to be read")
        return 0

    cdef bint _admits_header(self, const uint8_t* name, size_t name_bytes, const uint8_t* value,
                             size_t value_bytes) noexcept:
        """On a server: whether the request may have this header next."""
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
        """On a server: whether the request is well-formed after a DATA or HEADERS frame."""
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
        elif name[0] != 58 or (name_bytes == 7 and memcmp(name, b":status", 7) == 0):  # a colon: HTTP's own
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


cdef class Memory:
    """The memory of several connections with a common limit.

    Each may have a quarter of what is free. So many greedy ones together never reach the limit, and there is
    always something left for another one.
    """

    cdef readonly Py_ssize_t used_bytes
    cdef readonly Py_ssize_t bytes_max

    def __cinit__(self, Py_ssize_t bytes_max):
        self.bytes_max = bytes_max

    cdef inline bint allows(self, Py_ssize_t size) noexcept:
        """Whether one connection may have `size` bytes."""
        return size <= LITTLE_HELD_BYTES or size <= (self.bytes_max - self.used_bytes) // 4


@cython.no_gc_clear
cdef class Connection:
    """One HTTP/2 connection, without its socket."""

    cdef nghttp2_session* session
    cdef readonly bint is_client
    cdef readonly dict streams
    """The open ones, by their id."""
    cdef readonly dict waiting
    """A client's streams that wait until the server allows more at a time, in their order. nghttp2 would keep
    those that were given up, and look through all of them each time."""
    cdef readonly bint is_ready
    """Whether the other side's settings have arrived."""
    cdef readonly bint is_leaving
    """Whether no new streams can be opened on this connection."""
    cdef readonly str goodbye
    """The reason that the other side gave when it left."""
    cdef readonly Py_ssize_t held_bytes
    """Received data in memory: headers, messages that were not taken, and parts of messages."""
    cdef readonly Py_ssize_t unsent_bytes
    cdef readonly Py_ssize_t queued_bytes
    """On a server: what nghttp2 has allocated since the connection began, for frames to send, open streams, and
    known headers."""
    cdef readonly Py_ssize_t queued_count
    """On a server: how many streams have data to send, and have sent none yet."""
    cdef readonly Py_ssize_t started_count
    """On a server: how many streams have ever sent data."""
    cdef Py_ssize_t open_started_count, started_unsent_bytes, credit_bytes
    cdef dict postponed  # the streams whose first frame waits until the credit is spent, in their order
    cdef readonly Memory memory
    cdef readonly Py_ssize_t sent_bytes
    """The size of everything that `output` has returned."""
    cdef readonly Py_ssize_t message_bytes_max
    cdef readonly Py_ssize_t header_bytes_max
    cdef readonly Py_ssize_t held_bytes_max
    cdef public object on_output
    """Called when there is something to send for the first time since the last call of `output`. May be None."""
    cdef public bint is_output_due
    """Whether `on_output` was called, or need not be."""
    cdef public object on_bdp_ping
    """Called when grpc-go's BDP ping arrives, which then waits for `ack_bdp_ping`. May be None."""
    cdef bint owes_bdp_ack
    cdef list news
    cdef object error
    cdef bint is_busy  # nghttp2 is running, and must not be called by a callback
    # Calls on a connection usually have the same headers. Reuse the objects.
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
            self.memory.used_bytes -= self.held_bytes + self.unsent_bytes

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
        """Whether too much data is in memory to begin anything new."""
        cdef Py_ssize_t size = self.held_bytes + self.unsent_bytes + self.queued_bytes
        return size > self.held_bytes_max or not self.memory.allows(size)

    @property
    def unstarted_count(self):
        """On a server: how many open streams have sent no data yet."""
        return len(self.streams) - self.open_started_count

    def receive(self, bytes data not None):
        """Process received data. Return the streams that have changed. Raises ConnectionFault."""
        if self.session is NULL:
            return ()
        self._enter()
        cdef ssize_t code = nghttp2_session_mem_recv(
            self.session, <const uint8_t*>PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))
        self._exit(code)
        return self.take_news()

    def output(self, size_t bytes_max=262144):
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
        except BaseException as error:  # what nghttp2 has given away is lost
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

    def take_news(self):
        """Return the streams that have changed since the last time."""
        cdef Stream stream
        news = self.news
        if not news:
            return ()
        self.news = []
        for stream in news:
            stream.is_listed = False
        return news

    def open(self, list headers):
        """On a client: open a stream with exactly these headers. If the server allows no more at a time, it
        waits for its turn. Raises ConnectionFault."""
        cdef Stream stream = _new_stream(self)
        stream.request = _Pairs(headers, 0)
        stream.is_answering = True
        # Only now, since garbage collection may have closed the connection.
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
        """Give a stream to nghttp2."""
        cdef nghttp2_data_provider provider
        cdef _Pairs request = stream.request
        provider.source.ptr = <void*>stream
        provider.read_callback = _on_read
        stream.request = None
        stream.id = nghttp2_submit_request(
            self.session, NULL, request.pairs, request.count, &provider, <void*>stream)
        _check(stream.id)
        if nghttp2_session_get_next_stream_id(self.session) > LAST_STREAM_ID:
            self.leave()  # its numbers are used up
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
        """This connection opens no more streams. Those that wait can be opened on another one."""
        waiting, self.waiting = self.waiting, {}
        for stream in waiting:
            (<Stream>stream)._end(REFUSED_STREAM)
        return 0

    def ping(self):
        """Send a ping. Any received data counts as an answer."""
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
        """Answer the ping that `on_bdp_ping` has reported."""
        if self.owes_bdp_ack and self.session is not NULL:
            self.owes_bdp_ack = False
            nghttp2_submit_ping(self.session, NGHTTP2_FLAG_ACK, _BDP_PING)
            self._note_output()

    def leave(self):
        """Accept and open no new streams, and tell the other side. Open streams continue."""
        if self.session is not NULL:
            self.is_leaving = True
            nghttp2_submit_goaway(
                self.session, NGHTTP2_FLAG_NONE, nghttp2_session_get_last_proc_stream_id(self.session),
                NO_ERROR, NULL, 0)
            self._note_output()

    def announce_leave(self):
        """On a server: announce that new streams will be refused. Accept them until the other side must have
        received this."""
        if self.session is not NULL:
            nghttp2_submit_shutdown_notice(self.session)
            nghttp2_submit_ping(self.session, NGHTTP2_FLAG_NONE, _LEAVING)
            self._note_output()

    def terminate(self, uint32_t error_code):
        """End the connection. `output` returns the last frames."""
        if self.session is not NULL:
            self.is_leaving = True
            nghttp2_session_terminate_session(self.session, error_code)
            self._note_output()

    def close(self):
        """Call this when the socket is closed. Return all streams that were open, and others that have changed."""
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
        """Return the object of a header that was also at this position the last time, else None."""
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


cdef class _Buffer:
    """Memory in which `output` collects frames."""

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
"""Shared by all connections. Otherwise each would keep the memory of its largest output."""


cdef _Buffer _take_buffer():
    """Return the spare buffer, or a new one if it is in use. Garbage collection may run other code meanwhile."""
    global _spare_buffer
    buffer, _spare_buffer = _spare_buffer, None
    return _Buffer() if buffer is None else buffer


cdef void _return_buffer(_Buffer buffer) noexcept:
    global _spare_buffer
    _spare_buffer = buffer


cdef class _Pairs:
    """Headers in the form that nghttp2 needs, after `reserved` free places."""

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
    """Return 0 for one that no request has."""
    return (METHOD * _equals(name, size, b":method") | PATH * _equals(name, size, b":path")
            | SCHEME * _equals(name, size, b":scheme") | AUTHORITY * _equals(name, size, b":authority"))


cdef bint _is_connection_header(const uint8_t* name, size_t size) noexcept:
    """Whether a header belongs only to HTTP/1."""
    return (_equals(name, size, b"connection") or _equals(name, size, b"keep-alive")
            or _equals(name, size, b"proxy-connection") or _equals(name, size, b"transfer-encoding")
            or _equals(name, size, b"upgrade"))


cdef bint _is_word(const uint8_t* value, size_t size) noexcept:
    """Whether a value is not empty, and has no white space."""
    cdef size_t at
    for at in range(size):
        if value[at] <= 32:
            return False
    return size > 0


cdef Py_ssize_t _decimal(const uint8_t* digits, size_t size) noexcept:
    """Return the value of a decimal number, or -1 if it is none or is too large."""
    cdef Py_ssize_t number = 0
    cdef size_t at
    for at in range(size):
        if not 48 <= digits[at] <= 57 or number >= PY_SSIZE_T_MAX // 10:
            return -1
        number = 10 * number + digits[at] - 48
    return number if size else -1


cdef inline int _check(int code) except -1:
    if code < 0:
        raise ConnectionFault(nghttp2_strerror(code).decode())
    return 0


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
    if data is not NULL:  # it is in every second call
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
    """A DATA or HEADERS frame has arrived completely."""
    if not stream.connection.is_client and not stream._admits_frame(frame):
        stream.reset(PROTOCOL_ERROR)
        return 0
    if frame.hd.type == NGHTTP2_HEADERS and not stream.is_begun:
        if stream.connection.is_client and not frame.hd.flags & NGHTTP2_FLAG_END_STREAM:
            if stream.headers and stream.headers[0][1][:1] == b"1":
                stream.headers = []  # an interim response: the real one follows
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
    """A server that has answered does not need the rest of the request, and tells the client."""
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
    """If a response's headers are too large to be sent, reset the stream, so that the client does not wait."""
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
    """Copy as much of the queued messages, each with its prefix, as fits."""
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
        # When a server is slow, thousands of honest clients' calls are given up at once. Each reset stops the
        # work for its call, so it costs no more than the call did.
        nghttp2_option_set_stream_reset_rate_limit(options, 1 << 62, 1 << 62)
    if &nghttp2_option_set_no_rfc9113_leading_and_trailing_ws_validation is not NULL:
        # gRPC allows spaces at the ends of values.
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

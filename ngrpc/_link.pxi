# Part of _http2.pyx: moves bytes between a Connection and an asyncio transport.

@cython.nonecheck(True)
cdef class LinkBase:
    """The part of ngrpc.rpc.link.Link that runs for each message. It calls Link's `begin_call`,
    `call_failed`, `end` and `connection_lost`."""

    cdef readonly Connection http2
    cdef readonly object loop
    cdef public object transport
    cdef public bint is_ending
    cdef readonly bint is_blocked
    """Whether the socket's buffer is full."""
    cdef readonly bint is_reading_paused
    """Whether reading is paused until the peer has read some of our output."""
    cdef readonly Py_ssize_t received_bytes
    cdef public double last_received_s
    cdef public object pinged_s
    """The time of the last ping, or None if anything has been received since."""
    cdef Py_ssize_t write_bytes, flush_bytes_max

    def __init__(self, Connection http2 not None, loop, Py_ssize_t write_bytes, Py_ssize_t flush_bytes_max):
        self.http2, self.loop = http2, loop
        self.write_bytes, self.flush_bytes_max = write_bytes, flush_bytes_max
        self.last_received_s = loop.time()
        http2.on_output = self.flush_soon

    # Receiving ------------------------------------------------------------------------------------

    def data_received(self, bytes data not None):
        self.last_received_s = self.loop.time()
        self.received_bytes += len(data)
        self.pinged_s = None
        self.http2.is_output_due = True  # everything is sent at the end of this method
        try:
            changed = self.http2.receive(data)
        except ConnectionFault as fault:
            self.end(str(fault))
            return
        self.notify(changed)
        self.flush()
        if self.is_blocked and self.http2.is_full and self.transport is not None:
            # Each further request would queue another response that the peer is not reading.
            self.is_reading_paused = True
            self.transport.pause_reading()

    cpdef notify(self, changed):
        """Notify the calls of the changed streams. An exception in one call must not affect the others."""
        cdef Stream stream
        for stream in changed:
            try:
                if stream.call is not None:
                    if stream._deliver():
                        stream.call.wake()
                elif not (self.http2.is_client or stream.is_closed or stream.is_answered):
                    self.begin_call(stream)
            except Exception as error:
                self.call_failed(stream, error)

    # Sending --------------------------------------------------------------------------------------

    def pause_writing(self):
        self.is_blocked = True

    def resume_writing(self):
        self.is_blocked = False
        if self.is_reading_paused and self.transport is not None:
            self.is_reading_paused = False
            self.transport.resume_reading()
        self.flush()

    def has_room(self, Stream stream not None, Py_ssize_t unsent_bytes_max):
        """Return whether `stream` can still send and has at most `unsent_bytes_max` unsent bytes."""
        if self.is_ending or stream.is_closed or stream.is_answered:
            return False
        return stream.unsent_bytes <= unsent_bytes_max

    def send_now(self, Stream stream not None, message):
        """Send a message without waiting for the end of this event loop iteration."""
        self.http2.is_output_due = True
        try:
            stream.send(message)
        finally:
            self.flush()

    def answer(self, Stream stream not None, response, list trailers=None):
        """On a server: send a unary response and finish the call. If the connection has no other call or
        pending output to coalesce with, write immediately."""
        cdef Connection http2 = self.http2
        cdef bint is_alone = not http2.is_output_due and len(http2.streams) == 1
        if is_alone:
            http2.is_output_due = True
        try:
            stream.send(response)
            stream.finish(trailers)
        finally:
            if is_alone:
                self.flush()

    def flush_soon(self):
        """Send at the end of this event loop iteration."""
        self.loop.call_soon(self.flush)

    cpdef flush(self):
        """Send as much as the socket accepts, spreading large output over several event loop iterations."""
        cdef Py_ssize_t sent_bytes = 0
        transport = self.transport
        if transport is None or self.is_ending:
            return
        try:
            while not (self.is_blocked or self.is_ending) and (size := self.write_output()):
                sent_bytes += size
                if sent_bytes >= self.flush_bytes_max:
                    self.flush_soon()
                    break
        except ConnectionFault as fault:
            self.end(str(fault))
            return
        if self.http2.news:
            self.notify(self.http2.take_news())
        if self.http2.is_over:
            self.is_ending = True
            transport.close()

    cpdef Py_ssize_t write_output(self) except -1:
        """Write any pending output to the socket once, and return its size. Raises ConnectionFault."""
        cdef bytes data = self.http2.output(self.write_bytes)
        if data:
            try:
                self.transport.write(data)
            except RuntimeError as error:
                # If a dial or an accept is cancelled just after `connection_made`, uvloop closes the
                # transport without calling `connection_lost`, and `is_closing()` stays false.
                self.is_ending = True
                self.loop.call_soon(self.connection_lost, error)
        return len(data)

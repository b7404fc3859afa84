"""The simulated network, behind as much of `socket` and of asyncio's transports as the product uses."""

import asyncio
import errno
import re
import socket
from collections import deque

from tests.cluster_simulator.world.loop import PROCESS, VirtualLoop
from tests.cluster_simulator.world.network import FIN, RESET, Network


def address_of(host):
    """Resolve a machine's name: n1 is 127.0.1.1."""
    return re.sub(r"^n(?=\d+$)", "127.0.1.", host)


def getaddrinfo(host, port, *_, **__):
    return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (address_of(host), int(port or 0)))]


class Socket:
    def __init__(self, *_, endpoint=None):
        self.endpoint, self.on_readable = endpoint, None
        self._process, self._name, self._backlog = PROCESS.get(), None, deque()
        self._listeners = self._process.loop.network.listeners

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def setsockopt(self, *_):
        pass

    setblocking = setsockopt

    def fileno(self):
        return -1

    def getsockname(self):
        return self._name

    def getpeername(self):
        return self.endpoint.other.address, self.endpoint.port

    def bind(self, name):
        if name[0] != self._process.address:
            raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
        if name in self._listeners:
            raise OSError(errno.EADDRINUSE, "Address already in use")
        self._name = name

    def listen(self, backlog):
        self._listeners[self._name] = self
        self._process.resources[self] = self.close

    def enqueue(self, endpoint):
        endpoint.belong_to(self._process)
        self._backlog.append(endpoint)
        self._process.call_soon(self.report_backlog)

    def report_backlog(self):
        while self._backlog and self.on_readable:
            self.on_readable()

    def accept(self):
        if not self._backlog:
            raise BlockingIOError
        accepted = Socket(endpoint=self._backlog.popleft())
        return accepted, accepted.getpeername()

    def close(self):
        self._process.resources.pop(self, None)
        if self._listeners.get(self._name) is self:
            del self._listeners[self._name]
        while self._backlog:
            self._backlog.pop().reset()
        if self.endpoint is not None:
            self.endpoint.close()


class Transport(asyncio.Transport):
    def __init__(self, connected, protocol):
        super().__init__({"socket": connected, "peername": connected.getpeername()})
        self._endpoint, self._protocol = connected.endpoint, protocol
        self._high_bytes, self._is_closing = 64 << 10, False
        self.resume_reading()

    def set_protocol(self, protocol):
        self._protocol = protocol

    def set_write_buffer_limits(self, high, low=None):
        self._high_bytes = high

    def get_write_buffer_size(self):
        return self._endpoint.overflow_bytes

    def write(self, data):
        endpoint = self._endpoint
        if not endpoint.is_closed:
            endpoint.send(bytes(data))
            if endpoint.overflow_bytes > self._high_bytes and not endpoint.on_sent:
                endpoint.on_sent = self._resume_writing
                self._protocol.pause_writing()

    def _resume_writing(self):
        if self._endpoint.on_sent and self._endpoint.overflow_bytes <= self._high_bytes // 4:
            self._endpoint.on_sent = None
            self._protocol.resume_writing()

    def can_write_eof(self):
        return True

    def write_eof(self):
        self._endpoint.send(FIN)

    def pause_reading(self):
        self._endpoint.on_received = None

    def resume_reading(self):
        if not self._is_closing:
            self._endpoint.on_received = self._read
            self._endpoint.process.call_soon(self._read)

    def _read(self):
        received = self._endpoint.received
        while received and self._endpoint.on_received:
            chunks = []
            while received and isinstance(received[0], bytes):
                chunks.append(received.popleft())
            if chunks:
                self._protocol.data_received(b"".join(chunks))
            elif received.popleft() == RESET:
                self.abort(ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"))
            elif not self._protocol.eof_received():
                self.close()

    def is_closing(self):
        return self._is_closing

    def close(self, error=None):
        if not self._is_closing:
            self._is_closing = True
            self._endpoint.on_received = self._endpoint.on_sent = None
            self._endpoint.close()
            self._endpoint.process.call_soon(self._protocol.connection_lost, error)

    def abort(self, error=None):
        self._endpoint.reset()
        self.close(error)


class NetworkLoop(VirtualLoop):
    """A virtual loop with a network. It has no TLS."""

    def __init__(self):
        super().__init__()
        self.network = Network(self)

    def add_reader(self, listening, callback):
        listening.on_readable = callback
        self.call_soon(listening.report_backlog)

    def remove_reader(self, listening):
        listening.on_readable = None

    async def sock_connect(self, dialling, name):
        dialling.endpoint = await self.network.connect(PROCESS.get(), address_of(name[0]), name[1])

    async def create_connection(self, make_protocol, host, port, **_):
        await self.sock_connect(dialling := Socket(), (host, port))
        return await self.connect_accepted_socket(make_protocol, dialling)

    async def connect_accepted_socket(self, make_protocol, connected, **_):
        protocol = make_protocol()
        protocol.connection_made(transport := Transport(connected, protocol))
        return transport, protocol

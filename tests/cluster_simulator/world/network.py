"""TCP between simulated machines. A connection loses and reorders nothing, but a cut stalls it."""

import asyncio
import errno
import math
from collections import Counter, defaultdict, deque
from contextvars import Context

SEGMENT_BYTES = 8 << 10
"""The connections on a thin link take turns, with this much each."""
SOCKET_BUFFER_BYTES = 64 << 10
HEADER_BYTES = 64

SYN, SYN_ACK, FIN, RESET = "SYN", "SYN-ACK", "FIN", "RST"


class Link:
    """One direction between two machines."""

    def __init__(self):
        self.delay_s, self.bytes_per_s = 0.0005, math.inf
        self.free_s = 0.0


class Network:
    def __init__(self, loop):
        self.loop = loop
        self.links = defaultdict(Link)
        """By the addresses of sender and receiver."""
        self.listeners = {}
        """By address and port."""
        self.stalled = []
        """What to retry when a cut ends."""
        self.segments = 0
        self._cuts, self._kernel = Counter(), Context()

    def cut(self, routes):
        """Stall the connections that the first address of each pair dials to the second. Members send on the
        connections that they have dialled, so this cuts one way. Cuts may overlap."""
        self._cuts.update(routes)

    def heal(self, routes):
        self._cuts -= Counter(routes)
        stalled, self.stalled = self.stalled, []
        for retry in stalled:
            retry()

    def is_cut(self, route):
        return route in self._cuts

    def call_at(self, when_s, callback, *arguments):
        """Schedule work of the kernel, which goes on whatever happens to processes."""
        self.loop.call_at(when_s, callback, *arguments, context=self._kernel)

    async def connect(self, process, address, port):
        route = process.address, address
        near, far = (Endpoint(self, route, *each) for each in ((route, port), (route[::-1], port)))
        near.other, far.other = far, near
        near.belong_to(process)
        near.connected = self.loop.create_future()
        near.send(SYN)
        try:
            await near.connected
        except asyncio.CancelledError:
            near.reset()
            raise
        return near


class Endpoint:
    """The kernel's side of one end of a connection."""

    def __init__(self, network, route, direction, port):
        self._network, self._route, self._link = network, route, network.links[direction]
        self.address, self.port = direction[0], port
        self.other = self.process = self.connected = None
        self.received = deque()
        self.on_received = self.on_sent = None
        self.is_closed = False
        self._unsent, self._unsent_bytes = deque(), 0
        self._is_sending, self._arrival_s = False, 0.0

    @property
    def overflow_bytes(self):
        """What the socket's buffer would not have taken."""
        return max(0, self._unsent_bytes - SOCKET_BUFFER_BYTES)

    def belong_to(self, process):
        self.process = process
        process.resources[self] = self.reset

    def send(self, data):
        """Send bytes, or one of the flags."""
        self._unsent += (data[at : at + SEGMENT_BYTES] for at in range(0, len(data), SEGMENT_BYTES))
        self._unsent_bytes += len(data)
        if not self._is_sending:
            self._transmit()

    def close(self, flag=FIN):
        if not self.is_closed:
            self.is_closed = True
            self.process.resources.pop(self, None)
            self.send(flag)

    def reset(self):
        while self.overflow_bytes:
            self._unsent_bytes -= len(self._unsent.pop())
        self.close(RESET)

    def _transmit(self):
        network, link, now_s = self._network, self._link, self._network.loop.now_s
        self._is_sending = bool(self._unsent)
        if not self._is_sending:
            return
        if network.is_cut(self._route):
            network.stalled.append(self._transmit)
            return
        segments, size, is_thin = [], 0, link.bytes_per_s < math.inf
        while self._unsent and not (is_thin and size >= SEGMENT_BYTES):
            segments.append(self._unsent.popleft())
            size += len(segments[-1])
        self._unsent_bytes -= size
        network.segments += len(segments)
        link.free_s = max(link.free_s, now_s) + (size + HEADER_BYTES) / link.bytes_per_s
        self._arrival_s = max(self._arrival_s, link.free_s + link.delay_s)
        network.call_at(self._arrival_s, self.other._receive, segments)
        if self._unsent or size >= SEGMENT_BYTES:
            network.call_at(link.free_s, self._transmit)
        else:
            self._is_sending = False
        if self.on_sent:
            self.process.call_soon(self.on_sent)

    def _receive(self, segments):
        for segment in segments:
            if self.is_closed:
                if isinstance(segment, bytes):
                    self.send(RESET)
                return
            if self.process is None:
                self._answer_syn()
            elif self.connected is not None:
                self._finish_connecting(segment)
            else:
                self.received.append(segment)
        if self.on_received:
            self.process.call_soon(self.on_received)

    def _answer_syn(self):
        listener = self._network.listeners.get((self.address, self.port))
        self.is_closed = listener is None
        self.send(RESET if self.is_closed else SYN_ACK)
        if listener is not None:
            listener.enqueue(self)

    def _finish_connecting(self, flag):
        connected, self.connected = self.connected, None
        if connected.cancelled():
            return
        if flag == SYN_ACK:
            connected.set_result(None)
        else:
            self.reset()
            connected.set_exception(ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused"))

"""A client and a server that act at random."""

import random
from dataclasses import dataclass, field

from ngrpc import _http2
from ngrpc._http2 import Compressed, Connection, ConnectionFault, Stream
from tests.support.http2_client import REQUEST

SIZES = (0, 1, 4, 100, 5_000, 16_384, 70_000, 200_000)


@dataclass(eq=False)
class Call:
    """A stream with the messages sent on it. Index 0 is the client, 1 the server."""

    streams: list[Stream | None] = field(default_factory=lambda: [None, None])
    said: list[list[bytes]] = field(default_factory=lambda: [[], []])
    heard: list[list[bytes]] = field(default_factory=lambda: [[], []])
    is_reset: bool = False


class Walk:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        window = self.random.choice((1_000, 66_000, 1_000_000))
        settings = {"window_bytes": window, "connection_window_bytes": max(65_535, window), "streams_max": 20}
        self.ends = [Connection(True, **settings), Connection(False, **settings)]
        self.on_the_way = [b"", b""]
        """From the client, and from the server."""
        self.calls: list[Call] = []

    def carry(self, sender: int, size: int) -> None:
        """Take the output of one side, and pass `size` bytes of it to the other."""
        self.on_the_way[sender] += self.ends[sender].output(self.random.choice((1, 1_000, 1_000_000)))
        data, self.on_the_way[sender] = self.on_the_way[sender][:size], self.on_the_way[sender][size:]
        for stream in self.ends[1 - sender].receive(data):
            if sender == 0:
                self.calls[int(stream.headers[0][1])].streams[1] = stream

    def open(self) -> None:
        try:
            stream = self.ends[0].open([*REQUEST, (b"number", b"%d" % len(self.calls))])
        except ConnectionFault:
            return  # the server has left
        self.calls.append(Call([stream, None]))

    def step(self) -> None:
        side = self.random.randrange(2)
        action = self.random.random()
        if action < 0.4:
            self.carry(side, self.random.choice((1, 9, 30, 5_000, 100_000)))
        elif action < 0.5 or not self.calls:
            self.open()
        else:
            self.use(self.random.choice(self.calls[-10:]), side, action)

    def use(self, call: Call, side: int, action: float) -> None:
        stream = call.streams[side]
        if stream is None:
            return
        if action < 0.75:
            message = self.random.randbytes(self.random.choice(SIZES))
            if not stream.is_answered and not stream.is_closed:
                call.said[side].append(message)
            stream.send(Compressed(message) if action < 0.55 else message)
        elif action < 0.95:
            self.take(call, side)
        elif action < 0.99:
            self.finish(call, side)
        else:
            call.is_reset = True
            stream.reset(_http2.CANCEL)

    def finish(self, call: Call, side: int) -> None:
        stream = call.streams[side]
        if stream is not None:
            # A server that answers before the client has ended drops the rest of the requests.
            if side == 1 and not (call.streams[0] is not None and stream.is_ended):
                return
            stream.finish([(b"grpc-status", b"0")] if side else None)

    def take(self, call: Call, side: int) -> None:
        stream = call.streams[side]
        while stream is not None and (message := stream.take()) is not None:
            call.heard[side].append(message)

    def settle(self) -> None:
        """Deliver and read everything, and end all calls."""
        for _ in range(20_000):
            for side in range(2):
                self.carry(side, 10_000_000)
                for call in self.calls:
                    self.take(call, side)
                    self.finish(call, side)
            if not any(end.streams or end.waiting for end in self.ends):
                for call in self.calls:
                    self.take(call, 0)  # what has come last
                return
        raise AssertionError("something waits for ever")


def check_walk(seed: int) -> None:
    """Assert that all messages of a walk arrive in order, and that no bytes stay buffered."""
    walk = Walk(seed)
    for _ in range(400):
        walk.step()
        for end in walk.ends:
            assert end.held_bytes >= 0 and end.unsent_bytes >= 0
            streams = [*end.streams.values(), *end.waiting]
            assert end.unsent_bytes == sum(stream.unsent_bytes for stream in streams)
    walk.settle()
    assert len(walk.calls) > 10
    for call in walk.calls:
        for side in range(2):
            heard, said = call.heard[1 - side], call.said[side]
            assert heard == (said if not call.is_reset else said[: len(heard)])
    for end in walk.ends:
        assert (end.held_bytes, end.unsent_bytes, end.streams) == (0, 0, {})

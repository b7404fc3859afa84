"""Two Connections that exchange their output in memory."""

from typing import Any

from ngrpc._http2 import Connection, Stream
from tests.support.http2_client import REQUEST


def framed(message: bytes, *, is_compressed: bool = False, length: int | None = None) -> bytes:
    """Return a message with gRPC's prefix."""
    claimed = len(message) if length is None else length
    return bytes([is_compressed]) + claimed.to_bytes(4, "big") + message


class Wire:
    """A client and a server. `pass_on` exchanges their output, or the test does it byte by byte."""

    def __init__(self, *, server: dict[str, Any] | None = None, client: dict[str, Any] | None = None) -> None:
        self.client = Connection(True, **client or {})
        self.server = Connection(False, **server or {})
        self.accepted: list[Stream] = []
        """The server's streams, in the order in which they were opened."""

    def pass_on(self) -> None:
        """Exchange the output of both sides until there is no more."""
        while True:
            to_server, to_client = self.client.output(), self.server.output()
            if not to_server and not to_client:
                return
            self.to_server(to_server)
            self.client.receive(to_client)

    def to_server(self, data: bytes) -> None:
        for stream in self.server.receive(data):
            if stream not in self.accepted:
                self.accepted.append(stream)

    def call(self, *headers: tuple[bytes, bytes]) -> tuple[Stream, Stream]:
        """Open a stream, and return the objects of both sides."""
        ours = self.client.open([*REQUEST, *headers])
        self.pass_on()
        return ours, self.accepted[-1]


def taken(stream: Stream) -> list[bytes]:
    """Take and return all received messages."""
    found = []
    while (message := stream.take()) is not None:
        found.append(message)
    return found

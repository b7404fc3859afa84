"""A single blocking call on a dedicated connection. Importing asyncio would take longer than the call.

Only a successful response is returned. Use a channel for error details or retries.
"""

import socket
from collections.abc import Iterable
from typing import Final

from ngrpc import _http2

_RECEIVE_BYTES: Final = 256 * 1024


def one_call(
    host: str, port: int, path: str, request: bytes, headers: Iterable[tuple[bytes, bytes]], silence_s: float
) -> bytes | None:
    """Call a method that takes one message and returns one. `host` must be ASCII.

    Return None if connecting fails, nothing arrives for `silence_s`, or the call fails.
    """
    http2 = _http2.Connection(is_client=True)
    stream = http2.open(
        [
            (b":method", b"POST"),
            (b":scheme", b"http"),
            (b":authority", f"{host}:{port}".encode()),
            (b":path", path.encode()),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
            (b"user-agent", b"ngrpc"),
            *headers,
        ]
    )
    stream.send(request)
    stream.finish()
    try:
        # Pass bytes, so that Python does not load the IDNA codec.
        ascii_host = host.strip("[]").encode("ascii")
        with socket.create_connection((ascii_host, port), silence_s) as sock:  # type: ignore[arg-type]
            while not (stream.is_ended or stream.is_closed or stream.fault):
                while data := http2.output():
                    sock.sendall(data)
                data = sock.recv(_RECEIVE_BYTES)
                if not data:
                    return None
                http2.receive(data)
    except OSError, _http2.ConnectionFault:
        return None
    return stream.take() if (b"grpc-status", b"0") in (stream.trailers or ()) else None

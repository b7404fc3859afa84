"""A server-side TLS handshake that reports to the client why it was refused.

When a handshake fails, event loops close the connection without sending OpenSSL's alert. In TLS 1.3 the
client has sent its request by then. It could not tell a rejected certificate from a crash of the server, and
would not know that its request had no effect.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any, Final

_HANDSHAKE_RECORD: Final = b"\x16"
"""The first byte that a TLS client sends."""
_CHUNK_BYTES: Final = 65_536
_DISCARDED_CHUNKS_MAX: Final = 256
"""A limit above the size of any request. Without it, a fast sender could starve the event loop."""


class Handshake(ssl.SSLContext):
    """A proxy for one connection's TLS context. Event loops call only its `wrap_bio`.

    After a failure it keeps requesting more data, so the event loop sends the alert, and the connection stays
    open until the client closes it or the handshake times out. Closing it first could discard the alert.
    """

    _context: ssl.SSLContext
    _on_failure: Callable[[ssl.SSLError], None]
    _has_failed = False

    @classmethod
    def of(cls, context: ssl.SSLContext, on_failure: Callable[[ssl.SSLError], None]) -> Handshake:
        handshake = cls(ssl.PROTOCOL_TLS_SERVER)
        handshake._context, handshake._on_failure = context, on_failure
        return handshake

    def wrap_bio(self, incoming: ssl.MemoryBIO, *arguments: Any, **options: Any) -> ssl.SSLObject:
        connection = self._context.wrap_bio(incoming, *arguments, **options)
        vars(connection)["do_handshake"] = partial(self._advance, connection, incoming)
        return connection

    def _advance(self, connection: ssl.SSLObject, incoming: ssl.MemoryBIO) -> None:
        if not self._has_failed:
            try:
                type(connection).do_handshake(connection)
            except ssl.SSLWantReadError, ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError:
                raise
            except ssl.SSLError as error:
                self._has_failed = True
                self._on_failure(error)
            else:
                del vars(connection)["do_handshake"]  # a reference cycle
                return
        incoming.read()
        raise ssl.SSLWantReadError


async def is_plaintext(accepted: socket.socket) -> bool:
    """Wait for a client's first byte, and return whether it is not TLS. Raises OSError."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(accepted, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(accepted)
    return accepted.recv(1, socket.MSG_PEEK) not in (_HANDSHAKE_RECORD, b"")


async def reject_with_reply(accepted: socket.socket, reply: bytes) -> None:
    """Send `reply`, and discard what the client sends until it closes the connection. Raises OSError."""
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(accepted, reply)
    accepted.shutdown(socket.SHUT_WR)
    for _ in range(_DISCARDED_CHUNKS_MAX):
        if not await loop.sock_recv(accepted, _CHUNK_BYTES):
            return

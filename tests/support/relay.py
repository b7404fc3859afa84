"""A TCP relay in the hands of a test, which leaves no connection and no task behind.

Written once, for it is easy to get wrong: a connection that is taken in the very moment of the end had both
its sockets left open, and some later test failed for it, where the garbage collector came by.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket


class Splice:
    """Two connections, of which each carries what comes on the other."""

    def __init__(self, near: asyncio.StreamWriter, far: asyncio.StreamWriter) -> None:
        self.near = near
        """Of who has dialled the relay."""
        self.far = far

    def tear(self) -> None:
        """End both at once. What has not been sent is lost."""
        for writer in (self.near, self.far):
            writer.transport.abort()


class Relay:
    """From a port of its own, on loopback, to another. Use as an async context."""

    def __init__(
        self, target_port: int, *, target_host: str = "127.0.0.1", bound: socket.socket | None = None
    ) -> None:
        """`bound`: where to listen, a socket that does not yet. It is closed with the rest."""
        self._target = target_host, target_port
        self._bound = bound
        self.port = 0
        """Where it listens; 0 until it has begun: then any."""
        self.splices: set[Splice] = set()
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_over = False

    async def __aenter__(self) -> Relay:
        await self.listen()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_over = True
        self.close()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def listen(self) -> None:
        """Take connections."""
        if self._bound is not None:
            self._server = await asyncio.start_server(self._accept, sock=self._bound)
        else:
            self._server = await asyncio.start_server(self._accept, "127.0.0.1", self.port)
        self.port = self._server.sockets[0].getsockname()[1]

    def close(self) -> None:
        """Take no more connections: who dials is refused. Those that are there stay."""
        if self._server is not None:
            self._server.close()
            self._server = None

    def tear(self) -> None:
        """End all connections, which both sides see."""
        for splice in self.splices:
            splice.tear()

    async def hold(self, splice: Splice, data: bytes, *, is_outward: bool) -> None:
        """For a test to override: `data` passes on when this returns. Outward: to the target."""

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Not a coroutine: of its task nobody would know before it has begun.
        if self._is_over:
            writer.transport.abort()
            return
        task = asyncio.get_running_loop().create_task(self._serve(reader, writer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, near_reader: asyncio.StreamReader, near: asyncio.StreamWriter) -> None:
        try:
            far_reader, far = await asyncio.open_connection(*self._target)
        except OSError:
            # Nobody listens there. Who dials him would be refused; here he is reset.
            near.transport.abort()
            return
        except asyncio.CancelledError:
            near.transport.abort()
            raise
        splice = Splice(near, far)
        self.splices.add(splice)
        try:
            await asyncio.gather(
                self._carry(near_reader, far, splice, is_outward=True),
                self._carry(far_reader, near, splice, is_outward=False),
            )
        except asyncio.CancelledError:
            splice.tear()
            raise
        finally:
            self.splices.discard(splice)

    async def _carry(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, splice: Splice, *, is_outward: bool
    ) -> None:
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                await self.hold(splice, data, is_outward=is_outward)
                writer.write(data)
                await writer.drain()
        writer.close()

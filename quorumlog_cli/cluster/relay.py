"""A TCP relay on loopback that can delay or break its connections. It leaves no socket or task behind.

Forked children do not inherit its sockets, or they would keep open connections that the relay closes.
"""

import asyncio
import contextlib
import socket

from ngrpc.sockets.forks import close_socket_on_fork


class Splice:
    """A relayed pair of connections: client to relay (`downstream`), and relay to target (`upstream`)."""

    def __init__(self, downstream: asyncio.StreamWriter, upstream: asyncio.StreamWriter) -> None:
        self.downstream = downstream
        self.upstream = upstream
        self.is_aborted = False

    def abort(self) -> None:
        """Abort both connections. Unsent data is lost."""
        self.is_aborted = True
        for writer in (self.downstream, self.upstream):
            writer.transport.abort()


class Relay:
    """Forwards connections from its own port to the target. Use it as an async context manager."""

    def __init__(
        self, target_port: int, *, target_host: str = "127.0.0.1", bound: socket.socket | None = None
    ) -> None:
        """Prepare to listen on `bound`, which the relay closes, or else on a free port."""
        self._target = target_host, target_port
        self._bound = bound
        self.port = 0
        """The listening port. If it is 0, `listen` chooses a free port."""
        self.splices: set[Splice] = set()
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_closed = False

    async def __aenter__(self) -> Relay:
        await self.listen()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_closed = True
        self.close()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def listen(self) -> None:
        if self._bound is not None:
            self._server = await asyncio.start_server(self._accept, sock=self._bound)
        else:
            self._server = await asyncio.start_server(self._accept, "127.0.0.1", self.port)
        listening = self._server.sockets[0]
        close_socket_on_fork(listening, owner=self)
        self.port = listening.getsockname()[1]

    def close(self) -> None:
        """Refuse new connections. Existing ones stay open."""
        if self._server is not None:
            self._server.close()
            self._server = None

    async def stop_listening(self) -> None:
        """Refuse new connections. Unlike `close`, this does not leak a socket that is being accepted, so it
        is safe while clients are connecting."""
        if self._server is not None:
            asyncio.get_running_loop().remove_reader(self._server.sockets[0].fileno())
            await asyncio.sleep(0)
            self.close()

    def abort(self) -> None:
        """Abort all connections, on both the client's and the target's side."""
        for splice in self.splices:
            splice.abort()

    async def hold(self, splice: Splice, data: bytes, *, is_outward: bool) -> None:
        """A hook for subclasses: `data` is forwarded when this returns. Outward means to the target."""

    async def filter(self, splice: Splice, data: bytes, *, is_outward: bool) -> bytes:
        """A hook for subclasses that follows `hold`: return what to forward in place of `data`."""
        return data

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Not a coroutine, because the task must be registered before it starts.
        if self._is_closed:
            writer.transport.abort()
            return
        close_socket_on_fork(writer.get_extra_info("socket"), owner=writer)
        task = asyncio.get_running_loop().create_task(self._serve(reader, writer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: writer.close())  # it may be cancelled before it starts

    async def _serve(self, downstream_reader: asyncio.StreamReader, downstream: asyncio.StreamWriter) -> None:
        try:
            upstream_reader, upstream = await asyncio.open_connection(*self._target)
        except OSError:
            # The target is unreachable, but the client has already connected.
            downstream.transport.abort()
            return
        except asyncio.CancelledError:
            downstream.transport.abort()
            raise
        close_socket_on_fork(upstream.get_extra_info("socket"), owner=upstream)
        splice = Splice(downstream, upstream)
        self.splices.add(splice)
        try:
            await asyncio.gather(
                self.pump(downstream_reader, upstream, splice, is_outward=True),
                self.pump(upstream_reader, downstream, splice, is_outward=False),
            )
        except asyncio.CancelledError:
            splice.abort()
            raise
        finally:
            self.splices.discard(splice)

    async def pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, splice: Splice, *, is_outward: bool
    ) -> None:
        """Forward one direction of a connection until it ends. Subclasses may override this."""
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                await self.hold(splice, data, is_outward=is_outward)
                writer.write(await self.filter(splice, data, is_outward=is_outward))
                await writer.drain()
        writer.close()

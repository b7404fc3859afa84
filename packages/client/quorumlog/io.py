"""Clocks, sleeps and sockets behind one interface, for programs with and without an event loop.

The rest of the library is written once, as coroutines. With `BlockingIo` every operation blocks, so those
coroutines never suspend, and `run` can drive them without an event loop.
"""

import asyncio
import inspect
import os
import queue
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from concurrent.futures import Executor, Future
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from contextvars import copy_context
from functools import partial
from threading import Thread
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary

from .keepalive import enable_keepalive

CHUNK_BYTES: Final = 65_536
REQUESTS_MAX: Final = 100
"""The concurrent request limit per event loop. Each request holds a file descriptor, and a process often has
only 1,024. Without an event loop, the number of threads is the limit."""
KEEPALIVE_PROBES_MAX: Final = 4
"""A connection is closed after this many unanswered probes, which take a minute."""


def run[Result](coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine that never suspends, and return its result. Raises RuntimeError if it does suspend."""
    try:
        coroutine.send(None)
    except StopIteration as done:
        result: Result = done.value
        return result
    coroutine.close()
    raise RuntimeError("this operation requires an event loop")


def run_outside_loop[Result](coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine that blocks on other services. Raises RuntimeError inside an event loop.

    Blocking the loop would stop the service from participating even in its own transaction.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        coroutine.close()
        raise RuntimeError("this would block the event loop: use Coordinator, and await its methods")
    return run(coroutine)


class Stream(Protocol):
    """A connection to a server. Its methods raise OSError, which includes TimeoutError."""

    def send(self, data: bytes) -> None:
        """Buffer `data` for sending. It is flushed no later than the next `receive`."""

    async def receive(self, deadline: float) -> bytes:
        """Return the bytes that have arrived, or b"" at the end of the stream. After the deadline has passed,
        this may be called again with a later one."""

    async def close(self) -> None: ...


class Io(Protocol):
    """The clock and network operations that the library needs. Deadlines are times on the `now` clock."""

    def now(self) -> float: ...
    async def sleep(self, seconds: float) -> None: ...

    def owner(self) -> object:
        """Identify the current process or event loop. Only a connection's owner may reuse it."""

    def request_slot(self, deadline: float) -> AbstractAsyncContextManager[None]:
        """Hold one of the slots that limit concurrent requests. Raises TimeoutError if none becomes free."""

    async def connect(
        self, host: str, address: tuple[str, int], tls: ssl.SSLContext | None, deadline: float
    ) -> Stream:
        """Connect to an IP address and port. With `tls`, the certificate must be valid for `host`."""

    async def result[Result](self, future: Future[Result], deadline: float) -> Result:
        """Wait for the result of a running thread. Raises TimeoutError."""

    async def call(self, function: Callable[[], Any]) -> Any:
        """Call a database function, which may block or return a coroutine, and return its result."""


class BlockingIo:
    """Blocking I/O, for programs without an event loop. It is thread-safe."""

    def now(self) -> float:
        return time.monotonic()

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - nothing else runs in this coroutine's thread

    def owner(self) -> object:
        return os.getpid()  # servers such as gunicorn fork after loading the program

    def request_slot(self, deadline: float) -> AbstractAsyncContextManager[None]:
        return nullcontext()

    async def result[Result](self, future: Future[Result], deadline: float) -> Result:
        return future.result(deadline - time.monotonic())

    async def connect(
        self, host: str, address: tuple[str, int], tls: ssl.SSLContext | None, deadline: float
    ) -> Stream:
        sock = socket.create_connection(address, _remaining_s(deadline))
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            enable_keepalive(sock, KEEPALIVE_PROBES_MAX)
            return _BlockingStream(tls.wrap_socket(sock, server_hostname=host) if tls else sock)
        except BaseException:
            sock.close()
            raise

    async def call(self, function: Callable[[], Any]) -> Any:
        result = function()
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError(
                "this database is asynchronous, but there is no event loop here. Pass a synchronous one,"
                " such as SQLAlchemy's create_engine(...) or `lambda: psycopg.connect(url)`"
            )
        return result


class _BlockingStream:
    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._unsent = b""

    def send(self, data: bytes) -> None:
        self._unsent += data

    async def receive(self, deadline: float) -> bytes:
        while self._unsent:
            self._socket.settimeout(_remaining_s(deadline))
            self._unsent = self._unsent[self._socket.send(self._unsent) :]
        self._socket.settimeout(_remaining_s(deadline))
        return self._socket.recv(CHUNK_BYTES)

    async def close(self) -> None:
        self._socket.close()


def _remaining_s(deadline: float) -> float:
    """Return the seconds until the deadline. Raises TimeoutError if it has passed."""
    seconds = deadline - time.monotonic()
    if seconds <= 0:
        raise TimeoutError("timed out")
    return seconds


class LoopIo:
    """I/O on the running asyncio event loop."""

    def __init__(self, requests_max: int = REQUESTS_MAX) -> None:
        self._requests_max = requests_max
        self._slots: WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Semaphore] = WeakKeyDictionary()

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def owner(self) -> object:
        return asyncio.get_running_loop()

    def request_slot(self, deadline: float) -> AbstractAsyncContextManager[None]:
        loop = asyncio.get_running_loop()
        slots = self._slots.get(loop)
        if slots is None:
            slots = self._slots[loop] = asyncio.Semaphore(self._requests_max)
        return self._wait_for_slot(slots, deadline) if slots.locked() else slots

    @asynccontextmanager
    async def _wait_for_slot(self, slots: asyncio.Semaphore, deadline: float) -> AsyncIterator[None]:
        await _with_deadline(deadline, slots.acquire())
        try:
            yield
        finally:
            slots.release()

    async def result[Result](self, future: Future[Result], deadline: float) -> Result:
        return await _with_deadline(deadline, asyncio.wrap_future(future))

    async def connect(
        self, host: str, address: tuple[str, int], tls: ssl.SSLContext | None, deadline: float
    ) -> Stream:
        opening = asyncio.open_connection(*address, ssl=tls, server_hostname=host if tls else None)
        reader, writer = await _with_deadline(deadline, opening)
        if not writer.is_closing() and (sock := writer.get_extra_info("socket")):
            enable_keepalive(sock, KEEPALIVE_PROBES_MAX)
        # asyncio allocates 256 KiB per read, enough that glibc may mmap and munmap the buffer each time.
        if hasattr(writer.transport, "max_size"):  # TLS and uvloop reuse a buffer
            writer.transport.max_size = CHUNK_BYTES
        return _AsyncioStream(reader, writer)

    async def call(self, function: Callable[[], Any], threads: Executor | None = None) -> Any:
        """Call `function` in one of `threads`, and await its result if it is awaitable.

        The default is the event loop's executor, which has only four more threads than there are cores.
        """
        run = copy_context().run
        result = await asyncio.get_running_loop().run_in_executor(threads, run, function)
        return await result if inspect.isawaitable(result) else result


class DaemonThread(Executor):
    """A single-thread executor. Unlike ThreadPoolExecutor, it lets the program exit while a call hangs."""

    def __init__(self, name: str) -> None:
        self._calls: queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = queue.SimpleQueue()
        Thread(target=self._work, daemon=True, name=name).start()

    def submit[Result](self, fn: Callable[..., Result], /, *args: Any, **kwargs: Any) -> Future[Result]:
        future: Future[Result] = Future()
        self._calls.put((future, partial(fn, *args, **kwargs)))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop the thread once the submitted calls finish. This never waits."""
        self._calls.put(None)

    def _work(self) -> None:
        for future, function in iter(self._calls.get, None):
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function())
                except BaseException as error:
                    future.set_exception(error)


class _AsyncioStream:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    def send(self, data: bytes) -> None:
        if not self._writer.is_closing():  # if it is closed, `receive` reports the error
            self._writer.write(data)

    async def receive(self, deadline: float) -> bytes:
        return await _with_deadline(deadline, self._reader.read(CHUNK_BYTES))

    async def close(self) -> None:
        with suppress(OSError, RuntimeError):  # the event loop may already be closed
            self._writer.transport.abort()  # with TLS, `close` would wait for a server that hangs
            await self._writer.wait_closed()


async def _with_deadline[Result](deadline: float, awaitable: Awaitable[Result]) -> Result:
    async with asyncio.timeout_at(deadline):
        return await awaitable

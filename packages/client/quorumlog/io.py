# What takes time, for programs with an event loop and for those without one.
#
# The code that uses it is written once, as coroutines. With `BlockingIo` each step blocks, so such a
# coroutine never suspends, and `run` returns its result.

from __future__ import annotations

import asyncio
import inspect
import os
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from concurrent.futures import Executor
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from contextvars import copy_context
from typing import Any, Final, Protocol, TypeVar
from weakref import WeakKeyDictionary

Result = TypeVar("Result")

CHUNK_BYTES: Final = 65_536
REQUESTS_MAX: Final = 100
"""Requests at the same time on one event loop, while others wait: each takes a file descriptor, of which a
process often has 1,024. Without an event loop, the threads of the program are the limit."""


def run(coroutine: Coroutine[Any, Any, Result]) -> Result:
    # Return the result of a coroutine that never suspends.
    try:
        coroutine.send(None)
    except StopIteration as done:
        result: Result = done.value
        return result
    coroutine.close()
    raise RuntimeError("this needs an event loop")


def run_alone(coroutine: Coroutine[Any, Any, Result]) -> Result:
    # Do what `run` does, for what waits for other services. Raises RuntimeError on an event loop: that would
    # stand still meanwhile, and the service could not even take part in its own transaction.
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        coroutine.close()
        raise RuntimeError("this would block the event loop: use Coordinator, and await its methods")
    return run(coroutine)


class Stream(Protocol):
    # A connection to a server. Its methods raise OSError, of which TimeoutError is one kind.

    async def send(self, data: bytes, deadline: float) -> None: ...
    # Return what has come, or nothing at the end.
    async def receive(self, deadline: float) -> bytes: ...

    async def close(self) -> None: ...


class Io(Protocol):
    # A clock, pauses and connections. Deadlines are times of this clock.

    def now(self) -> float: ...
    async def sleep(self, seconds: float) -> None: ...
    # Return who can use the connections that are opened now: this process, or this event loop.
    def owner(self) -> object: ...

    # Wait until there may be another request, and count it. Raises TimeoutError.
    def place(self, deadline: float) -> AbstractAsyncContextManager[None]: ...

    async def connect(self, host: str, port: int, tls: ssl.SSLContext | None, deadline: float) -> Stream: ...
    # Return the result of a function that uses a database. It may block, or return a coroutine.
    async def call(self, function: Callable[[], Any]) -> Any: ...


class BlockingIo:
    # For programs without an event loop. Threads may share it.

    def now(self) -> float:
        return time.monotonic()

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - nothing else runs in this coroutine's thread

    def owner(self) -> object:
        return os.getpid()  # servers such as gunicorn fork after they have loaded the program

    def place(self, deadline: float) -> AbstractAsyncContextManager[None]:
        return nullcontext()

    async def connect(self, host: str, port: int, tls: ssl.SSLContext | None, deadline: float) -> Stream:
        connected = socket.create_connection((host, port), _left_s(deadline))
        try:
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return _Socket(tls.wrap_socket(connected, server_hostname=host) if tls else connected)
        except BaseException:
            connected.close()
            raise

    async def call(self, function: Callable[[], Any]) -> Any:
        result = function()
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError(
                "this database is asynchronous, but there is no event loop here. Pass another one, such as"
                " create_engine(...) of SQLAlchemy or `lambda: psycopg.connect(url)`"
            )
        return result


class _Socket:
    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected

    async def send(self, data: bytes, deadline: float) -> None:
        self._socket.settimeout(_left_s(deadline))
        self._socket.sendall(data)

    async def receive(self, deadline: float) -> bytes:
        self._socket.settimeout(_left_s(deadline))
        return self._socket.recv(CHUNK_BYTES)

    async def close(self) -> None:
        self._socket.close()


def _left_s(deadline: float) -> float:
    # Return the time that is left. Raises TimeoutError if there is none.
    left_s = deadline - time.monotonic()
    if left_s <= 0:
        raise TimeoutError("timed out")
    return left_s


class LoopIo:
    # For coroutines on an event loop of asyncio.

    def __init__(self) -> None:
        self._places: WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Semaphore] = WeakKeyDictionary()

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def owner(self) -> object:
        return asyncio.get_running_loop()

    @asynccontextmanager
    async def place(self, deadline: float) -> AsyncIterator[None]:
        places = self._places.setdefault(asyncio.get_running_loop(), asyncio.Semaphore(REQUESTS_MAX))
        await _until(deadline, places.acquire())
        try:
            yield
        finally:
            places.release()

    async def connect(self, host: str, port: int, tls: ssl.SSLContext | None, deadline: float) -> Stream:
        reader, writer = await _until(deadline, asyncio.open_connection(host, port, ssl=tls))
        return _Streams(reader, writer)

    async def call(self, function: Callable[[], Any], threads: Executor | None = None) -> Any:
        # Without `threads`, it gets one of the event loop, which has four more than there are cores.
        run = copy_context().run
        result = await asyncio.get_running_loop().run_in_executor(threads, run, function)
        return await result if inspect.isawaitable(result) else result


class _Streams:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def send(self, data: bytes, deadline: float) -> None:
        self._writer.write(data)
        await _until(deadline, self._writer.drain())

    async def receive(self, deadline: float) -> bytes:
        return await _until(deadline, self._reader.read(CHUNK_BYTES))

    async def close(self) -> None:
        with suppress(OSError, RuntimeError):  # its event loop may have ended before
            self._writer.close()
            await self._writer.wait_closed()


async def _until(deadline: float, step: Awaitable[Result]) -> Result:
    async with asyncio.timeout_at(deadline):
        return await step

"""Reads a RabbitMQ queue for a `Consumer`.

RabbitMQ distributes a queue's messages among all its subscribers, which would lose the order of a key. So one
process reads at a time, and the others stand by, while the relays of all of them deliver. The lock is an
exclusive queue, which the broker deletes when its connection ends. An exclusive subscription would not do:
quorum queues ignore that flag, and queues with a single active consumer refuse it.

The broker does not always say that a subscription has ended. While RabbitMQ 4 starts, it already accepts
clients, but takes its classic queues for crashed. If one is deleted then, its subscribers are not told, and
stay attached to a queue that has no name any more. So an idle reader asks about its queue.

Once it subscribes, no request has a timeout. On a slow link an answer waits behind the prefetched messages,
and closing the connection would count against the delivery limit of each. Heartbeats end a dead connection.

The memory for prefetched messages is limited here. RabbitMQ limits only their number: it does not implement
AMQP's `prefetch_size`. Nor can a reader just stop reading its socket, since either side would soon close the
connection, which counts against the delivery limit of each message. So bodies beyond the limit wait in
temporary files, which have no name.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from tempfile import TemporaryFile
from typing import IO, Any, Final, NamedTuple

from ..destinations import RABBITMQ_KEY_HEADER, exchange_and_key
from .interface import BATCH_BYTES_MAX, BATCH_RECORDS_MAX, NOT_CONNECTED, Record
from .rabbitmq import CLOSE_S_MAX, broker_url

LOCK_SUFFIX: Final = ".quorumlog-lock"
STANDBY_S: Final = 5.0
"""How often a process that stands by tries to take the lock. The broker logs each failure."""
_CHECK_S: Final = 1.0
"""How often an idle reader checks that it still has its subscription."""
_MISSES_MAX: Final = 5
"""After this many checks in a row without a subscriber, the subscription is gone. One proves nothing, since a
quorum queue also reports none while its leader does not answer."""
_PRIORITY: Final = "x-priority"
"""An argument of a subscription that queues accept, and streams refuse. AMQP has no request for the type."""

PREFETCH_RECORDS_MAX: Final = 2 * BATCH_RECORDS_MAX
PREFETCH_BYTES_MAX: Final = 4 * BATCH_BYTES_MAX
"""A few batches, so that the next one is there when one is stored."""


class RabbitMqReader:
    """The reader for `rabbitmq://`. It needs aio-pika, and uses the client below that, aiormq."""

    def __init__(self, url: str | None, source: str, timeout_s: float, id_header: str = "") -> None:
        import aio_pika  # noqa: F401 - so that a missing package is reported at the start

        self._url = broker_url(url)
        self._timeout_s = timeout_s
        self._id_header = id_header
        exchange, self._queue = exchange_and_key(source)
        if exchange:
            raise ValueError("a consumer reads a queue, not an exchange. Write a slash in its name as %2F")
        self.problem = NOT_CONNECTED
        self._channel: Any = None
        self._check: _SubscriptionCheck
        self._arrived = Prefetched()
        self._last_tag = 0

    @asynccontextmanager
    async def subscribe(self) -> AsyncIterator[None]:
        from .rabbitmq_frames import TolerantConnection

        connection = TolerantConnection(self._url)
        self._arrived = Prefetched()
        try:
            async with asyncio.timeout(self._timeout_s):
                await connection.connect()
            while (channel := await self._try_lock(connection)) is None:
                self.problem = ""  # it stands by, as it should
                await asyncio.sleep(STANDBY_S)
            self._channel = channel
            async with asyncio.timeout(self._timeout_s):
                await channel.basic_qos(prefetch_count=PREFETCH_RECORDS_MAX)
                self._check = _SubscriptionCheck(await connection.channel(publisher_confirms=False))
            await self._consume()
            self.problem = ""
            with closing(self._check):
                yield
        except asyncio.CancelledError:
            if (task := asyncio.current_task()) and task.cancelling():
                raise
            raise ConnectionError("the connection was closed") from None  # aiormq cancels what is pending
        finally:
            with closing(self._arrived), suppress(Exception):
                await asyncio.wait_for(connection.close(), CLOSE_S_MAX)

    async def read(self) -> list[Record]:
        batch = [await self._next()]
        size = len(batch[0].body)
        while not self._arrived.is_empty() and len(batch) < BATCH_RECORDS_MAX and size < BATCH_BYTES_MAX:
            batch.append(await self._arrived.get())
            size += len(batch[-1].body)
        self._last_tag = batch[-1].tag
        return list(map(self._record, batch))

    def identify(self, record: Record) -> Record:
        if not self._id_header:
            return record
        headers = dict(record.headers)
        found = record.key if self._id_header == RABBITMQ_KEY_HEADER else headers.pop(self._id_header, None)
        if message_id := _as_bytes(found):
            return record._replace(id=message_id, headers=headers)
        problem = (
            f"it has no readable header {self._id_header!r}, so its duplicates cannot be recognized."
            " Let its producer set one, or correct id_header"
        )
        return record._replace(id=b"", problem=problem)

    async def acknowledge(self) -> None:
        await self._channel.basic_ack(self._last_tag, multiple=True)

    async def _consume(self) -> None:
        """Start the deliveries, unless the queue is a stream."""
        from aiormq import ChannelPreconditionFailed

        try:
            await self._channel.basic_consume(self._queue, self._arrived.put, arguments={_PRIORITY: 0})
        except ChannelPreconditionFailed as error:
            if _PRIORITY not in str(error):
                raise
            raise ValueError(
                f"{self._queue} is a stream, of which a consumer would miss what arrives while it is not"
                " connected. Nothing was read. Replace it with a quorum queue or a classic one"
            ) from None

    async def _next(self) -> Delivered:
        while self._is_subscribed():
            with suppress(TimeoutError):
                async with asyncio.timeout(_CHECK_S):
                    message = await self._arrived.get()
                self._check.misses = 0
                return message
            if self._is_subscribed():
                self._check.poll(self._queue)
        raise ConnectionError("the connection was closed, or the queue was deleted")

    def _is_subscribed(self) -> bool:
        """Return whether the subscription exists, as far as the broker has said."""
        return not self._channel.is_closed and bool(self._channel.consumers)

    async def _try_lock(self, connection: Any) -> Any:
        """Return a channel of a connection that holds the lock; None if another one holds it."""
        from aiormq import ChannelLockedResource

        async with asyncio.timeout(self._timeout_s):
            channel = await connection.channel(publisher_confirms=False)
            try:
                await channel.queue_declare(self._queue + LOCK_SUFFIX, exclusive=True)
            except ChannelLockedResource:
                return None
        return channel

    def _record(self, message: Delivered) -> Record:
        properties = message.properties
        headers = dict(properties.headers or {})
        key = _as_bytes(headers.pop(RABBITMQ_KEY_HEADER, None))
        return Record(_as_bytes(properties.message_id), key, message.body, headers)


class _SubscriptionCheck:
    """Finds out that the queue of a subscription was deleted, or replaced by another of the same name."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        """A separate channel, because the broker closes one on which it refuses a request."""
        self._is_allowed = True
        self._running: asyncio.Task[None] | None = None
        self.misses = 0

    def poll(self, queue: str) -> None:
        """Raise what the last check has found, and start the next. Reading does not wait for its answer."""
        if self._running:
            if not self._running.done():
                return
            self._running.result()
        self._running = asyncio.create_task(self.run(queue))

    def close(self) -> None:
        if self._running and not self._running.cancel() and not self._running.cancelled():
            self._running.exception()  # or asyncio would log it

    async def run(self, queue: str) -> None:
        """Raise an exception if the queue is missing, or has lost all its subscribers."""
        from aiormq import ChannelAccessRefused

        if not self._is_allowed:
            return
        try:
            answer = await self._channel.queue_declare(queue, passive=True)
        except ChannelAccessRefused:  # RabbitMQ 4.2.6 and 4.3.0 require the permission to configure the queue
            self._is_allowed = False
            return
        self.misses = 0 if answer.consumer_count else self.misses + 1
        if self.misses >= _MISSES_MAX:
            raise ConnectionError("the subscription is gone: the queue may have been replaced")


def _as_bytes(value: object) -> bytes:
    if isinstance(value, bytes | bytearray):
        return bytes(value)
    return b"" if value is None else str(value).encode(errors="surrogateescape")


class Delivered(NamedTuple):
    tag: int
    properties: Any
    body: bytes


class Prefetched:
    """A queue of messages. The broker limits its length to PREFETCH_RECORDS_MAX."""

    def __init__(self) -> None:
        self._queue: asyncio.Queue[tuple[Delivered, IO[bytes] | None]] = asyncio.Queue()
        self._bytes = 0

    def is_empty(self) -> bool:
        return self._queue.empty()

    async def put(self, message: Any) -> None:
        """Add a message of aiormq."""
        file = _written(message.body) if self._bytes + len(message.body) > PREFETCH_BYTES_MAX else None
        body = b"" if file else message.body
        self._bytes += len(body)
        self._queue.put_nowait(
            (Delivered(message.delivery.delivery_tag, message.header.properties, body), file)
        )

    async def get(self) -> Delivered:
        message, file = await self._queue.get()
        self._bytes -= len(message.body)
        if file is None:
            return message
        with file:
            return message._replace(body=file.read())

    def close(self) -> None:
        while not self._queue.empty():
            if file := self._queue.get_nowait()[1]:
                file.close()


def _written(body: bytes) -> IO[bytes] | None:
    """Return a file with a body; None if there is no room for one, so that the body must stay in memory."""
    with suppress(OSError), ExitStack() as on_failure:
        file = on_failure.enter_context(TemporaryFile())
        file.write(body)
        file.seek(0)
        on_failure.pop_all()
        return file
    return None

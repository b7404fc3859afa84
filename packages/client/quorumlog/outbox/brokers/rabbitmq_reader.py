"""Reads a RabbitMQ queue for a `Consumer`.

RabbitMQ distributes a queue's messages among all subscribers, which would break per-key ordering. Only one
process therefore reads at a time while the others stand by, although all their relays deliver. The lock is an
exclusive queue, which the broker deletes when its connection closes. An exclusive subscription would not
work: quorum queues ignore that flag, and queues with a single active consumer reject it.

The broker does not always report that a subscription ended. During startup, RabbitMQ 4 accepts clients but
treats its classic queues as crashed. If one is deleted then, its subscribers are not notified and stay
attached to a nameless queue. An idle reader therefore polls its queue.

After subscribing, requests have no timeout. On a slow link a response queues behind prefetched messages, and
closing the connection would count against their delivery limits. Heartbeats detect a dead connection.

The reader itself limits the memory used by prefetched messages, since RabbitMQ limits only their number and
does not implement AMQP's `prefetch_size`. The reader cannot simply stop reading its socket, because either
side would soon close the connection, which counts against each message's delivery limit. Bodies beyond the
limit are therefore spilled to anonymous temporary files.
"""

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
"""How often a standby process tries to acquire the lock. The broker logs each failure."""
_CHECK_S: Final = 1.0
"""How often an idle reader checks that it still has its subscription."""
_MISSES_MAX: Final = 5
"""The number of consecutive checks without a subscriber after which the subscription counts as lost. One
check is not enough, since a quorum queue also reports none while its leader is unresponsive."""
_PRIORITY: Final = "x-priority"
"""A subscription argument that queues accept and streams reject. AMQP cannot query a queue's type."""

PREFETCH_RECORDS_MAX: Final = 2 * BATCH_RECORDS_MAX
PREFETCH_BYTES_MAX: Final = 4 * BATCH_BYTES_MAX
"""A few batches, so that the next batch is ready as soon as one is stored."""


class RabbitMqReader:
    """The reader for `rabbitmq://`. It needs aio-pika, and uses its underlying client, aiormq."""

    def __init__(self, url: str | None, source: str, timeout_s: float, id_header: str = "") -> None:
        import aio_pika  # noqa: F401 - so that a missing package is reported at startup

        self._url = broker_url(url)
        self._timeout_s = timeout_s
        self._id_header = id_header
        exchange, self._queue = exchange_and_key(source)
        if exchange:
            raise ValueError("a consumer reads a queue, not an exchange. Write a slash in its name as %2F")
        self.problem = NOT_CONNECTED
        self._channel: Any = None
        self._check: _SubscriptionCheck
        self._prefetched = PrefetchQueue()
        self._last_tag = 0

    @asynccontextmanager
    async def subscribe(self) -> AsyncIterator[None]:
        from .rabbitmq_frames import TolerantConnection

        connection = TolerantConnection(self._url)
        self._prefetched = PrefetchQueue()
        try:
            async with asyncio.timeout(self._timeout_s):
                await connection.connect()
            while (channel := await self._try_lock(connection)) is None:
                self.problem = ""  # standing by is not a problem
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
            with closing(self._prefetched), suppress(Exception):
                await asyncio.wait_for(connection.close(), CLOSE_S_MAX)

    async def read(self) -> list[Record]:
        batch = [await self._next()]
        size = len(batch[0].body)
        while not self._prefetched.is_empty() and len(batch) < BATCH_RECORDS_MAX and size < BATCH_BYTES_MAX:
            batch.append(await self._prefetched.get())
            size += len(batch[-1].body)
        self._last_tag = batch[-1].tag
        return list(map(self._record, batch))

    def identify(self, record: Record) -> Record:
        if not self._id_header:
            return record
        headers = dict(record.headers)
        value = record.key if self._id_header == RABBITMQ_KEY_HEADER else headers.pop(self._id_header, None)
        if message_id := _as_bytes(value):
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
            await self._channel.basic_consume(self._queue, self._prefetched.put, arguments={_PRIORITY: 0})
        except ChannelPreconditionFailed as error:
            if _PRIORITY not in str(error):
                raise
            raise ValueError(
                f"{self._queue} is a stream, so a consumer would miss messages that arrive while it is"
                " disconnected. Nothing was read. Replace it with a quorum or classic queue"
            ) from None

    async def _next(self) -> PrefetchedMessage:
        while self._is_subscribed():
            with suppress(TimeoutError):
                async with asyncio.timeout(_CHECK_S):
                    message = await self._prefetched.get()
                self._check.misses = 0
                return message
            if self._is_subscribed():
                self._check.poll(self._queue)
        raise ConnectionError("the connection was closed, or the queue was deleted")

    def _is_subscribed(self) -> bool:
        """Return whether the subscription exists, as far as the broker has reported."""
        return not self._channel.is_closed and bool(self._channel.consumers)

    async def _try_lock(self, connection: Any) -> Any:
        """Try to acquire the lock. Return a channel, or None if another connection holds the lock."""
        from aiormq import ChannelLockedResource

        async with asyncio.timeout(self._timeout_s):
            channel = await connection.channel(publisher_confirms=False)
            try:
                await channel.queue_declare(self._queue + LOCK_SUFFIX, exclusive=True)
            except ChannelLockedResource:
                return None
        return channel

    def _record(self, message: PrefetchedMessage) -> Record:
        properties = message.properties
        headers = dict(properties.headers or {})
        key = _as_bytes(headers.pop(RABBITMQ_KEY_HEADER, None))
        return Record(_as_bytes(properties.message_id), key, message.body, headers)


class _SubscriptionCheck:
    """Detects that a subscription's queue was deleted, or replaced by another with the same name."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        """A separate channel, because the broker closes any channel on which it rejects a request."""
        self._is_allowed = True
        self._running: asyncio.Task[None] | None = None
        self.misses = 0

    def poll(self, queue: str) -> None:
        """Raise the last check's error, if any, and start the next check without waiting for it."""
        if self._running:
            if not self._running.done():
                return
            self._running.result()
        self._running = asyncio.create_task(self.run(queue))

    def close(self) -> None:
        if self._running and not self._running.cancel() and not self._running.cancelled():
            self._running.exception()  # mark it as retrieved

    async def run(self, queue: str) -> None:
        """Raise an exception if the queue is missing, or has lost all its subscribers."""
        from aiormq import ChannelAccessRefused

        if not self._is_allowed:
            return
        try:
            declared = await self._channel.queue_declare(queue, passive=True)
        except ChannelAccessRefused:  # RabbitMQ 4.2.6 and 4.3.0 require the permission to configure the queue
            self._is_allowed = False
            return
        self.misses = 0 if declared.consumer_count else self.misses + 1
        if self.misses >= _MISSES_MAX:
            raise ConnectionError("the subscription is gone: the queue may have been replaced")


def _as_bytes(value: object) -> bytes:
    if isinstance(value, bytes | bytearray):
        return bytes(value)
    return b"" if value is None else str(value).encode(errors="surrogateescape")


class PrefetchedMessage(NamedTuple):
    tag: int
    """The delivery tag, by which the message is acknowledged."""
    properties: Any
    body: bytes


class PrefetchQueue:
    """A message queue that spills bodies to disk. The broker limits its length to PREFETCH_RECORDS_MAX."""

    def __init__(self) -> None:
        self._queue: asyncio.Queue[tuple[PrefetchedMessage, IO[bytes] | None]] = asyncio.Queue()
        self._bytes = 0

    def is_empty(self) -> bool:
        return self._queue.empty()

    async def put(self, message: Any) -> None:
        """Add an aiormq message."""
        file = _spill(message.body) if self._bytes + len(message.body) > PREFETCH_BYTES_MAX else None
        body = b"" if file else message.body
        self._bytes += len(body)
        self._queue.put_nowait(
            (PrefetchedMessage(message.delivery.delivery_tag, message.header.properties, body), file)
        )

    async def get(self) -> PrefetchedMessage:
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


def _spill(body: bytes) -> IO[bytes] | None:
    """Write a body to a temporary file. Return None on failure, in which case the body stays in memory."""
    with suppress(OSError), ExitStack() as on_failure:
        file = on_failure.enter_context(TemporaryFile(buffering=4096))  # the default buffer is 128 KiB
        file.write(body)
        file.seek(0)
        on_failure.pop_all()
        return file
    return None

"""Delivers messages to RabbitMQ: `rabbitmq://QUEUE`, or `rabbitmq://EXCHANGE/ROUTING-KEY`.

A message counts as delivered once the broker has routed and confirmed it. It may be duplicated if a
confirmation is lost or a relay crashes. Consumers deduplicate by the `message_id` property, and find the
message key in the `message-key` header.

Each publish has its own channel, because the broker closes a channel after an error. A connection is replaced
when it fails or a publish times out, unless the broker reports that the connection is blocked.
"""

import asyncio
import os
from contextlib import suppress
from typing import Any, Final
from urllib.parse import urlsplit

from ..._protocol.trace_context import trace_fields
from ...cancellation import shield
from ..destinations import EXCHANGE, RABBITMQ_KEY_HEADER, exchange_and_key
from ..results import SUCCESS, AttemptResult, failed
from ..table import Message
from .interface import Transport

VARIABLE: Final = "QUORUMLOG_RABBITMQ"
CLOSE_S_MAX: Final = 1.0
_CHANNELS_MAX: Final = 65_535
"""AMQP's highest channel number, which applies if the broker sets no limit."""
_MISSING_CACHE_MAX: Final = 10_000
"""The number of missing exchange names that a connection remembers."""


class _Refused(Exception):
    """The broker did not accept a message, but the connection is intact."""

    def __init__(self, reason: str, is_unroutable: bool = False) -> None:
        super().__init__(reason)
        self.is_unroutable = is_unroutable
        """Whether no queue received the message. Otherwise the exchange is missing or forbidden."""


class RabbitMq(Transport):
    """The transport for `rabbitmq://`. It needs aio-pika."""

    def __init__(self, url: str | None, timeout_s: float) -> None:
        self._url = broker_url(url)
        self._timeout_s = timeout_s
        self._connection: _Connection | None = None
        self._closing: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        if self._connection is not None:
            self._retire(self._connection)
        await asyncio.gather(*self._closing)

    async def deliver(self, message: Message) -> AttemptResult:
        if self._connection is not None and self._connection.has_failed():
            self._retire(self._connection)
        connection = self._connection = self._connection or _Connection(self._url)
        try:
            async with asyncio.timeout(self._timeout_s):
                await connection.send(message)
        except _Refused as refusal:
            return failed(f"{message.url}: {refusal}")
        except TimeoutError:
            if await connection.is_blocked():  # a new connection would be blocked, too
                return failed(f"{message.url}: the broker blocks publishers: see its alarms")
            self._retire(connection)
            return failed(f"{message.url}: no confirmation from the broker in time")
        return SUCCESS

    def _retire(self, connection: _Connection) -> None:
        if connection is self._connection:
            self._connection = None
            closing = asyncio.create_task(connection.close())
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)


class _Connection:
    """A connection to the broker, which may still be opening."""

    def __init__(self, url: str) -> None:
        from aio_pika.connection import Connection, make_url

        self._client = Connection(make_url(url))
        self._opening: asyncio.Task[Any] = asyncio.create_task(self._open())
        self._opening.add_done_callback(_retrieve_exception)
        self._idle_channels: list[Any] = []
        self._channel_number = 0
        self._senders = 0
        self._drained = asyncio.Event()
        self._missing_exchanges: set[str] = set()

    async def _open(self) -> Any:
        await self._client.connect()
        return self._client

    def has_failed(self) -> bool:
        """Return whether the connection is closed. aio-pika's `is_closed` misses a close by the broker."""
        return self._opening.done() and self._transport() is None

    async def is_blocked(self) -> bool:
        if (transport := self._transport()) is not None:
            try:
                async with asyncio.timeout(0):
                    await transport.ready()
            except TimeoutError:
                return True
        return False

    async def close(self) -> None:
        """Wait for in-flight messages, then close without waiting for an unresponsive broker."""
        await self._drained.wait()
        self._opening.cancel()
        await asyncio.wait([self._opening], timeout=CLOSE_S_MAX)
        # aio-pika's finalizer warns unless `close` has completed. A second call has nothing left to wait for.
        for _ in range(2):
            closing = asyncio.create_task(self._client.close())
            closing.add_done_callback(_retrieve_exception)
            await asyncio.wait([closing], timeout=CLOSE_S_MAX)
            closing.cancel()

    async def send(self, message: Message) -> None:
        """Return once the broker has routed and confirmed the message."""
        self._senders += 1
        self._drained.clear()
        try:
            await (await shield(self._opening)).transport.ready()  # waits while it is blocked
            await self._route(message)
        finally:
            self._senders -= 1
            if not self._senders:
                self._drained.set()

    async def _route(self, message: Message) -> None:
        """Publish to the destination in the URL.

        A stored URL may use an alternative form that is split at its last slash and has no escapes. That form
        applies if it names an existing exchange containing a slash, or if the normal form reaches no queue.
        """
        exchange, _, routing_key = message.url.removeprefix("rabbitmq://").rpartition("/")
        decoded = exchange_and_key(message.url)
        if "/" in exchange and exchange not in self._missing_exchanges and EXCHANGE.fullmatch(exchange):
            try:
                return await self._publish(message, exchange, routing_key)
            except _Refused as refusal:
                if refusal.is_unroutable:
                    raise
            if len(self._missing_exchanges) >= _MISSING_CACHE_MAX:
                self._missing_exchanges.clear()
            self._missing_exchanges.add(exchange)
        try:
            await self._publish(message, *decoded)
        except _Refused:
            self._missing_exchanges.discard(exchange)  # it may be declared before the next attempt
            if "/" not in exchange and (exchange, routing_key) != decoded:
                with suppress(_Refused, ValueError):
                    return await self._publish(message, exchange, routing_key)
            raise

    async def _publish(self, message: Message, exchange: str, routing_key: str) -> None:
        from aio_pika import DeliveryMode, exceptions
        from aio_pika import Message as Record

        key = {} if message.message_key == message.id else {RABBITMQ_KEY_HEADER: message.message_key}
        record = Record(
            message.payload.encode(),
            message_id=message.id,
            headers={**key, **trace_fields(message.trace)},
            content_type="application/json",
            delivery_mode=DeliveryMode.PERSISTENT,
        )
        channel = self._idle_channels.pop() if self._idle_channels else None
        if channel is None or channel.is_closed:
            channel = await self._opening.result().channel(self._next_channel_number(), on_return_raises=True)
        try:
            target = await channel.get_exchange(exchange, ensure=False)
            confirmation = await target.publish(record, routing_key, mandatory=True)
        except exceptions.DeliveryError as error:  # its text may quote the payload
            confirmation = error.frame
        except exceptions.ChannelClosed as error:
            raise _Refused(str(error)) from None
        finally:
            self._idle_channels.append(channel)
        if confirmation.name == "Basic.Return":
            raise _Refused(f"{confirmation.reply_text}: no queue gets this routing key", is_unroutable=True)
        if confirmation.name != "Basic.Ack":
            raise ConnectionError("the broker has rejected the message: a queue may be full")

    def _next_channel_number(self) -> int | None:
        """Return a free channel number, in rotation, or None if there is none.

        By default, aiormq may reuse the number of a channel that the broker just closed before acknowledging
        the close. The broker then closes the whole connection.
        """
        if (transport := self._transport()) is not None:
            count = transport.connection.connection_tune.channel_max or _CHANNELS_MAX
            for _ in range(count):
                self._channel_number = self._channel_number % count + 1
                if self._channel_number not in transport.connection.channels:
                    return self._channel_number
        return None

    def _transport(self) -> Any:
        """Return the connection's transport while it is open, otherwise None."""
        is_opened = self._opening.done() and not self._opening.cancelled() and not self._opening.exception()
        transport = self._client.transport if is_opened else None
        return transport if transport is not None and transport.connection.is_opened else None


def _retrieve_exception(task: asyncio.Task[Any]) -> None:
    """Keep asyncio from logging the failure of a task that is no longer awaited."""
    if not task.cancelled():
        task.exception()


def broker_url(configured: str | None) -> str:
    """Return the broker's URL after validating it. aio-pika's own errors would quote the password."""
    url = configured or os.environ.get(VARIABLE, "")
    if not url:
        raise ValueError(f"no broker is configured: set {VARIABLE} to amqp://USER:PASSWORD@HOST/")
    with suppress(ValueError):
        parts = urlsplit(url)
        has_stray_password = "@" in url and "@" not in parts.netloc
        if (
            parts.scheme in ("amqp", "amqps")
            and parts.hostname
            and parts.port != 0
            and not has_stray_password
        ):
            return url
    raise ValueError(
        "the broker's URL must look like amqp://USER:PASSWORD@HOST/, with a percent-encoded password"
    )

"""Delivers messages to RabbitMQ: `rabbitmq://QUEUE`, or `rabbitmq://EXCHANGE/ROUTING-KEY`.

A message counts as delivered once the broker has routed and confirmed it. It may be duplicated if a
confirmation is lost or a relay crashes. Consumers deduplicate by the property `message_id`.
"""

from __future__ import annotations

import asyncio
import os
from typing import Any, Final

from .table import AttemptResult, Message

VARIABLE: Final = "QUORUMLOG_RABBITMQ"


class RabbitMq:
    """The transport for `rabbitmq://`. It needs aio-pika."""

    def __init__(self, url: str | None, timeout_s: float) -> None:
        self._url = url or os.environ.get(VARIABLE, "")
        if not self._url:
            raise ValueError(f"no broker is known: set {VARIABLE} to amqp://USER:PASSWORD@HOST/")
        self._timeout_s = timeout_s
        self._opening = asyncio.Lock()
        self._connection: Any = None
        self._exchanges: dict[str, Any] = {}
        """Each has its own channel, because the broker closes a channel after an error."""

    async def close(self) -> None:
        if self._connection is not None:
            await self._connection.close()

    async def deliver(self, message: Message) -> AttemptResult:
        from aio_pika import DeliveryMode
        from aio_pika import Message as Record

        name, _, routing_key = message.url.removeprefix("rabbitmq://").rpartition("/")
        record = Record(
            message.payload.encode(),
            message_id=message.id,
            content_type="application/json",
            delivery_mode=DeliveryMode.PERSISTENT,
        )
        async with asyncio.timeout(self._timeout_s):
            exchange = await self._exchange(name)
            await exchange.publish(record, routing_key)  # raises an error if no queue gets it
        return AttemptResult("SUCCESS")

    async def _exchange(self, name: str) -> Any:
        from aio_pika import connect

        async with self._opening:
            if self._connection is None or self._connection.is_closed:
                self._connection, self._exchanges = await connect(self._url), {}
            exchange = self._exchanges.get(name)
            if exchange is None or exchange.channel.is_closed:
                channel = await self._connection.channel(on_return_raises=True)
                exchange = (
                    await channel.get_exchange(name, ensure=False) if name else channel.default_exchange
                )
                self._exchanges[name] = exchange
            return exchange

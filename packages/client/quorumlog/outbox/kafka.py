"""Delivers messages to Kafka topics: `kafka://orders`.

The key of a message becomes the key of its record, so Kafka preserves the order too. A record may be
duplicated if an acknowledgement is lost or a relay crashes. Consumers deduplicate by the header `message-id`.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
from collections.abc import Mapping
from typing import Any, Final

from .table import AttemptResult, Message

VARIABLE: Final = "QUORUMLOG_KAFKA"
_POLL_S: Final = 0.005

logger = logging.getLogger("quorumlog.outbox.kafka")


class Kafka:
    """The transport for `kafka://`. It needs confluent-kafka."""

    def __init__(self, settings: str | Mapping[str, Any] | None, timeout_s: float) -> None:
        from confluent_kafka import Producer

        fixed = {"enable.idempotence": True, "message.timeout.ms": int(timeout_s * 1000)}
        self._producer = Producer({**_parse(settings), **fixed}, logger=logger)

    async def close(self) -> None:
        """Do nothing: the relay has already waited for its deliveries."""

    async def deliver(self, message: Message) -> AttemptResult:
        reports: list[Any] = []
        self._producer.produce(
            message.url.removeprefix("kafka://"),
            value=message.payload,
            key=message.message_key,
            headers=[("message-id", message.id.encode())],
            on_delivery=lambda error, record: reports.append(error),
        )
        while not reports:  # the producer also reports a timeout, so this ends
            self._producer.poll(0)
            await asyncio.sleep(_POLL_S)
        return (
            AttemptResult("SUCCESS")
            if reports[0] is None
            else AttemptResult("", f"{message.url}: {reports[0].str()}")
        )


def _parse(settings: str | Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return librdkafka's settings. A string holds the addresses of brokers, or settings as JSON."""
    found = settings or os.environ.get(VARIABLE, "")
    if not found:
        raise ValueError(f"no broker is known: set {VARIABLE} to HOST:PORT,HOST:PORT,...")
    if isinstance(found, str):
        return json.loads(found) if found.startswith("{") else {"bootstrap.servers": found}
    return found

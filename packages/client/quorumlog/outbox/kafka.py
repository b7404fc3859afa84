# Delivers messages to topics of Kafka: `kafka://orders`.
#
# The key of a message becomes that of the record, so Kafka keeps the order, too. The header `message-id`
# tells consumers which message it is. A record may be there twice, because an acknowledgement got lost or a
# relay died.

from __future__ import annotations

import asyncio
import json
import logging
import os
from collections.abc import Mapping
from typing import Any, Final

from .table import Message, Outcome

VARIABLE: Final = "QUORUMLOG_KAFKA"
_POLL_S: Final = 0.005

logger = logging.getLogger("quorumlog.outbox.kafka")


class Kafka:
    def __init__(self, settings: str | Mapping[str, Any] | None, timeout_s: float) -> None:
        from confluent_kafka import Producer

        fixed = {"enable.idempotence": True, "message.timeout.ms": int(timeout_s * 1000)}
        self._producer = Producer({**_parse(settings), **fixed}, logger=logger)

    async def close(self) -> None:
        """Nothing is under way: a relay waits for its messages."""

    async def deliver(self, message: Message) -> Outcome:
        reports: list[Any] = []
        self._producer.produce(
            message.url.removeprefix("kafka://"),
            value=message.payload,
            key=message.message_key,
            headers=[("message-id", message.id.encode())],
            on_delivery=lambda error, record: reports.append(error),
        )
        while not reports:  # at the latest after the time-out, which the producer reports as well
            self._producer.poll(0)
            await asyncio.sleep(_POLL_S)
        return Outcome("SUCCESS") if reports[0] is None else Outcome("", f"{message.url}: {reports[0].str()}")


def _parse(settings: str | Mapping[str, Any] | None) -> Mapping[str, Any]:
    # Return settings of librdkafka. A text has the addresses of brokers, or settings as JSON.
    found = settings or os.environ.get(VARIABLE, "")
    if not found:
        raise ValueError(f"no broker is known: set {VARIABLE} to HOST:PORT,HOST:PORT,...")
    if isinstance(found, str):
        return json.loads(found) if found.startswith("{") else {"bootstrap.servers": found}
    return found

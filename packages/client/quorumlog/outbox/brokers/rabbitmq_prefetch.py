"""The messages that RabbitMQ has sent ahead, with a limit on the memory that they take.

RabbitMQ limits only their number: it does not implement AMQP's `prefetch_size`. Nor can a reader just stop
reading its socket, since either side would soon close the connection, which counts against the delivery limit
of each message. So bodies beyond the limit wait in temporary files, which have no name.
"""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, suppress
from tempfile import TemporaryFile
from typing import IO, Any, Final, NamedTuple

from .interface import BATCH_BYTES_MAX, BATCH_RECORDS_MAX

PREFETCH_RECORDS_MAX: Final = 2 * BATCH_RECORDS_MAX
PREFETCH_BYTES_MAX: Final = 4 * BATCH_BYTES_MAX
"""A few batches, so that the next one is there when one is stored."""


class Delivered(NamedTuple):
    """A message from the broker."""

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

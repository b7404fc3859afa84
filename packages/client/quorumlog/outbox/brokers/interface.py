"""The broker interfaces: a `Transport` for the relay and, for consumable brokers, a `Reader`."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from typing import Final, NamedTuple, Protocol

from ..results import AttemptResult
from ..table import Message

NOT_CONNECTED: Final = "it has not connected yet"
BATCH_RECORDS_MAX: Final = 100
BATCH_BYTES_MAX: Final = 4 << 20
"""Limits on one read. A batch is stored in one transaction, which blocks other writers on SQLite."""


class Transport(ABC):
    """Delivers the messages of one URL scheme."""

    @abstractmethod
    async def deliver(self, message: Message) -> AttemptResult:
        """Make one attempt. It succeeds only if the destination can no longer lose the message."""

    async def deliver_in_order(self, first: Message) -> list[AttemptResult]:
        """Attempt a message and any of its successors, and return the results up to the first failure."""
        return [await self.deliver(first)]

    async def close(self) -> None:  # noqa: B027 - optional hook
        """Close the transport's connections."""


class Record(NamedTuple):
    """A message as a broker delivers it. Any producer may have sent it, so its fields may hold any bytes."""

    id: bytes
    key: bytes
    body: bytes
    headers: Mapping[str, object]
    problem: str = ""
    """Why the record could not be fully decoded. If set, it must not be delivered."""
    partition: int = 0
    """A queue is a single partition."""


class Reader(Protocol):
    """Reads a topic or a queue. After any error, the consumer unsubscribes and subscribes again."""

    problem: str
    """Why reading fails. The consumer sets this after an error, and the reader clears it on recovery."""

    def subscribe(self) -> AbstractAsyncContextManager[None]: ...

    async def read(self) -> list[Record]:
        """Wait for the next records, and return a batch of them."""

    def identify(self, record: Record) -> Record:
        """Return a record with the id that the consumer's settings select, or with a problem."""

    async def acknowledge(self) -> None:
        """Acknowledge the last batch, which is now stored."""

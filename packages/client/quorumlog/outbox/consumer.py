"""The consumer, which moves messages from a broker into the outbox table, and runs a relay for them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from itertools import count
from typing import Any, Final, Protocol

from .._protocol.backoff import backoff_s
from .._protocol.redaction import redact
from ..databases import Source, transact
from ..http import split_url
from ..io import DaemonThread
from .destinations import check_url
from .inbox import Inbox, Record
from .kafka_reader import KafkaReader
from .names import check_consumer
from .rabbitmq_reader import RabbitMqReader
from .relay import Relay
from .table import FAILURES_MAX, check_options, printable

RETRY_S_MAX: Final = 10.0
"""The longest backoff after a failure of the broker or the database."""
CLOSE_S_MAX: Final = 5.0
"""How long a stopping consumer waits for its broker. What it could not acknowledge is delivered again."""
LINGER_S: Final = 0.03
LINGER_DELIVERIES_MIN: Final = 4
"""With this many deliveries in flight, the next poll waits up to LINGER_S for them, to record their results
in one commit. A poll costs as much as a delivery, and competes with the participant for the same database."""

logger = logging.getLogger("quorumlog.outbox")


class Reader(Protocol):
    """Reads a topic or a queue. After any error, the consumer unsubscribes and subscribes again."""

    def subscribe(self) -> AbstractAsyncContextManager[None]: ...

    async def read(self) -> list[Record]:
        """Wait for the next records, and return a batch of them."""

    async def acknowledge(self) -> None:
        """Tell the broker that the last batch is stored."""


class Consumer(Relay):
    """Consumes a Kafka topic or a RabbitMQ queue, and delivers each message to a participant of the service.

    It stores the messages in the service's outbox table before it acknowledges them, and skips duplicates.
    It is also a `Relay` for that table, so it retries failures, keeps the order of each key, and calls
    `reverse`. Use it like one: with `with`, with `async with`, or with `run`. Any number of processes may run
    the same consumer.
    """

    def __init__(
        self,
        connect: Source,
        source: str,
        url: str,
        *,
        name: str,
        reverse: str = "",
        check_back: str = "",
        failures_max: int = FAILURES_MAX,
        **relay_settings: Any,
    ) -> None:
        """Configure a consumer. It starts when its block is entered, or with `run`.

        Args:
            connect: The service's database, as for `Relay`. It needs the tables of `outbox.create_table` and
                `quorumlog.create_table`.
            source: `kafka://TOPIC` or `rabbitmq://QUEUE`.
            url: The HTTP URL of the participant that processes a message.
            name: A permanent name for this use of the messages: up to 63 ASCII letters, digits and `._:/-`.
                Each name processes a message once. It is also the default of Kafka's `group.id`.
            reverse: The URL of the producer's compensation. It gets the payload if the participant refuses,
                or after `failures_max` failures if the message was not processed. By default there is none,
                and a message is retried forever.
            check_back: The URL of the participant's check-back, which says whether it processed a message.
                Required with `reverse`, and not allowed without it.
            failures_max: Failed attempts before a message is given up, if there is a `reverse`. Defaults to
                10, which take about ten minutes.
            relay_settings: The arguments of `Relay`, such as `kafka` or `rabbitmq` for the broker.

        Raises:
            TypeError: `connect` is not a database, or is a single open connection.
            ValueError: An argument is invalid, or the broker's settings are missing or invalid.
            ImportError: The broker's client, confluent-kafka or aio-pika, is not installed.
        """
        super().__init__(connect, **relay_settings)
        split_url(url)
        check_options(url, reverse, check_back, failures_max)
        self._inbox = Inbox(check_consumer(name), url, reverse, check_back, failures_max)
        self._reader = self._new_reader(source)
        self._last_problem = ""
        """The last failure of the broker or the database, so that it is logged only once."""

    def _new_reader(self, source: str) -> Reader:
        if not source.startswith(("kafka://", "rabbitmq://")):
            raise ValueError("a consumer reads from kafka://TOPIC or rabbitmq://QUEUE")
        check_url(source)
        if source.startswith("kafka://"):
            return KafkaReader(self._brokers.kafka, source, self._inbox.name)
        return RabbitMqReader(self._brokers.rabbitmq, source, self._timeout_s)

    async def run(self, stopped: asyncio.Event) -> None:
        """Consume and deliver messages until the event `stopped` is set, and finish the deliveries in flight.

        Errors of the broker and the database are logged and retried, not raised.
        """
        thread = DaemonThread("inbox database")
        receiving = asyncio.create_task(self._receive(thread))
        stopping = asyncio.create_task(stopped.wait())
        stopping.add_done_callback(lambda _: receiving.cancel())
        try:
            await super().run(stopped)
        finally:
            stopping.cancel()
            await asyncio.wait([receiving], timeout=CLOSE_S_MAX)
            receiving.cancel()
            thread.shutdown()

    async def _pause(
        self, pause_s: float, stopping: asyncio.Task[Any], running: Collection[asyncio.Task[Any]]
    ) -> None:
        await super()._pause(pause_s, stopping, running)
        if len(running) >= LINGER_DELIVERIES_MIN:
            await asyncio.wait(running, timeout=LINGER_S)

    async def _receive(self, thread: DaemonThread) -> None:
        """Store and acknowledge batches until this task is cancelled, which is safe at any point."""
        failures = 0
        while True:
            try:
                async with self._reader.subscribe():
                    while True:
                        await self._store(await self._reader.read(), thread)
                        await self._reader.acknowledge()
                        failures, self._last_problem = 0, ""
            except Exception as error:
                await self._back_off("cannot read from its broker", error, failures)
                failures += 1

    async def _store(self, records: Sequence[Record], thread: DaemonThread) -> None:
        """Retry until the records are stored. Requeuing would count against RabbitMQ's delivery limit."""
        entries = [self._inbox.entry(record) for record in records]
        store = partial(self._inbox.store, entries)
        for failures in count():
            try:
                return await self._use_database(partial(transact, body=store), thread)
            except Exception as error:
                await self._back_off("cannot store messages in its database", error, failures)

    async def _back_off(self, what: str, error: Exception, failures: int) -> None:
        text = printable(redact(str(error).partition("\n")[0]))
        problem = f"{what}, and will retry: {type(error).__name__}: {text}"
        if problem != self._last_problem:
            self._last_problem = problem
            logger.warning("the consumer %s %s", self._inbox.name, problem)
        await asyncio.sleep(backoff_s(failures, first_s=0.2, max_s=RETRY_S_MAX))

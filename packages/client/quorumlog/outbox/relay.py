"""The relay, which polls the outbox table and delivers its messages."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final, Self

from ..databases import Database, Source, check_source, transact, use
from ..io import LoopIo
from .delivery import Brokers, Delivery
from .leases import PER_URL_MAX, claim, record_result, remove_expired
from .table import KEEP_S, AttemptResult, Message

DELIVERIES_MAX: Final = 32
"""Concurrent deliveries of one relay. Each has its own connection."""
FAIRNESS_INTERVAL_S: Final = 1.0
"""How often a relay polls only for URLs with no delivery in flight, so that one URL's backlog cannot starve
the others."""
LEASE_MARGIN_S: Final = 20.0
"""How much longer than an attempt a lease lasts: the time to write the result, even to a busy database."""

logger = logging.getLogger("quorumlog.outbox")


class Relay:
    """Delivers the messages of an outbox in the background, at least once and in order for each key.

    Use `async with Relay(connect):` on an event loop, or `with Relay(connect):` elsewhere, which starts a
    thread. Leaving the block waits for the deliveries in flight. Any number of relays may share a table,
    inside the service or in processes of their own.

    A failed delivery is retried with exponential backoff, from one or two seconds up to five minutes.
    """

    def __init__(
        self,
        connect: Source,
        *,
        coordinator: str | None = None,
        kafka: str | Mapping[str, Any] | None = None,
        rabbitmq: str | None = None,
        timeout_s: float = 10.0,
        poll_s: float = 1.0,
        keep_s: float = KEEP_S,
    ) -> None:
        """Configure a relay. It starts when its block is entered, or with `run`.

        Args:
            connect: The service's database: a function that opens a connection, such as `lambda:
                sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; an asyncpg pool; or
                `django.db.connection`.
            coordinator: For `topic://` URLs: the base URLs of the coordinator's nodes, separated by commas.
                Defaults to the environment variable QUORUMLOG_COORDINATOR, or else to a local cluster.
            kafka: For `kafka://` URLs: "HOST:PORT,...", or librdkafka's settings. Defaults to
                QUORUMLOG_KAFKA.
            rabbitmq: For `rabbitmq://` URLs: an `amqp://` URL. Defaults to QUORUMLOG_RABBITMQ.
            timeout_s: The timeout of one attempt in seconds. Defaults to 10.
            poll_s: Seconds between polls for new messages. Defaults to 1.
            keep_s: Seconds for which finished messages stay in the table. Defaults to a week.

        Raises:
            TypeError: `connect` is not a database, or is a single open connection.
            ValueError: `timeout_s` or `poll_s` is not positive, or `keep_s` is negative.
        """
        check_source(connect)
        if timeout_s <= 0 or poll_s <= 0 or keep_s < 0:
            raise ValueError("timeout_s and poll_s must be more than 0, and keep_s at least 0")
        self._connect = connect
        self._brokers = Brokers(coordinator, kafka, rabbitmq)
        self._timeout_s = timeout_s
        self._poll_s = poll_s
        self._keep_s = keep_s
        self._io = LoopIo()
        self._stop: Callable[[], Any] = lambda: None
        self._last_error = ""
        """The last database error, so that it is logged only once."""
        self._ended: asyncio.Task[None] | threading.Thread | None = None

    async def __aenter__(self) -> Self:
        stopped = asyncio.Event()
        self._stop = stopped.set
        self._ended = asyncio.create_task(self.run(stopped))
        return self

    async def __aexit__(self, *_: object) -> None:
        assert isinstance(self._ended, asyncio.Task)
        self._stop()
        await self._ended

    def __enter__(self) -> Self:
        is_ready = threading.Event()

        async def main() -> None:
            stopped, loop = asyncio.Event(), asyncio.get_running_loop()
            self._stop = lambda: loop.call_soon_threadsafe(stopped.set)
            is_ready.set()
            await self.run(stopped)

        # If the program ends without leaving the block, the thread does not keep it alive.
        self._ended = threading.Thread(target=lambda: asyncio.run(main()), name="outbox", daemon=True)
        self._ended.start()
        is_ready.wait()
        return self

    def __exit__(self, *_: object) -> None:
        assert isinstance(self._ended, threading.Thread)
        self._stop()
        self._ended.join()

    async def run(self, stopped: asyncio.Event) -> None:
        """Deliver messages until the event `stopped` is set, and then finish the deliveries in flight.

        Database errors are logged and retried, not raised.
        """
        delivery = Delivery(self._timeout_s, self._brokers)
        stopping = asyncio.create_task(stopped.wait())
        running: dict[asyncio.Task[AttemptResult], Message] = {}
        results: list[tuple[Message, AttemptResult]] = []
        now, fairness_at = asyncio.get_running_loop().time, 0.0
        try:
            while True:
                capacity = 0 if stopping.done() else DELIVERIES_MAX - len(running)
                try:
                    in_flight = Counter(message.url for message in running.values())
                    busy_from = PER_URL_MAX
                    if now() >= fairness_at:
                        busy_from, fairness_at = 1, now() + FAIRNESS_INTERVAL_S
                    claimed = await self._poll(results, capacity, in_flight, busy_from)
                    results, self._last_error = [], ""
                except Exception as error:
                    claimed = []  # the results are written later, or their leases expire
                    self._log_error(error)
                running |= {asyncio.create_task(delivery.deliver(each)): each for each in claimed}
                if stopping.done() and not running:
                    return
                awaited = running if stopping.done() else {stopping, *running}
                await asyncio.wait(awaited, timeout=self._poll_s, return_when=asyncio.FIRST_COMPLETED)
                done = [task for task in running if task.done()]
                results += [(running.pop(task), task.result()) for task in done]
        finally:
            for task in (stopping, *running):
                task.cancel()
            await delivery.close()

    async def _poll(
        self,
        results: list[tuple[Message, AttemptResult]],
        capacity: int,
        in_flight: Counter[str],
        busy_from: int,
    ) -> list[Message]:
        """Write the results of attempts, delete old messages and claim new ones, all in one transaction."""

        async def poll(database: Database) -> list[Message]:
            for message, result in results:
                await record_result(database, message, result, self._keep_s)
            if not capacity:
                return []
            await remove_expired(database)
            lease_s = self._timeout_s + LEASE_MARGIN_S
            return await claim(database, capacity, in_flight, lease_s, busy_from=busy_from)

        def run_poll() -> Any:
            try:
                return use(self._connect, lambda database: transact(database, poll))
            finally:
                # Django does this after each request.
                getattr(self._connect, "close_if_unusable_or_obsolete", lambda: None)()

        claimed: list[Message] = await self._io.call(run_poll)
        return claimed

    def _log_error(self, error: Exception) -> None:
        problem = f"{type(error).__name__}: {str(error).partition(chr(10))[0]}"
        if problem != self._last_error:
            self._last_error = problem
            logger.warning("the outbox's database failed, and the relay will retry: %s", problem)

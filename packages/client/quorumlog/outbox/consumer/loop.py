"""The consumer, which moves messages from a broker into the outbox table, and runs a relay for them.

If enabled, a `BarrierCleaner` deletes the consumer's old rows from the barrier table. Each message leaves two
rows: one when it is stored, and one when it is processed or given up. Both are kept while the message is
pending or can be reopened, since its next attempt relies on them. Rows of other consumers and of participants
are never touched.
"""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from math import ceil
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from ... import barrier_batches
from ..._protocol.backoff import backoff_s
from ...barrier_batches import Call
from ...databases import Database, Source, transact
from ...databases.statements import markers, without_scans
from ...http import split_url
from ...io import DaemonThread
from ..brokers.interface import BATCH_RECORDS_MAX, Record
from ..names import UNREADABLE_URL, check_consumer, consumer_of, with_consumer
from ..relay import Relay
from ..relay.delivery import Delivery
from ..relay.fairness import SLOT, URL_SHARES
from ..relay.leases import abandon_delivery
from ..relay.loop import Attempted
from ..relay.poller import Poller
from ..relay.scanner import INTERRUPTED, PAGE_ROWS, Receiver
from ..results import AttemptResult, ResultKind
from ..table import (
    FAILURES_MAX,
    PLAIN_BRANCH,
    REVERSIBLE_BRANCH,
    REVERSING,
    WAITING,
    Message,
    check_options,
    check_reversal,
    printable,
    use_database,
)
from ..throttled_log import ThrottledLog, first_line
from .handlers import CLAIM_WINDOW_S, Handler
from .inbox import Inbox

RETRY_S_MAX: Final = 10.0
"""The longest backoff after a broker or database failure."""
CLOSE_S_MAX: Final = 5.0
"""How long a stopping consumer waits for its broker. Unacknowledged records are redelivered."""
LINGER_S: Final = 0.03
LINGER_DELIVERIES_MIN: Final = 4
"""With this many deliveries in flight, the next poll waits up to LINGER_S for them, to record their results
in one commit. A poll costs as much as a delivery, and competes with the participant for the same database."""

CLEANUP_PAGE_ROWS: Final = 500
"""Rows to read and delete per transaction, so that locks are held only briefly."""
CLEANUP_PAUSE_S_MAX: Final = 3600.0
"""The maximum pause between passes. The pause is otherwise a tenth of the retention."""
CLEANUP_RETRY_S: Final = 10.0

logger = logging.getLogger("quorumlog.outbox")


class Consumer(Relay):
    """Consumes a Kafka topic or a RabbitMQ queue, and passes each message to a function or a participant.

        def pay(cursor, order: Order) -> None: ...

        Consumer(connect, "kafka://orders", function=pay, name="account").serve()

    The consumer stores messages in the service's outbox table before acknowledging them, and skips
    duplicates. It is also a `Relay` for that table, so it retries failures and calls `reverse`. Run it like a
    relay, using `serve`, `with`, `async with` or `run`. Any number of processes may run the same consumer,
    with the same name and source, and only those processes deliver its messages.

    The messages of a partition or queue run one at a time, in order. A failing message blocks only later
    messages with the same key, or in the same partition if it has no key.

    Args:
        connect: The service's database, as for `Relay`, ideally a pool. Call `outbox.create_table` and
            `quorumlog.create_table` on it first.
        source: `kafka://TOPIC` or `rabbitmq://QUEUE`.
        url: The HTTP URL of a participant that processes the messages, instead of `function`. A function is
            also accepted in this position.
        name: A permanent name for this use of the messages: up to 63 ASCII letters, digits and `._:/-`. Each
            name processes a message once. It is also the default for Kafka's `group.id`.
        function: The message handler, called as `function(handle, payload)` in a transaction. If it requires
            a third argument, it receives a `ReceivedMessage`. It may raise `Refused`, and must neither commit
            nor roll back. Define it with `async def` if the database is asynchronous.
        reverse: The URL of the producer's compensation. It receives the payload after a refusal, or after
            `failures_max` failures if the message was not processed. By default there is none, and a message
            is retried forever.
        check_back: The URL of the participant's check-back, which reports whether it processed a message.
            Required with a participant and `reverse`, and not allowed otherwise.
        failures_max: Failed attempts before a message is given up, if there is a `reverse`. Defaults to 10,
            which take about ten minutes.
        id_header: The header that holds the message id, such as Debezium's "id". Defaults to Kafka's
            `message-id` header, or RabbitMQ's `message_id` property.
        tombstones: Whether to deliver a record without a value, as the payload None, or skip it. By default
            it is delivered to a participant but not to a function.
        concurrency: How many messages a process may run concurrently. Defaults to 1. With more, only messages
            with the same key stay in order, so lock any row that several keys change. Each function call
            needs a connection. The effective limit is 8 for a participant, and 1 for a function on SQLite.
        share_transactions: Whether up to 60 messages may share a transaction, which is faster. They then also
            share its locks, its settings and its `now()`. By default each has its own.
        forget_after_s: Seconds after which the ids of this consumer's finished messages are deleted from the
            barrier table. A record that is redelivered later takes effect again, so choose a value above the
            topic's retention. By default nothing is deleted.
        relay_settings: The arguments of `Relay`, such as `kafka` or `rabbitmq` for the broker.

    Raises:
        TypeError: `connect` is not a database or is a single open connection, the function has the wrong
            parameters, or both or neither of `function` and `url` are given.
        ValueError: An argument is invalid, or the broker's settings are missing or invalid.
        ImportError: The broker's client, confluent-kafka or aio-pika, is not installed.
    """

    def __init__(
        self,
        connect: Source,
        source: str,
        url: str | Callable[..., Any] | None = None,
        *,
        name: str,
        function: Callable[..., Any] | None = None,
        reverse: str = "",
        check_back: str = "",
        failures_max: int = FAILURES_MAX,
        id_header: str = "",
        tombstones: bool | None = None,
        concurrency: int | None = None,
        share_transactions: bool = False,
        forget_after_s: float | None = None,
        **relay_settings: Any,
    ) -> None:
        """Configure a consumer. It starts when its block is entered, or with `serve` or `run`."""
        super().__init__(connect, **relay_settings)
        self._handler: Handler | None = None
        concurrency = 1 if concurrency is None else concurrency
        if concurrency not in range(1, URL_SHARES + 1):
            raise ValueError(f"concurrency must be a whole number from 1 to {URL_SHARES}")
        receiver = Receiver(check_consumer(name), source, orders_partitions=concurrency == 1)
        if function is None and not isinstance(url, str):
            function, url = url, None
        if function is not None and url is None:
            if check_back:
                raise ValueError("check_back does not apply to a function: omit it")
            check_reversal(failures_max, reverse)
            handler = Handler(connect, function, self._timeout_s, concurrency, share_transactions)
            self._receiver = receiver._replace(cost=handler.cost, is_free=lambda: not handler.problem())
            self._handler, url = handler, ""
        elif function is None and isinstance(url, str):
            split_url(url)
            check_options(url, reverse, check_back, failures_max)
            if share_transactions:
                raise ValueError("share_transactions applies to a function, not to a URL")
            cost = max(ceil(URL_SHARES / concurrency), SLOT)
            self._receiver = receiver._replace(cost=lambda: cost)
        else:
            raise TypeError("a consumer needs either a function or a participant's url")
        self._takes_tombstones = bool(url) if tombstones is None else tombstones
        self._reader = self._brokers.reader(source, name, id_header, self._timeout_s)
        self._inbox = Inbox(
            name,
            source,
            url,
            reverse,
            check_back,
            failures_max,
            receiver.orders_partitions,
            self._reader.identify,
        )
        self._new_ids: deque[str] = deque(maxlen=PAGE_ROWS)
        """One id per key that received messages since the last poll. A scan finds any others."""
        self._has_active_run = False
        """Whether the messages of a partition are being attempted, as of the last poll."""
        self._store_error: str | None = None
        self._last_warning = ""
        self._cleaner = None if forget_after_s is None else BarrierCleaner(name, forget_after_s)

    def problem(self) -> str:
        """Return what currently prevents the consumer from working, or "". See `Relay.problem`."""
        if problem := (self._handler and self._handler.problem()) or super().problem():
            return problem
        if error := self._store_error:
            return f"the database cannot store messages: {error}"
        return f"the broker cannot be read: {printable(error)}" if (error := self._reader.problem) else ""

    async def run(self, stopped: asyncio.Event) -> None:
        """Consume and deliver messages until `stopped` is set, then finish the deliveries in flight.

        Broker and database errors are logged and retried, not raised.
        """
        thread, self._has_stored = DaemonThread("inbox database"), asyncio.Event()
        receiving = asyncio.create_task(self._receive(thread))
        stopping = asyncio.create_task(stopped.wait())
        if self._cleaner:
            cleaning = asyncio.create_task(self._cleaner.run(self._connect, thread))
            stopping.add_done_callback(lambda _: cleaning.cancel())
        stopping.add_done_callback(lambda _: receiving.cancel())
        try:
            await super().run(stopped)
        finally:
            stopping.cancel()
            if self._handler:
                await self._handler.close()
            await asyncio.wait([receiving], timeout=CLOSE_S_MAX)
            receiving.cancel()
            thread.shutdown()

    # --- delivering -----------------------------------------------------------------------------------------

    async def _resend_after_restores(self, delivery: Delivery, thread: DaemonThread) -> None:
        """Do nothing: only relays resend messages."""

    async def _poll(self, poller: Poller, thread: DaemonThread, *, claims: bool) -> list[Message]:
        new_ids = list(self._new_ids)
        self._new_ids.clear()
        self._has_stored.clear()
        self._has_active_run = False

        async def poll(database: Database) -> list[Message]:
            claimed = await poller.poll(database, claims=claims, new_ids=new_ids)
            if self._handler:
                self._handler.adapt_to(database)
            return claimed

        claimed = await use_database(self._connect, poll, thread)
        self._has_active_run = poller.has_active_run
        return claimed

    def _is_received(self, message: Message) -> bool:
        return bool(consumer_of(message.id)) and message.url != UNREADABLE_URL

    def _with_settings(self, message: Message) -> Message:
        return self._inbox.with_settings(message) if self._is_received(message) else message

    async def _deliver(self, delivery: Delivery, message: Message) -> Attempted:
        if message.reason == INTERRUPTED:
            self._log.warn(INTERRUPTED, "message %s is being retried: %s", message.id, INTERRUPTED)
        if not self._is_received(message):
            return await super()._deliver(delivery, message)
        messages = [message, *message.successors]
        until, results = time.monotonic() + CLAIM_WINDOW_S, list[AttemptResult]()
        while remaining := messages[len(results) :]:
            results += await self._attempt(delivery, remaining[0]._replace(successors=tuple(remaining[1:])))
            last = messages[len(results) - 1]
            if time.monotonic() > until:
                break
            if self._handler and _is_final_refusal(last, results[-1]):
                # The barrier has recorded the refusal, so the reversal need not wait for the outbox table.
                messages[len(results) - 1] = abandon_delivery(last, results[-1])
                results.pop()
            elif results[-1].kind is not ResultKind.SUCCEEDED:
                break
        return messages[0]._replace(successors=tuple(messages[1:])), results

    async def _attempt(self, delivery: Delivery, message: Message) -> list[AttemptResult]:
        """Attempt a received message, and as many of its successors as can be sent with it."""
        if message.state == REVERSING:
            return await delivery.deliver(message)
        if self._handler:
            return await self._handler.deliver(message)
        [result] = await delivery.deliver(message)
        return [result._replace(kind=ResultKind.DEFERRED) if result.is_outage else result]

    async def _pause(
        self, pause_s: float, stopping: asyncio.Task[Any], running: Collection[asyncio.Task[Any]]
    ) -> None:
        if self._has_active_run:  # new messages wait for the end of the run anyway
            return await super()._pause(pause_s, stopping, running)
        has_stored = asyncio.create_task(self._has_stored.wait())
        try:
            await super()._pause(pause_s, stopping, [has_stored, *running])
        finally:
            has_stored.cancel()
        if len(running) >= LINGER_DELIVERIES_MIN:
            await asyncio.wait(running, timeout=LINGER_S)

    # --- receiving ------------------------------------------------------------------------------------------

    async def _receive(self, thread: DaemonThread) -> None:
        """Store and acknowledge batches until this task is cancelled, which is safe at any point."""
        failures = 0
        while True:
            # Check the database first: a quorum queue drops a message that is redelivered too often.
            await self._retry_transaction(self._inbox.check_tables, thread)
            try:
                async with self._reader.subscribe():
                    await self._reparse_unreadable(thread)
                    while True:
                        await self._store(await self._reader.read(), thread)
                        await self._reader.acknowledge()
                        failures, self._last_warning = 0, ""
            except Exception as error:
                self._reader.problem = first_line(error)
                await self._back_off("cannot read from its broker", error, failures)
                failures += 1

    async def _reparse_unreadable(self, thread: DaemonThread) -> None:
        """Release the messages that were unreadable under earlier settings."""
        numbers = await self._retry_transaction(self._inbox.find_unreadable, thread)
        for start in range(0, len(numbers), BATCH_RECORDS_MAX):
            page = numbers[start : start + BATCH_RECORDS_MAX]
            if ids := await self._retry_transaction(partial(self._inbox.reparse, page), thread):
                logger.info("the consumer %s can now read %d stored messages", self._inbox.name, len(ids))
                self._new_ids += ids
                self._has_stored.set()

    async def _store(self, records: Sequence[Record], thread: DaemonThread) -> None:
        entries = [self._inbox.entry(record) for record in records if record.body or self._takes_tombstones]
        if not entries:
            return
        await self._retry_transaction(partial(self._inbox.store, entries), thread)
        rows = [entry.rows[0] for entry in entries]
        self._new_ids += {row["message_key"]: str(row["id"]) for row in rows}.values()
        self._has_stored.set()
        for entry in entries:
            if entry.problem:
                text = (
                    "message %s is stuck. Correct the consumer's settings, or use `quorumlog outbox drop`: %s"
                )
                self._log.warn(entry.problem[:60], text, str(entry.rows[0]["id"]), entry.problem)

    async def _retry_transaction[Result](
        self, body: Callable[[Database], Awaitable[Result]], thread: DaemonThread
    ) -> Result:
        """Retry a transaction until it commits. Requeuing would count against RabbitMQ's delivery limit."""
        failures = 0
        while True:
            try:
                result = await use_database(self._connect, partial(transact, body=body), thread)
                self._store_error = None
                return result
            except Exception as error:
                self._store_error = first_line(error)
                await self._back_off("cannot store messages in its database", error, failures)
                failures += 1

    async def _back_off(self, what: str, error: Exception, failures: int) -> None:
        warning = f"{what}, and will retry: {first_line(error)}"
        if warning != self._last_warning:
            self._last_warning = warning
            logger.warning("the consumer %s %s", self._inbox.name, warning)
        await asyncio.sleep(backoff_s(failures, first_s=0.2, max_s=RETRY_S_MAX))


def _is_final_refusal(message: Message, result: AttemptResult) -> bool:
    return message.state == WAITING and message.is_reversible and result.kind is ResultKind.REFUSED


class BarrierCleaner:
    """Deletes a consumer's expired rows from the barrier table, one page at a time."""

    def __init__(self, consumer: str, after_s: float) -> None:
        if not after_s >= 1:
            raise ValueError("forget_after_s must be at least 1")
        self._consumer = consumer
        self._after_s = after_s
        self._cursor = ""
        self._log = ThrottledLog()

    async def run(self, connect: Source, thread: DaemonThread) -> None:
        """Run until cancelled, with a duty cycle of 20% while there are rows to delete and 5% otherwise."""
        while True:
            started_at = time.monotonic()
            try:
                has_deleted = await use_database(connect, self._step, thread)
            except Exception as error:
                text = "the consumer %s cannot delete old ids, and will retry: %s"
                self._log.warn("failure", text, self._consumer, first_line(error))
                await asyncio.sleep(CLEANUP_RETRY_S)
                continue
            if self._cursor:
                await asyncio.sleep((time.monotonic() - started_at) * (4 if has_deleted else 19))
            else:
                await asyncio.sleep(min(self._after_s / 10, CLEANUP_PAUSE_S_MAX))

    async def _step(self, database: Database) -> bool:
        """Clean the next page, and return whether it had anything to delete."""

        async def clean(database: Database) -> tuple[bool, str]:
            async with without_scans(database):
                old, cursor = await barrier_batches.find_old(
                    database, self._cursor, self._after_s, CLEANUP_PAGE_ROWS
                )
                ids = {call: message_id for call in old if (message_id := self._message_id(call))}
                needed = await _find_unfinished(database, set(ids.values())) if ids else set()
                if expired := [call for call, message_id in ids.items() if message_id not in needed]:
                    await database.limit_lock_waits()
                    await barrier_batches.delete(database, expired)
            return bool(expired), cursor

        has_deleted, self._cursor = await transact(database, clean)
        return has_deleted

    def _message_id(self, call: Call) -> str | None:
        """Return the outbox id of the message that a barrier row belongs to, or None if it is not ours."""
        branch = call.branch_id, call.op
        if consumer_of(call.gid) == self._consumer and branch in (PLAIN_BRANCH, REVERSIBLE_BRANCH):
            return call.gid
        if branch == (self._consumer, "action"):
            return with_consumer(unquote_to_bytes(call.gid), self._consumer)
        return None


async def _find_unfinished(database: Database, message_ids: set[str]) -> set[str]:
    """Return the ids of the messages that may still be attempted."""
    query = f"SELECT id, is_open, state FROM quorumlog_outbox WHERE id IN ({markers(message_ids)})"  # noqa: S608
    rows = await database.select(query, *message_ids)
    return {message_id for message_id, is_open, state in rows if is_open or state == "dropped"}

"""The relay, which polls the outbox table and delivers its messages.

A `Resender` reopens the workflow starts and messages that a cluster restore may have lost. A row is reopened
if it was added before the cluster resumed and delivered after the backup was taken. Both bounds have a
margin, which is safe because the coordinator ignores duplicates. The row keeps its number, and thus its
position among its workflow's rows. The restore id is added to its URL so that no relay reopens it twice.
"""

import asyncio
import logging
import os
import signal
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, Self

from ..._protocol.signing import Secrets
from ...cancellation import shielded
from ...databases import Database, Source, check_source, transact
from ...errors import TransactionError
from ...initiator import URLS_VARIABLE
from ...io import DaemonThread
from ...loops import start_loop
from ...prefix_headers import Headers
from ...tls import ClientTls, File, TlsFiles
from ..brokers import Brokers
from ..brokers.workflows import SCHEME, Restore, WorkflowRequests, resent_url
from ..results import SUCCESS, AttemptResult, ResultKind
from ..table import ASKING, KEEP_S, REVERSING, WAITING, Message, now_ms, printable, use_database
from ..throttled_log import ThrottledLog, first_line
from .delivery import Credentials, Delivery
from .leases import BACKOFF_S_MAX, next_state
from .poller import Poller
from .scanner import Receiver

STOP_MARGIN_S: Final = 5.0
"""How much longer than an attempt a stopping relay waits, so that it can record the last results."""
_FAILURE_MESSAGES: Final = {
    WAITING: "will be retried, and blocks the messages behind it",
    ASKING: "has failed too often, and will be reversed unless it was processed",
    REVERSING: "is not reversed yet, and blocks the messages behind it",
    "dropped": "is dropped, as it has no value and cannot be reversed. To skip such records, pass"
    " tombstones=False",
}
"""The log text for a failed message, keyed by its next state."""

type Attempted = tuple[Message, list[AttemptResult]]
"""A message with its successors, in the states they were last attempted in, and the attempts' results."""

POLL_S: Final = 5.0
"""How often to poll for the last restore. A relay that delivers to workflows detects one immediately."""
MARGIN_S: Final = 600
PAGE_ROWS: Final = 1_000
RECENT_S: Final = 8 * 86_400
"""How long after a restore a newly started relay still reports that the backup was too old."""

type UseDatabase = Callable[[Callable[[Database], Coroutine[Any, Any, Any]]], Awaitable[Any]]

logger = logging.getLogger("quorumlog.outbox")


class Relay:
    """Delivers the messages of an outbox in the background, at least once and in order for each key.

    Use `async with Relay(connect):` on an event loop, or `with Relay(connect):` elsewhere, which starts a
    thread. Exiting the block waits for the deliveries in flight, for at most a few seconds more than
    `timeout_s`. A dedicated program calls `serve` instead. Any number of relays may share a table, inside the
    service or in separate processes.

    A failed delivery is retried with exponential backoff, from one or two seconds up to five minutes. While
    a destination is down, a single message probes it at least every 30 seconds, and the other retries wait
    for their turn.
    """

    def __init__(
        self,
        connect: Source,
        *,
        coordinator: str | None = None,
        token: str | None = None,
        cacert: File = None,
        cert: File = None,
        key: File = None,
        kafka: str | Mapping[str, Any] | None = None,
        rabbitmq: str | None = None,
        headers: Headers | None = None,
        signing_secret: Secrets = None,
        timeout_s: float = 10.0,
        poll_s: float = 1.0,
        keep_s: float = KEEP_S,
    ) -> None:
        """Configure a relay. It starts when its block is entered, or with `run`.

        Args:
            connect: The service's database: a function that opens a connection, such as
                `lambda: sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; a psycopg or asyncpg
                pool; or `django.db.connection`.
            coordinator: For workflows and `topic://` URLs: the base URLs of the coordinator's nodes,
                separated by commas. Defaults to the environment variable QUORUMLOG_COORDINATOR, or else to a
                local cluster.
            token: The coordinator's bearer token. Defaults to QUORUMLOG_COORDINATOR_TOKEN, if it is set.
            cacert, cert, key: For a coordinator with https: the CA, the client certificate and its key, as
                for `Coordinator`.
            kafka: For `kafka://` URLs: "HOST:PORT,...", or librdkafka's settings. Defaults to
                QUORUMLOG_KAFKA.
            rabbitmq: For `rabbitmq://` URLs: an `amqp://` URL. Defaults to QUORUMLOG_RABBITMQ.
            headers: HTTP headers by URL prefix, such as `{"https://stock.example": {"Authorization": ...}}`.
                Deliveries, check-backs and compensations use the longest matching prefix. The headers are
                never stored or logged. Defaults to the JSON in QUORUMLOG_OUTBOX_HEADERS.
            signing_secret: One or more secrets that sign all HTTP calls. Defaults to the environment variable
                QUORUMLOG_SIGNING_SECRET, if it is set.
            timeout_s: The timeout of one attempt in seconds. Defaults to 10.
            poll_s: Seconds between polls while there are no new messages. Defaults to 1.
            keep_s: Seconds for which finished messages stay in the table. Defaults to a week.

        Raises:
            TypeError: `connect` is not a database, or is a single open connection.
            ValueError: `timeout_s` or `poll_s` is not positive, `keep_s` is negative, or `headers`, a
                secret or a certificate file is invalid.
        """
        check_source(connect)
        if timeout_s <= 0 or poll_s <= 0 or keep_s < 0:
            raise ValueError("timeout_s and poll_s must be positive, and keep_s must not be negative")
        self._connect = connect
        self._brokers = Brokers(coordinator, kafka, rabbitmq, TlsFiles(cacert, cert, key), token)
        if cacert or cert or key:
            ClientTls(self._brokers.coordinator_tls)  # fail now rather than on the first topic message
        self._credentials = Credentials(headers, signing_secret)
        self._timeout_s = timeout_s
        self._poll_s = poll_s
        self._keep_s = keep_s
        self._receiver = Receiver()
        self._log = ThrottledLog()
        self._last_error: str | None = None
        self._polled_at: float | None = None
        """When the last poll finished, or None if the relay is not running."""
        self._last_attempts = dict.fromkeys(("kafka", "rabbitmq"), (0.0, SUCCESS))
        """The time and result of the last attempt, for each kind of broker."""

    def problem(self) -> str:
        """Return a one-line description of what prevents the relay from working, or "". Use it for probes.

        The cause may be the database, the broker or, for a consumer, having no free thread. Messages that
        keep failing are listed by `status` instead. This method is thread-safe and never blocks.
        """
        now, polled_at = time.monotonic(), self._polled_at
        if polled_at is None:
            return "it is not running"
        if error := self._last_error:
            return f"the database has failed: {error}"
        if now - polled_at > self._poll_s + self._timeout_s:
            return f"the database has not answered for {now - polled_at:.0f} s, or the event loop is blocked"
        for ended_at, result in self._last_attempts.values():
            # A failed message that was not retried within the longest backoff must have been dropped.
            may_be_retried = now - ended_at < BACKOFF_S_MAX + self._timeout_s
            if result != SUCCESS and may_be_retried:
                return f"the broker has not taken the last message: {printable(result.reason)}"
        return ""

    async def __aenter__(self) -> Self:
        self._stopped = asyncio.Event()
        self._running = asyncio.create_task(self.run(self._stopped))
        return self

    async def __aexit__(self, *_: object) -> None:
        self._stopped.set()
        with shielded():
            await self._running

    def __enter__(self) -> Self:
        loop, self._thread = start_loop("outbox")
        self._exit = ExitStack()
        self._exit.callback(self._thread.join)
        self._exit.callback(loop.call_soon_threadsafe, loop.stop)
        asyncio.run_coroutine_threadsafe(self.__aenter__(), loop).result()
        self._exit.callback(lambda: asyncio.run_coroutine_threadsafe(self.__aexit__(), loop).result())
        return self

    def __exit__(self, *_: object) -> None:
        if self._thread.is_alive():  # a forked child has no such thread to wait for
            self._exit.close()

    def serve(self) -> None:
        """Run on a new event loop until SIGINT or SIGTERM, and then finish the deliveries in flight."""
        asyncio.run(until_signal(self.run))

    async def run(self, stopped: asyncio.Event) -> None:
        """Deliver messages until `stopped` is set, and then finish the deliveries in flight.

        Database errors are logged and retried, not raised.
        """
        self._polled_at = time.monotonic()
        delivery = Delivery(self._timeout_s, self._brokers, self._credentials)
        thread = DaemonThread("outbox database")
        stopping = asyncio.create_task(stopped.wait())
        working = asyncio.create_task(self._work(delivery, thread, stopping))
        resending = asyncio.create_task(self._resend_after_restores(delivery, thread))
        try:
            await asyncio.wait([stopping, working], return_when=asyncio.FIRST_COMPLETED)
            await asyncio.wait([working], timeout=self._timeout_s + STOP_MARGIN_S)
            if working.done():
                working.result()
            else:
                logger.warning("the relay is stopping with a query still pending. Its leases will expire")
        finally:
            self._polled_at = None
            stopping.cancel()
            working.cancel()
            resending.cancel()
            thread.shutdown()
            await delivery.close()
            await asyncio.wait([resending], timeout=STOP_MARGIN_S)  # it may be closing a connection

    async def _work(self, delivery: Delivery, thread: DaemonThread, stopping: asyncio.Task[Any]) -> None:
        poller = Poller(self._timeout_s, self._poll_s, self._keep_s, self._receiver, holds_retries=True)
        running: list[asyncio.Task[Attempted]] = []
        try:
            while True:
                try:
                    claimed = await self._poll(poller, thread, claims=not stopping.done())
                    pause_s, self._last_error = poller.pause_s(), None
                except Exception as error:  # the results are written later, or their leases expire
                    claimed, pause_s = [], self._poll_s
                    self._log_error(error)
                self._polled_at = time.monotonic()
                for message in map(self._with_settings, claimed):
                    running.append(asyncio.create_task(self._deliver(delivery, message)))
                if not stopping.done():
                    await self._pause(pause_s, stopping, running)
                elif running:
                    await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
                else:
                    return
                for task in [task for task in running if task.done()]:
                    running.remove(task)
                    message, results = task.result()
                    poller.finish(message, *results)
                    self._log_failure((message, *message.successors)[len(results) - 1], results[-1])
                    self._record_broker_result(message, results[-1])
        finally:
            for task in running:
                task.cancel()

    # A consumer overrides the next five methods.

    async def _resend_after_restores(self, delivery: Delivery, thread: DaemonThread) -> None:
        use = partial(use_database, self._connect, thread=thread)
        is_configured = bool(self._brokers.coordinator or os.environ.get(URLS_VARIABLE))
        await Resender(use, delivery, self._keep_s).run(has_coordinator=is_configured)

    async def _poll(self, poller: Poller, thread: DaemonThread, *, claims: bool) -> list[Message]:
        """Record the results of attempts, and return newly claimed messages."""
        return await use_database(self._connect, partial(poller.poll, claims=claims), thread)

    def _with_settings(self, message: Message) -> Message:
        """Return a claimed message with its current destination URLs."""
        return message

    async def _deliver(self, delivery: Delivery, message: Message) -> Attempted:
        return message, await delivery.deliver(message)

    async def _pause(
        self, pause_s: float, stopping: asyncio.Task[Any], running: Collection[asyncio.Task[Any]]
    ) -> None:
        await asyncio.wait([stopping, *running], timeout=pause_s, return_when=asyncio.FIRST_COMPLETED)

    def _log_failure(self, message: Message, result: AttemptResult) -> None:
        """Log a failed attempt. A refusal that starts a reversal is not a failure."""
        state = next_state(message, result)
        begins_reversal = state == REVERSING and message.state != REVERSING
        is_expected = result.kind is ResultKind.REFUSED and begins_reversal
        if result.kind is ResultKind.SUCCEEDED or is_expected or not result.reason:
            return
        origin: tuple[Any, ...] = tuple(message.url.split("/")[:3])
        if result.error:
            origin = type(result.error), result.location
        elif result.kind is ResultKind.DEFERRED:
            origin = origin, result.reason[:20]  # enough to distinguish a consumer's few reasons
        subject, text = (
            (origin, message.state, state, result.kind),
            f"message %s {_FAILURE_MESSAGES[state]}: %s",
        )
        is_bug = result.error is not None and not result.is_outage
        level = logging.ERROR if is_bug else logging.WARNING  # error trackers report only errors
        self._log.warn(subject, text, message.id, result.reason, level=level, error=result.error)

    def _record_broker_result(self, message: Message, result: AttemptResult) -> None:
        if (scheme := message.url.partition("://")[0]) in self._last_attempts:
            self._last_attempts[scheme] = time.monotonic(), SUCCESS if result.is_too_large else result

    def _log_error(self, error: Exception) -> None:
        problem = first_line(error)
        if problem != self._last_error:
            self._last_error = problem
            logger.warning("the outbox's database failed, and the relay will retry: %s", problem)


async def until_signal(run: Callable[[asyncio.Event], Awaitable[None]]) -> None:
    stopped = asyncio.Event()
    with suppress(RuntimeError):  # on Windows, an interrupt ends the process immediately
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    await run(stopped)


class Resender:
    """Watches for cluster restores, and reopens the rows that they may have lost."""

    def __init__(self, use: UseDatabase, delivery: Delivery, keep_s: float) -> None:
        self._use = use
        self._delivery = delivery
        self._keep_s = keep_s
        self._log = ThrottledLog()

    async def run(self, *, has_coordinator: bool) -> None:
        """Watch until cancelled. If no coordinator is configured, first wait for a workflow row."""
        while not has_coordinator:
            try:
                if not await self._use(_has_recent_request):
                    await self._delivery.has_workflow_transport.wait()
                has_coordinator = True
            except Exception:  # the relay itself reports database failures
                await asyncio.sleep(POLL_S)
        while True:
            try:
                await self._check(requests := self._delivery.workflow_requests())
            except Exception as error:
                self._log.warn("resend", "the relay cannot check for a restore: %s", first_line(error))
                await asyncio.sleep(POLL_S)
            else:
                await requests.wait_for_restore(POLL_S)

    async def _check(self, requests: WorkflowRequests) -> None:
        try:
            restore = await requests.last_restore()
        except TransactionError:  # the coordinator is down or paused
            return
        if restore.id and restore.id != requests.known_restore:
            reopened = 0
            after: int | None = 0
            while after is not None:
                count, after = await self._use(partial(self._reopen_page, restore, after))
                reopened += count
            self._report(restore, reopened)
        requests.known_restore = restore.id

    async def _reopen_page(self, restore: Restore, after: int, database: Database) -> tuple[int, int | None]:
        """Reopen the lost rows in the page after row `after`. Return their count, and the page's last row
        number if another page follows."""
        since_ms = int((restore.loss_start_s - MARGIN_S) * 1000)
        until_ms = int((restore.resumed_at_s + MARGIN_S) * 1000)

        async def reopen(database: Database) -> tuple[int, int | None]:
            await database.limit_lock_waits()
            rows = await database.select(
                "SELECT number, CASE WHEN state = 'sent' AND url LIKE ? THEN url END, created_unix_ms,"
                " due_unix_ms FROM quorumlog_outbox WHERE number > ? ORDER BY number LIMIT ?",
                *(f"{SCHEME}%", after, PAGE_ROWS),
            )
            count = 0
            for number, url, created_ms, expires_ms in rows:
                delivered_ms = max(created_ms, expires_ms - self._keep_s * 1000)
                is_lost = url and created_ms <= until_ms and delivered_ms >= since_ms
                if is_lost and (resent := resent_url(url, restore)) != url:
                    count += await database.execute(
                        "UPDATE quorumlog_outbox SET url = ?, state = ?, is_open = 1, failures = 0,"
                        " due_unix_ms = ? WHERE number = ? AND state = 'sent' AND url = ?",
                        *(resent, WAITING, now_ms(), number, url),
                    )
            has_more = len(rows) == PAGE_ROWS and any(row[2] <= until_ms for row in rows)
            return count, rows[-1][0] if has_more else None

        return await transact(database, reopen)

    def _report(self, restore: Restore, reopened: int) -> None:
        if reopened:
            logger.warning(
                "the cluster was restored from a backup, so the relay is resending %d starts and messages. A"
                " workflow that is missing one is held: see `quorumlog tx list --attention`",
                reopened,
            )
        kept_since_s = (time.time() if reopened else restore.resumed_at_s) - self._keep_s
        should_report = reopened or (restore.loss_start_s and restore.resumed_at_s > time.time() - RECENT_S)
        if should_report and restore.loss_start_s < kept_since_s:
            logger.error(
                "the backup predates the outbox rows: it has no transactions%s, and the rows only go back"
                " to %s. Earlier starts and messages will not be resent: look for them in your own tables",
                f" after {_format_time(restore.loss_start_s)}" if restore.loss_start_s else "",
                _format_time(kept_since_s),
            )


async def _has_recent_request(database: Database) -> bool:
    """Return whether one of the newest rows is for a workflow. The table has no index to search them all."""

    async def query_rows(database: Database) -> bool:
        newest = "SELECT url FROM quorumlog_outbox ORDER BY number DESC LIMIT ?"
        query = f"SELECT 1 FROM ({newest}) newest WHERE url LIKE ? LIMIT 1"  # noqa: S608 - a constant
        return bool(await database.select(query, PAGE_ROWS, f"{SCHEME}%"))

    return await transact(database, query_rows)


def _format_time(unix_s: float) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d %H:%M:%S} UTC"

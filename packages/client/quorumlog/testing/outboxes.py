"""An outbox table of a test, with the settings of its relay or consumer.

These are the real inbox, barrier and calls. Only the broker and the threads are left out.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from .._protocol.trace_context import trace_fields
from ..databases import Database, Source, transact
from ..io import LoopIo
from ..outbox import Consumer, Relay
from ..outbox.brokers.interface import Record
from ..outbox.connections import use_like_a_request
from ..outbox.consumer.attempts import Function, Series
from ..outbox.consumer.inbox import Inbox
from ..outbox.names import CONSUMER_SCHEME, UNREADABLE_URL, as_name
from ..outbox.relay.calls import Calls
from ..outbox.relay.poller import Poller
from ..outbox.relay.scanner import Receiver
from ..outbox.results import AttemptResult, failed
from ..outbox.table import FAILURES_MAX, KEEP_S, REVERSING, Message

if TYPE_CHECKING:
    from .services import Network

Result = TypeVar("Result")

TIMEOUT_S: Final = 10.0
"""The default of `Relay`. With it, a lease lasts half a minute."""
POLL_S: Final = 0.01


class Outbox:
    """A table, and what delivers its messages."""

    def __init__(self, given: Source | Relay) -> None:
        """A database gets a relay with the default settings. Raises TypeError."""
        relay = given if isinstance(given, Relay) else Relay(given)
        self._relay = relay
        self._receiver = Receiver()

    def poller(self) -> Poller:
        return Poller(self._relay._timeout_s, POLL_S, KEEP_S, self._receiver)

    async def use(self, body: Callable[[Database], Coroutine[Any, Any, Result]]) -> Result:
        result: Result = await LoopIo().call(partial(use_like_a_request, self._relay._connect, body))
        return result

    async def next_messages(self, database: Database) -> list[tuple[str, int]]:
        """Return the id and the due time of the oldest message of each key, but not of other consumers."""
        query = "SELECT message_key, id, due_unix_ms, url FROM quorumlog_outbox WHERE is_open = 1"
        rows = await transact(database, lambda database: database.select(f"{query} ORDER BY number DESC"))
        oldest = {key: row for key, *row in rows}
        return [
            (message_id, int(due_ms))
            for message_id, due_ms, url in oldest.values()
            if url == self._receiver.url or not url.startswith((CONSUMER_SCHEME, UNREADABLE_URL))
        ]

    def with_settings(self, message: Message) -> Message:
        """Return a claimed message with the URLs to which it goes."""
        return message

    async def deliver(self, message: Message, network: Network) -> AttemptResult:
        """Make the next call for a message: its delivery, its check-back or its reversal."""
        calls = Calls(self._relay._timeout_s, self._relay._credentials)
        calls._http = network  # type: ignore[assignment]
        try:
            return await calls.deliver(message)
        except Exception as error:  # of an application, whose server would respond with 500
            return failed(f"{type(error).__name__}: {error}")._replace(error=error)


class Subscriber(Outbox):
    """A consumer of a topic or a queue."""

    def __init__(self, source: str, given: Consumer | Callable[..., Any], outbox: Outbox | None) -> None:
        """A function gets the default settings, and the database of `outbox`. Raises TypeError."""
        self._function: Function | None
        if isinstance(given, Consumer):
            super().__init__(given)
            inbox, self._function = given._inbox, given._handler._function if given._handler else None
        elif outbox is None or not callable(given):
            raise TypeError(f"{source} needs an `outbox.Consumer`, or its function and the argument `outbox`")
        else:
            super().__init__(outbox._relay)
            name = as_name(getattr(given, "__name__", "function").strip("<>").encode(), 40).replace("%", "")
            inbox, self._function = (
                Inbox(name, source, "", "", "", FAILURES_MAX, True, _same),
                Function(given),
            )
        self._inbox = inbox._replace(identify=_same)
        self._receiver = Receiver(inbox.name, inbox.source, orders_partitions=inbox.orders_partitions)

    @property
    def url(self) -> str:
        """That of its rows."""
        return self._receiver.url

    async def receive(self, message: Message, database: Database) -> None:
        """Store what a producer has sent, unless it is a duplicate. A topic has one partition."""
        has_key = message.url.startswith("kafka://") or message.message_key != message.id
        key = message.message_key.encode() if has_key else b""
        record = Record(message.id.encode(), key, message.payload.encode(), trace_fields(message.trace))
        await transact(database, partial(self._inbox.store, [self._inbox.entry(record)]))

    def with_settings(self, message: Message) -> Message:
        return self._inbox.with_settings(message) if message.url == self.url else message

    async def deliver(self, message: Message, network: Network) -> AttemptResult:
        if self._function is None or message.url != self.url or message.state == REVERSING:
            return await super().deliver(message, network)
        timeout_s = self._relay._timeout_s
        series = Series(self._function, [message], timeout_s)
        try:
            async with asyncio.timeout(timeout_s):
                await series.run(self.use)
        except TimeoutError:
            return failed(f"the function has not returned within {timeout_s:g} s")
        return series.results[0]


async def database_name(database: Database) -> str:
    """Return the name or the file by which a test tells its databases apart."""
    if database.is_sqlite:
        rows = await database.select("SELECT file FROM pragma_database_list WHERE name = 'main'")
    else:
        rows = await database.select(
            "SELECT current_database()" if database.is_postgres else "SELECT DATABASE()"
        )
    return str(rows[0][0])


def _same(record: Record) -> Record:
    return record

"""The outbox table: its schema and rows, and how a service adds a message."""

import asyncio
import json
import re
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Final, NamedTuple, overload

from .._protocol.redaction import redact_url
from .._protocol.trace_context import TraceContext, read_trace
from .._text.printable import blanked
from ..barrier import check_name
from ..databases import AsyncSource, Database, Source, join, transact, use
from ..databases.scopes import request_scope
from ..databases.statements import insert_rows
from ..http import split_url
from ..io import DaemonThread, LoopIo
from ..tables.creation import create
from ..tables.definitions import OUTBOX
from ..tracing import current_trace
from ..transactions import new_gid, to_payload
from .destinations import BROKERS, check_size, check_url
from .metadata import Metadata
from .names import CONSUMER_SCHEME, consumer_of

FAILURES_MAX: Final = 10
"""The default attempt limit. With backoff, these attempts take about ten minutes."""

KEEP_S: Final = 7 * 24 * 3600.0
"""How long finished messages are kept, so that operators can inspect them."""

WAITING: Final = "waiting"
ASKING: Final = "asking"
REVERSING: Final = "reversing"
FINAL_STATES: Final = ("sent", "reversed", "dropped")

PLAIN_BRANCH: Final = ("01", "action")
REVERSIBLE_BRANCH: Final = ("00", "msg")
"""The branch id and operation that identify a delivery to a barrier. A refusal is final only for "msg"."""

REASON_CHARACTERS_MAX: Final = 300

RETRY_NOW: Final = -1
"""The due time of a message that an operator has retried. No circuit breaker holds it back."""

IN_KEY_ORDER: Final = "ORDER BY is_open, message_key, number"
"""Lists every column of the index, since MySQL would otherwise sort."""

_NON_ASCII: Final = re.compile(r"[^\x00-\x7f]+")
_ESCAPES: Final = re.compile(
    r"""( (?: \\u d[89ab].. \\u d[c-f][0-9a-f]{2}  # a surrogate pair. UTF-8 has no lone surrogates
            | \\u (?!00[0-7]|d[89a-f]) [0-9a-f]{4} ){1,1000} )
      | \\.  # any other escape, such as that of a backslash""",
    re.X,
)


class Message(NamedTuple):
    """A message that a relay has claimed. The fields are columns of the table, except for `successors`."""

    number: int
    """The sequence number. It is assigned before the commit, so a lower number may become visible later."""
    id: str
    """The id that the consumer uses for deduplication."""
    message_key: str
    """The ordering key. Messages with the same key are delivered in order. Defaults to the id."""
    url: str
    payload: str
    check_back: str
    reverse_url: str
    failures_max: int
    state: str
    failures: int
    may_have_arrived: int
    """Whether an attempt before this one may have reached the consumer."""
    lease: str
    reason: str = ""
    """Why the last attempt did not succeed, or "" before the first attempt."""
    successors: tuple[Message, ...] = ()
    """The next messages of its key or partition that share this delivery and its lease."""

    @property
    def is_new(self) -> bool:
        """Whether the message has no recorded attempt."""
        return self.state == WAITING and not self.reason

    @property
    def is_reversible(self) -> bool:
        """Whether the message may be given up. Fixed when it is stored, since it selects the barrier row."""
        return bool(self.reverse_url) or self.metadata.reversible

    @property
    def branch(self) -> tuple[str, str]:
        return REVERSIBLE_BRANCH if self.is_reversible else PLAIN_BRANCH

    @property
    def check_back_url(self) -> str:
        return self.check_back.partition("#")[0]

    @property
    def metadata(self) -> Metadata:
        return Metadata.parse(self.check_back)

    @property
    def trace(self) -> TraceContext | None:
        """The trace context in which it was added."""
        return read_trace(self.metadata._asdict())


MESSAGE_COLUMNS: Final = ", ".join(Message._fields[:-1])


@overload
def create_table(connection: AsyncSource) -> Awaitable[None]: ...
@overload
def create_table(connection: Source) -> None: ...
def create_table(connection: Source) -> Awaitable[None] | None:
    """Create the table `quorumlog_outbox` and its indexes if they do not exist.

    Args:
        connection: The database, as for `Barrier.call`. If it is asynchronous, await the result.

    Raises:
        quorumlog.tables.UnusableTable: The table is missing and cannot be created, or its definition is
            unusable. An existing table needs no CREATE privilege. See docs/transactions/databases.md.
    """
    return create(connection, OUTBOX)


@overload
def add(
    connection: AsyncSource,
    url: str,
    payload: Any = None,
    *,
    key: str | int = "",
    reverse: str = "",
    check_back: str = "",
    failures_max: int = FAILURES_MAX,
) -> Awaitable[str]: ...
@overload
def add(
    connection: Any,
    url: str,
    payload: Any = None,
    *,
    key: str | int = "",
    reverse: str = "",
    check_back: str = "",
    failures_max: int = FAILURES_MAX,
) -> str: ...
def add(
    connection: Any,
    url: str,
    payload: Any = None,
    *,
    key: str | int = "",
    reverse: str = "",
    check_back: str = "",
    failures_max: int = FAILURES_MAX,
) -> str | Awaitable[str]:
    """Store a message in your open transaction, and return its id. A relay delivers it only if you commit.

    Args:
        connection: The connection, cursor or session with which you change your data. If it is asynchronous,
            await the result.
        url: The consumer's HTTP URL, or `topic://NAME`, `kafka://TOPIC`, `rabbitmq://QUEUE` or
            `rabbitmq://EXCHANGE/ROUTING-KEY`. RabbitMQ's names are percent-decoded.
        payload: The body, up to 1 MiB as JSON. Any JSON value, model or dataclass. The default, None, is sent
            as `{}`.
        key: Messages with the same key are delivered in order. First update the row that the key refers to,
            so that its lock makes this order match the commit order. Up to 128 characters without spaces. By
            default, the message is unordered.
        reverse: The URL of a compensation for what you are committing. It receives the payload if the
            consumer refuses, or after `failures_max` failures if the message was not processed. Only for HTTP
            consumers; with Kafka or RabbitMQ, set it on the `Consumer`. By default there is none, and the
            message is retried forever.
        check_back: The consumer's URL that reports whether it processed the message. Required with `reverse`,
            and not allowed without it.
        failures_max: Failed attempts before a message with `reverse` is given up. Defaults to 10, which take
            about ten minutes. Timeouts and the statuses of an outage, such as 429 and 503, do not count.

    Raises:
        ValueError: An argument is invalid, the broker's defaults would reject the name or the size, or
            `connection` is in autocommit mode. Nothing was stored.
    """
    check_options(url, reverse, check_back, failures_max)
    return store(connection, url, to_payload(payload), key, reverse, check_back, failures_max)


def store(
    connection: Any,
    url: str,
    content: str,
    key: str | int,
    reverse: str = "",
    check_back: str = "",
    failures_max: int = FAILURES_MAX,
) -> str | Awaitable[str]:
    """Add a message whose URLs are known to be valid, and whose payload is already JSON."""
    gid = new_gid()
    message_key = gid if key in ("", None) else check_name("key", str(key), 128)
    check_size(url, gid, message_key, content)
    columns: dict[str, str | int] = {
        "id": gid,
        "message_key": message_key,
        "url": url,
        "payload": content,
        "check_back": trace_metadata(current_trace()).merge_into(check_back),
        "reverse_url": reverse,
        "failures_max": failures_max,
    }

    async def insert_message(database: Database) -> str:
        await insert(database, [columns])
        return gid

    added: str | Awaitable[str] = join(connection, insert_message)
    return added


async def insert(database: Database, messages: Sequence[Mapping[str, str | int]]) -> None:
    """Insert messages in this order, with one statement. By default they are due immediately."""
    now = now_ms()
    defaults: dict[str, str | int] = {
        "state": WAITING,
        "is_open": 1,
        "failures": 0,
        "may_have_arrived": 0,
        "reason": "",
        "lease": "",
        "due_unix_ms": now,
        "created_unix_ms": now,
    }
    await insert_rows(database, OUTBOX.name, [{**defaults, **message} for message in messages])


def key_range_query(database: Database, key: str, number: int) -> tuple[str, str, list[str | int]]:
    """Return the hint, condition and values that select a key's rows after `number`, in order."""
    # PostgreSQL and MySQL may otherwise scan the primary key, which is in the right order too.
    if database.is_postgres:
        condition = "(message_key, number) > (?, ?) AND message_key <= ? ORDER BY message_key, number"
        return "", condition, [key, number, key]
    hint = "IGNORE INDEX (PRIMARY)" if database.is_mysql else ""
    return hint, "message_key = ? AND number > ? ORDER BY number", [key, number]


def oldest_of_key(database: Database) -> str:
    """Return an SQL expression for the number of the oldest pending row with the same key as row `given`."""
    # The operator steers the planner: with `=`, PostgreSQL may walk the primary key, and with `>=`, MySQL
    # scans. If the key has no pending row, `>=` finds the oldest row of the next key.
    same_key = f"message_key {'>=' if database.is_postgres else '='} given.message_key"
    return f"(SELECT number FROM quorumlog_outbox WHERE is_open = 1 AND {same_key} {IN_KEY_ORDER} LIMIT 1)"  # noqa: S608


def payload_bytes(database: Database) -> str:
    """Return the SQL expression for the size of a row's payload."""
    return "LENGTH(CAST(payload AS BLOB))" if database.is_sqlite else "OCTET_LENGTH(payload)"


def check_options(url: str, reverse: str, check_back: str, failures_max: int) -> None:
    """Raise ValueError unless these arguments of `add` are valid together."""
    check_reversal(failures_max, check_back, reverse)
    check_url(url)
    if reverse and (scheme := url.partition("://")[0]) in BROKERS:
        if scheme == "topic":
            raise ValueError("subscribers cannot refuse a topic:// message: omit reverse")
        raise ValueError(
            f"a message to {scheme}:// cannot carry a compensation URL: omit reverse here, and pass it to"
            " the receiving service's outbox.Consumer"
        )
    if bool(reverse) != bool(check_back):
        raise ValueError(
            "reverse and check_back must be set together, so that a processed message is never compensated"
        )


def check_reversal(failures_max: int, *urls: str) -> None:
    """Raise ValueError unless the limit is positive, and each URL is empty or an HTTP URL."""
    for url in filter(None, urls):
        split_url(url)
        check_url(url)
    if failures_max < 1:
        raise ValueError("failures_max must be at least 1")


def trace_metadata(trace: TraceContext | None) -> Metadata:
    return Metadata(traceparent=trace.traceparent, tracestate=trace.tracestate) if trace else Metadata()


def display_url(url: str, check_back: str) -> str:
    """Return the URL to display for a row. For a received message, this is its participant's URL."""
    return redact_url((Metadata.parse(check_back).url or url) if url.startswith(CONSUMER_SCHEME) else url)


def printable(reason: str) -> str:
    """Truncate and clean a reason, so that any database can store it and any terminal can show it."""
    return blanked(reason[:REASON_CHARACTERS_MAX])


def to_ascii(reason: str) -> str:
    """Escape a reason for a database whose encoding cannot represent it."""
    return reason.encode("ascii", "backslashreplace").decode()


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def run_transaction[Result](
    connection: Source, body: Callable[[Database], Coroutine[Any, Any, Result]]
) -> Result | Awaitable[Result]:
    """Run `body` in a new transaction. Returns its result, or a coroutine if the database is asynchronous."""
    result: Result | Awaitable[Result] = use(connection, lambda database: transact(database, body))
    return result


def use_in_request_scope(connect: Source, body: Callable[[Database], Coroutine[Any, Any, Any]]) -> Any:
    """Run `body` on this thread's own connection. For an asynchronous database, await the result."""
    with request_scope():
        return use(connect, body)


async def use_database[Result](
    connect: Source, body: Callable[[Database], Coroutine[Any, Any, Result]], thread: DaemonThread
) -> Result:
    """Run `body` on a connection: in the thread, or on this loop if the database is asynchronous."""
    task = asyncio.current_task()
    assert task is not None
    cancellations = task.cancelling()
    try:
        result: Result = await LoopIo().call(lambda: use_in_request_scope(connect, body), thread)
    finally:
        # A driver may replace CancelledError with an error of its own, which callers would retry.
        if task.cancelling() > cancellations and not isinstance(sys.exception(), asyncio.CancelledError):
            raise asyncio.CancelledError
    return result


def escape_non_ascii(text: str) -> str:
    """Return valid JSON with every non-ASCII character escaped."""
    return text if text.isascii() else _NON_ASCII.sub(lambda match: json.dumps(match[0])[1:-1], text)


def request_body(message: Message) -> str:
    """Return the body of a call. For a received message, it is never larger than the record was."""
    if not consumer_of(message.id) or message.metadata.verbatim:
        return message.payload
    return _ESCAPES.sub(lambda match: json.loads(f'"{match[1]}"') if match[1] else match[0], message.payload)

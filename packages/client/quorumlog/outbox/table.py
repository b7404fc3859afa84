# The table of messages: what services, relays and people do with it. `Relay` in relay.py makes the calls.

from __future__ import annotations

import random
import secrets
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Final, NamedTuple, TypeVar, overload

from ..barrier import check_name
from ..databases import AsyncSource, Database, Source, join, transact, use
from ..http import split_url
from ..transactions import new_gid, to_payload

Result = TypeVar("Result")

PAYLOAD_BYTES_MAX: Final = 1 << 20
"""As for a whole transaction in the coordinator."""
FAILURES_MAX: Final = 10
"""With the pauses between them, about ten minutes."""
PAUSE_S_MAX: Final = 300.0
PER_URL_MAX: Final = 8
"""Messages that one relay delivers to a URL at the same time: a consumer that does not answer leaves room for
others."""
OLDEST: Final = 100
"""Messages to look at first. While one of them can be delivered, a relay need not read the whole backlog."""
KEEP_S: Final = 7 * 24 * 3600.0
"""How long messages are kept after their end, so that people can look what happened."""
REASON_CHARACTERS_MAX: Final = 300
STUCK_MAX: Final = 100
"""Stuck keys in a report for people."""
_REMOVE_ROWS: Final = 500
"""Rows to delete in one transaction, so that services need not wait long."""

BROKERS: Final = ("topic", "kafka", "rabbitmq")
"""Schemes of URLs whose consumers the relay does not see."""

WAITING: Final = "waiting"
ASKING: Final = "asking"
REVERSING: Final = "reversing"
_ENDS: Final = ("sent", "reversed", "dropped")

_TABLE: Final = """
CREATE TABLE IF NOT EXISTS quorumlog_outbox (
    number {number} PRIMARY KEY,
    id VARCHAR(128) NOT NULL,
    message_key VARCHAR(128) NOT NULL,
    url TEXT NOT NULL,
    payload {payload} NOT NULL,
    check_back TEXT NOT NULL,
    reverse_url TEXT NOT NULL,
    failures_max INTEGER NOT NULL,
    state VARCHAR(16) NOT NULL,
    is_open SMALLINT NOT NULL,
    failures INTEGER NOT NULL,
    may_have_arrived SMALLINT NOT NULL,
    reason TEXT NOT NULL,
    lease VARCHAR(32) NOT NULL,
    due_unix_ms BIGINT NOT NULL,
    created_unix_ms BIGINT NOT NULL{indexes}
)"""
_INDEXES: Final = {
    "quorumlog_outbox_due": "is_open, due_unix_ms",
    "quorumlog_outbox_key": "is_open, message_key, number",
    "quorumlog_outbox_id": "id",
}


class Message(NamedTuple):
    """A message that a relay has claimed. The fields are columns of the table."""

    number: int
    """The order of the messages. Databases give it before the commit, so a lower one may appear later."""
    id: str
    """The id by which the consumer recognizes a repeated message."""
    message_key: str
    """Messages with the same key are delivered in order. One without a key has its id here."""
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


class Outcome(NamedTuple):
    """How a call ended."""

    verdict: str
    """SUCCESS, FAILURE for a refusal, ONGOING, or anything else, which is unclear (`answers.verdict`)."""
    reason: str = ""
    was_sent: bool = True


class Stuck(NamedTuple):
    """A message that does not get on, and holds up its key."""

    id: str
    key: str
    url: str
    state: str
    failures: int
    reason: str
    behind: int
    """How many messages of the same key wait for it."""


class Status(NamedTuple):
    """What is not delivered yet."""

    waiting: int
    oldest_s: float
    """The age of the oldest one; 0 if there is none."""
    stuck: list[Stuck]


def now_ms() -> int:
    return time.time_ns() // 1_000_000


# --- services -----------------------------------------------------------------------------------------------


@overload
def create_table(connection: AsyncSource) -> Awaitable[None]: ...
@overload
def create_table(connection: Source) -> None: ...
def create_table(connection: Source) -> Awaitable[None] | None:
    """Create the table `quorumlog_outbox` if it does not exist. If the connection is asynchronous, await
    it."""

    async def create(database: Database) -> None:
        if database.is_mysql:  # which creates an index only once if that is part of the table
            indexes = "".join(f",\n    INDEX {name} ({columns})" for name, columns in _INDEXES.items())
            number, payload = "BIGINT AUTO_INCREMENT", "LONGTEXT"
            await database.execute(
                _TABLE.format(number=number, payload=payload, indexes=indexes) + " COLLATE utf8mb4_bin"
            )
            return
        number = "INTEGER" if database.is_sqlite else "BIGSERIAL"
        await database.execute(_TABLE.format(number=number, payload="TEXT", indexes=""))
        for name, columns in _INDEXES.items():
            if database.is_postgres and await database.select(
                f"SELECT 1 WHERE to_regclass('{name}') IS NOT NULL"
            ):
                continue  # else it would wait for all who write messages at this moment
            await database.execute(f"CREATE INDEX IF NOT EXISTS {name} ON quorumlog_outbox ({columns})")

    return _transact(connection, create)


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
    """Write a message in the transaction that is open on `connection`, and return its id. A relay delivers
    `payload` as JSON to `url` if, and only if, you commit. Brokers have URLs like `topic://orders`,
    `kafka://orders` and `rabbitmq://orders`.

    `connection` is a connection, cursor or session. If it is asynchronous, await the call. Messages with the
    same `key` are delivered one after the other. Change the data that the key stands for first: its lock then
    keeps others from overtaking you.

    The URL `reverse` undoes what you commit now. It is called if the consumer refuses the message, or after
    `failures_max` failures, if the URL `check_back` says that the work was not done. Raises ValueError.
    """
    _check_target(url, reverse)
    for each in filter(None, (check_back, reverse)):
        split_url(each)
    if bool(reverse) != bool(check_back):
        raise ValueError("reverse and check_back need each other: undo nothing that the consumer has done")
    if failures_max < 1:
        raise ValueError("failures_max must be at least 1")
    content = to_payload(payload)
    if len(content) > PAYLOAD_BYTES_MAX:
        raise ValueError(f"the payload has {len(content)} bytes as JSON, over {PAYLOAD_BYTES_MAX}")
    gid, now = new_gid(), now_ms()
    values: dict[str, str | int] = {
        "id": gid,
        "message_key": gid if key in ("", None) else check_name("key", str(key), 128),
        "url": url,
        "payload": content,
        "check_back": check_back,
        "reverse_url": reverse,
        "failures_max": failures_max,
        "state": WAITING,
        "is_open": 1,
        "failures": 0,
        "may_have_arrived": 0,
        "reason": "",
        "lease": "",
        "due_unix_ms": now,
        "created_unix_ms": now,
    }

    async def insert(database: Database) -> str:
        await database.execute(
            f"INSERT INTO quorumlog_outbox ({', '.join(values)}) VALUES ({_markers(values)})",  # noqa: S608
            *values.values(),
        )
        return gid

    added: str | Awaitable[str] = join(connection, insert)
    return added


def _check_target(url: str, reverse: str) -> None:
    scheme, _, name = url.partition("://")
    if scheme not in BROKERS:
        split_url(url)
    elif not name or not name.isprintable() or " " in name:
        raise ValueError(f"a name is needed after {scheme}://, without spaces and control characters")
    elif reverse:
        raise ValueError(f"whoever gets a message from {scheme}:// cannot refuse it: leave reverse out")


# --- people -------------------------------------------------------------------------------------------------


@overload
def status(connection: AsyncSource) -> Awaitable[Status]: ...
@overload
def status(connection: Source) -> Status: ...
def status(connection: Source) -> Status | Awaitable[Status]:
    """Return how many messages wait, how old the oldest is, and which keys are stuck, and why. If the
    connection is asynchronous, await it."""

    async def look(database: Database) -> Status:
        [(waiting, oldest)] = await database.select(
            "SELECT COUNT(*), MIN(created_unix_ms) FROM quorumlog_outbox WHERE is_open = 1"
        )
        stuck = await database.select(
            "SELECT id, message_key, url, state, failures, reason,"
            " (SELECT COUNT(*) FROM quorumlog_outbox later WHERE later.message_key = stuck.message_key"
            " AND later.is_open = 1 AND later.number > stuck.number)"
            " FROM quorumlog_outbox stuck WHERE is_open = 1 AND reason <> '' ORDER BY number LIMIT ?",
            STUCK_MAX,
        )
        rows = [Stuck(*row) for row in stuck]
        return Status(
            waiting,
            max(0, now_ms() - oldest) / 1000 if waiting else 0.0,
            [row._replace(key="") if row.key == row.id else row for row in rows],
        )

    return _transact(connection, look)


@overload
def retry(connection: AsyncSource, message_id: str) -> Awaitable[bool]: ...
@overload
def retry(connection: Source, message_id: str) -> bool: ...
def retry(connection: Source, message_id: str) -> bool | Awaitable[bool]:
    """Try a message again at once, and return whether it is still open. If the connection is asynchronous,
    await it."""

    async def hurry(database: Database) -> bool:
        # Whoever has a lease is trying it at this moment.
        await database.execute(
            "UPDATE quorumlog_outbox SET due_unix_ms = ? WHERE id = ? AND is_open = 1 AND lease = ''",
            now_ms(),
            message_id,
        )
        return await _is_open(database, message_id)

    return _transact(connection, hurry)


@overload
def drop(connection: AsyncSource, message_id: str) -> Awaitable[bool]: ...
@overload
def drop(connection: Source, message_id: str) -> bool: ...
def drop(connection: Source, message_id: str) -> bool | Awaitable[bool]:
    """Give a message up, so that the next one of its key follows, and return whether it was still open. An
    attempt that is under way may succeed nevertheless. If the connection is asynchronous, await it."""

    async def give_up(database: Database) -> bool:
        was_open = await _is_open(database, message_id)
        await database.execute(
            "UPDATE quorumlog_outbox SET state = 'dropped', is_open = 0, lease = '', due_unix_ms = ?"
            " WHERE id = ? AND is_open = 1",
            now_ms() + int(KEEP_S * 1000),
            message_id,
        )
        return was_open

    return _transact(connection, give_up)


async def _is_open(database: Database, message_id: str) -> bool:
    rows = await database.select(
        "SELECT number FROM quorumlog_outbox WHERE id = ? AND is_open = 1", message_id
    )
    return bool(rows)


# --- relays -------------------------------------------------------------------------------------------------


async def claim(
    database: Database, count: int, called: Counter[str], lease_s: float, *, busy_from: int = PER_URL_MAX
) -> list[Message]:
    # Claim up to `count` messages that are due, each the oldest of its key. `called` is how many this relay
    # is delivering to each URL. URLs that have `busy_from` of them get no more now.
    now, lease = now_ms(), secrets.token_hex(8)
    busy_urls = [url for url, calls in called.items() if calls >= busy_from]
    condition = "is_open = 1 AND due_unix_ms <= ?"
    condition += f" AND url NOT IN ({_markers(busy_urls)})" if busy_urls else ""
    found = await _find_due(database, condition, [now, *busy_urls], count)
    calls = Counter(called)
    numbers = []
    for number, url, old_lease, due in found:
        calls[url] += 1
        if calls[url] <= PER_URL_MAX:
            # Another relay may have claimed it since. Then this changes nothing.
            await database.execute(
                "UPDATE quorumlog_outbox SET lease = ?, due_unix_ms = ?"
                " WHERE number = ? AND lease = ? AND due_unix_ms = ? AND is_open = 1",
                *(lease, now + int(lease_s * 1000), number, old_lease, due),
            )
            numbers.append(number)
    if not numbers:
        return []
    rows = await database.select(
        f"SELECT {', '.join(Message._fields)} FROM quorumlog_outbox"  # noqa: S608 - names and markers
        f" WHERE number IN ({_markers(numbers)}) AND lease = ?",
        *numbers,
        lease,
    )
    claimed = sorted(Message(*row) for row in rows)
    for message in claimed:
        if message.reverse_url:  # if this relay dies, nobody knows how far the attempt came
            await database.execute(
                "UPDATE quorumlog_outbox SET may_have_arrived = 1 WHERE number = ?", message.number
            )
    return claimed


async def _find_due(
    database: Database, condition: str, values: Sequence[str | int], count: int
) -> list[tuple[Any, ...]]:
    # Return number, URL, lease and time of messages that are due, each the oldest of its key.
    oldest = await database.select(
        "SELECT number, url, lease, due_unix_ms, (SELECT MIN(number) FROM quorumlog_outbox first"  # noqa: S608
        " WHERE first.is_open = 1 AND first.message_key = message.message_key)"
        f" FROM quorumlog_outbox message WHERE {condition} ORDER BY due_unix_ms LIMIT {OLDEST}",
        *values,
    )
    found = sorted((number, *rest) for number, *rest, first in oldest if number == first)
    if found or len(oldest) < OLDEST:
        return found[:count]
    # All wait for others of their keys. This reads one index from end to end, so 100,000 messages behind a
    # poisoned one cost little.
    return await database.select(
        "SELECT number, url, lease, due_unix_ms FROM quorumlog_outbox"  # noqa: S608 - only markers
        " WHERE number IN (SELECT MIN(number) FROM quorumlog_outbox WHERE is_open = 1 GROUP BY message_key)"
        f" AND {condition} ORDER BY number LIMIT ?",
        *values,
        count,
    )


def next_state(message: Message, outcome: Outcome) -> str:
    # Return the state of a message after a call: see the table in __init__.py.
    if message.state == ASKING:
        return {"SUCCESS": "sent", "FAILURE": REVERSING}.get(outcome.verdict, ASKING)
    if outcome.verdict == "SUCCESS":
        return "reversed" if message.state == REVERSING else "sent"
    if message.state == REVERSING or not message.reverse_url or outcome.verdict == "ONGOING":
        return message.state
    if outcome.verdict == "FAILURE":
        return REVERSING
    if message.failures + 1 < message.failures_max:
        return WAITING
    return ASKING if message.may_have_arrived or outcome.was_sent else REVERSING


async def settle(database: Database, message: Message, outcome: Outcome, keep_s: float) -> None:
    # Write the outcome of a call, unless the lease has been lost.
    state = next_state(message, outcome)
    is_open = state not in _ENDS
    failed = outcome.verdict not in ("SUCCESS", "ONGOING")
    failures = message.failures + failed if state == message.state else 0
    pause_s = keep_s
    if is_open:
        pause_s = 0 if state != message.state else min(2.0**failures, PAUSE_S_MAX) * random.uniform(0.5, 1)
    await database.execute(
        "UPDATE quorumlog_outbox SET state = ?, is_open = ?, failures = ?, may_have_arrived = ?, reason = ?,"
        " lease = '', due_unix_ms = ? WHERE number = ? AND lease = ?",
        *(state, int(is_open), failures, int(message.may_have_arrived or outcome.was_sent)),
        _printable(outcome.reason) if is_open else "",
        now_ms() + int(pause_s * 1000),
        *(message.number, message.lease),
    )


async def remove_some(database: Database) -> int:
    # Delete some of the messages that have been over for long enough, and return their number.
    rows = await database.select(
        "SELECT number FROM quorumlog_outbox WHERE is_open = 0 AND due_unix_ms <= ? LIMIT ?",
        now_ms(),
        _REMOVE_ROWS,
    )
    for (number,) in rows:
        await database.execute("DELETE FROM quorumlog_outbox WHERE number = ?", number)
    return len(rows)


def _transact(
    connection: Source, body: Callable[[Database], Coroutine[Any, Any, Result]]
) -> Result | Awaitable[Result]:
    result: Result | Awaitable[Result] = use(connection, lambda database: transact(database, body))
    return result


def _markers(values: Any) -> str:
    return ", ".join("?" * len(values))


def _printable(text: str) -> str:
    # Return what any database can store, and any terminal show.
    return "".join(each if each.isprintable() else " " for each in text[:REASON_CHARACTERS_MAX])

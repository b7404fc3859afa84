"""Finds due messages that are the oldest of their key, with a bounded amount of work per poll.

The table has no index on the URL, so no query can skip the backlog of a destination. Instead the relay reads
pages of rows into its `FairQueue`, which keeps a share for each destination. It finds a message in three
ways:

    successor  When a message finishes or a consumer stores one, the oldest of its key is looked up.
    sweep      A cursor cycles through all pending rows in key order, so it skips the backlog of a key in one
               step. It misses nothing, whatever the order of commits. Usually one page holds all rows.
    newest     If one page is not enough, the rows that became due last are also read once per poll interval.

The sweep is *expedited* (runs without pauses) only at startup, after a burst, and while the queue has run out
of messages for a destination. Otherwise it uses little time, however many rows wait for a dead destination.

A message received from a broker is delivered only by processes that run its consumer on the same source. If
its lease expires twice in a row, it is suspected of crashing them. Suspects run one at a time, least recently
attempted first, so that only the real culprit stays stuck. If the consumer preserves partition order, its
messages go to `partitions.py` instead of the queue.
"""

import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import Final, NamedTuple

from ...databases import Database
from ...databases.statements import markers, sql_list
from ..metadata import PARTITION_CHARACTERS_MAX, REVERSIBLE_PATTERN, parse_partition
from ..names import CONSUMER_SCHEME, UNREADABLE_URL, consumer_of, consumer_url
from ..table import IN_KEY_ORDER, RETRY_NOW, REVERSING, WAITING, now_ms, oldest_of_key, payload_bytes
from ..throttled_log import ThrottledLog
from .fairness import DELIVERIES_MAX, SHARE_BYTES, SLOT, Candidate, FairQueue, Route
from .outages import Outages

PAUSE_S_MIN: Final = 0.04
"""The pause after a new message. It grows with the time since that message, up to the poll interval."""
UNCLAIMED_WARNING_MS: Final = 300_000
"""The relay logs a warning if another consumer's messages are overdue by this much."""
PAGE_ROWS: Final = 1_000
PAUSE_FACTOR: Final = 20
"""After each page, the sweep pauses this many times as long as the page took, up to the poll interval."""
_IGNORED_MAX: Final = 10_000
"""A cap on ignored rows. Most were claimed by other relays and need not be remembered."""

INTERRUPTED: Final = (
    "its last attempt left no result: the process has ended, or was cut off from the database"
)
"""The reason recorded for a received message whose lease expired."""


class _Row(NamedTuple):
    """A pending row. Text is read as hex, since one undecodable value would fail the whole page."""

    number: int
    due_unix_ms: int
    url: str
    id: str
    key: str
    metadata: str
    """The start of the `check_back` column, which contains the partition."""
    is_retry: bool
    retries_reversal: bool
    interruptions: int
    """How many attempts in a row left no result, up to two. Counted only for received messages."""
    size: int
    """The payload size, or 0 for HTTP."""
    failures: int
    may_be_held: bool
    """False for a check-back or a reversal, and while failures count towards giving the message up."""

    @property
    def is_suspect(self) -> bool:
        return self.interruptions == 2

    @property
    def has_key(self) -> bool:
        return self.key != self.id


class Receiver(NamedTuple):
    """A description of the consumer that runs in a relay. A plain relay uses the defaults."""

    name: str = ""
    source: str = ""
    cost: Callable[[], int] = lambda: SLOT
    """Returns the minimum number of slot shares that one of its messages takes."""
    orders_partitions: bool = False
    is_free: Callable[[], bool] = lambda: True
    """Returns whether the consumer has a free thread. If not, its partitions are left to other processes."""

    @property
    def url(self) -> str:
        return consumer_url(self.name, self.source)

    def min_cost(self, url: str) -> int:
        return self.cost() if url.startswith(CONSUMER_SCHEME) else 1


class Scanner:
    def __init__(
        self,
        queue: FairQueue,
        poll_s: float,
        receiver: Receiver,
        offer: Callable[[str, int, int], None],
        outages: Outages,
    ) -> None:
        """Create a scanner. `offer` receives the partition, number and due time of each ordered message."""
        self._outages = outages
        self._queue = queue
        self._offer_in_partition = offer
        self._receiver = receiver
        self._own_url = receiver.url
        self._log = ThrottledLog()
        self._last_new_at = -inf
        """When a message was last due for its first attempt."""
        self._poll_s = poll_s
        self._cursor: int | None = None
        """The last row that the sweep read, or None between rounds."""
        self._round = 0
        self._expedited: dict[Route | None, int] = {None: 0}
        """The last round to expedite for each route in `FairQueue.starved`. None means all routes."""
        self._fits_one_page = True
        self._newest: set[tuple[int, ...]] = set()
        """The numbers and due times of the newest rows, when they were last read."""
        self._sweep_at = self._newest_at = 0.0
        self._ignored_until: OrderedDict[tuple[int, int], float] = OrderedDict()

    def pause_s(self) -> float:
        if self._expedited or self._queue.starved:
            return 0.0
        now = time.monotonic()
        if self._cursor is not None:
            return max(0.0, self._sweep_at - now)
        return min(max((now - self._last_new_at) / 4, PAUSE_S_MIN), self._poll_s)

    def expect_more(self) -> None:
        """Scan more often for a while, since a new message arrived."""
        self._last_new_at = time.monotonic()

    def rescan(self) -> None:
        """Read every row once more without pauses, since messages that were held back may now start."""
        self._expedite(None)

    def ignore(self, candidate: Candidate, seconds: float) -> None:
        """Ignore an unclaimable row for `seconds`, or until its due time changes."""
        self._ignored_until[candidate[:2]] = time.monotonic() + seconds
        self._ignored_until.move_to_end(candidate[:2])
        if len(self._ignored_until) > _IGNORED_MAX:
            self._ignored_until.popitem(last=False)

    async def scan(self, database: Database) -> None:
        """Read the next page of the sweep, and the newest rows, when their intervals have elapsed."""
        began = time.monotonic()
        for route in self._queue.starved - self._expedited.keys():
            self._expedite(route)
        if self._expedited or began >= self._sweep_at:
            await self._sweep(database)
            now = time.monotonic()
            self._sweep_at = min(now + PAUSE_FACTOR * (now - began), began + self._poll_s)
        if not self._fits_one_page and began >= self._newest_at:
            await self._read_newest(database)
            self._newest_at = began + self._poll_s

    async def find_oldest(self, database: Database, column: str, values: Sequence[int | str]) -> None:
        """For each row whose `column` is in `values`, queue the oldest pending message of its key."""
        if not values:
            return
        rows = await database.select(
            f"SELECT {oldest_of_key(database)} FROM quorumlog_outbox given"  # noqa: S608
            f" WHERE given.{column} IN ({markers(values)})",
            *values,
        )
        self._offer(await self._read_unless_queued(database, [number for (number,) in rows if number]))

    def _expedite(self, route: Route | None) -> None:
        """Sweep without pauses until every row has been read once more."""
        self._expedited[route] = self._round if self._cursor is None else self._round + 1

    async def _sweep(self, database: Database) -> None:
        after = [] if self._cursor is None else [self._cursor]
        # No row has is_open = 2, but with `=`, MariaDB would start each page at the first key.
        condition = "is_open IN (1, 2)" if database.is_mysql else "is_open = 1"
        if after:
            condition += " AND message_key > (SELECT message_key FROM quorumlog_outbox WHERE number = ?)"
        rows = await _read(database, f"{condition} {IN_KEY_ORDER} LIMIT {PAGE_ROWS}", *after)
        self._offer(_first_of_each_key(rows))
        self._cursor = rows[-1].number if len(rows) == PAGE_ROWS else None
        self._fits_one_page = not after and self._cursor is None
        if self._cursor is None:
            self._round += 1
        self._queue.starved -= {route for route, last in self._expedited.items() if last < self._round}
        self._expedited = {
            route: last
            for route, last in self._expedited.items()
            if last >= self._round and (route is None or route in self._queue.starved)
        }

    async def _read_newest(self, database: Database) -> None:
        newest = await database.select(  # reads only the index
            "SELECT number, due_unix_ms FROM quorumlog_outbox WHERE is_open = 1 AND due_unix_ms <= ?"
            " ORDER BY due_unix_ms DESC LIMIT ?",
            *(now_ms(), PAGE_ROWS),
        )
        newest += await database.select(
            "SELECT number, due_unix_ms FROM quorumlog_outbox WHERE is_open = 1 AND due_unix_ms = ? LIMIT ?",
            *(RETRY_NOW, PAGE_ROWS),
        )
        rows = await self._read_unless_queued(database, [row[0] for row in newest if row not in self._newest])
        self._offer(row for row in rows if not row.has_key)
        with_keys = [row.number for row in _first_of_each_key(rows) if row.has_key]
        await self.find_oldest(database, "number", with_keys)
        if len(rows) > PAGE_ROWS // 2 and None not in self._expedited:  # a burst: there may be more
            self._expedite(None)
        self._newest = set(newest)

    async def _read_unless_queued(self, database: Database, numbers: Iterable[int]) -> list[_Row]:
        wanted = [number for number in numbers if number not in self._queue]
        return await _read(database, f"number IN ({sql_list(wanted)})") if wanted else []

    def _offer(self, rows: Iterable[_Row]) -> None:
        now_unix_ms, now = now_ms(), time.monotonic()
        for row in sorted(rows, key=lambda row: (row.due_unix_ms if row.is_suspect else 0, row.number)):
            if row.due_unix_ms > now_unix_ms or self._ignored_until.get(row[:2], 0.0) >= now:
                continue
            url, consumer = _from_hex(row.url), consumer_of(_from_hex(row.id))
            if url == self._own_url and self._receiver.orders_partitions and not row.retries_reversal:
                self._offer_in_partition(
                    parse_partition(_from_hex(row.metadata)), row.number, row.due_unix_ms
                )
            elif self._may_deliver(consumer, url):
                if row.number not in self._queue:
                    candidate = _candidate(row, url)
                    if self._outages.has_turn(row.number, url, row.due_unix_ms, candidate.failures):
                        self._queue.put(candidate)
                self._last_new_at = self._last_new_at if row.is_retry else now
            elif row.due_unix_ms != RETRY_NOW and now_unix_ms - row.due_unix_ms > UNCLAIMED_WARNING_MS:
                text = "messages are waiting for a process to run consumer %s on their topic or queue"
                self._log.warn(consumer, text, consumer)

    def _may_deliver(self, consumer: str, url: str) -> bool:
        if url.startswith(CONSUMER_SCHEME):
            return url == self._own_url
        return consumer in ("", self._receiver.name) or url == UNREADABLE_URL  # a row without a source


def _candidate(row: _Row, url: str) -> Candidate:
    """Return the candidate for a row. A retry takes a whole slot, as it is sent alone and may use HTTP."""
    is_interrupted = bool(row.interruptions)
    is_retry = row.is_retry or is_interrupted
    if row.is_suspect:
        cost = DELIVERIES_MAX[1] * SLOT  # the host's whole capacity, so that nothing starts alongside it
    elif is_retry or not url.startswith(("kafka://", CONSUMER_SCHEME)):
        cost = SLOT
    else:
        cost = min(row.size // SHARE_BYTES + 1, SLOT)
    may_be_held = row.is_retry and row.may_be_held and not is_interrupted and row.due_unix_ms != RETRY_NOW
    failures = max(row.failures, 1) if may_be_held else 0
    return Candidate(row.number, row.due_unix_ms, url, is_retry, cost, is_interrupted, failures)


async def _read(database: Database, condition: str, *values: int) -> list[_Row]:
    in_hex = "encode(convert_to({}, getdatabaseencoding()), 'hex')" if database.is_postgres else "HEX({})"
    columns = "url", "id", "message_key", f"SUBSTR(check_back, 1, {PARTITION_CHARACTERS_MAX})"
    texts = ", ".join(f"{in_hex.format(column)} AS hex_{index}" for index, column in enumerate(columns))
    rows = await database.select(
        f"SELECT number, due_unix_ms + 0 AS due, {texts}, reason <> '' AS is_retry,"  # noqa: S608 - no values
        f" state = '{REVERSING}' AND failures > 0 AS retries_reversal,"
        f" CASE WHEN lease = '' OR SUBSTR(url, 1, {len(CONSUMER_SCHEME)}) <> '{CONSUMER_SCHEME}' THEN 0"
        f" WHEN reason = '{INTERRUPTED}' THEN 2 ELSE 1 END AS interruptions,"
        f" CASE WHEN SUBSTR(url, 1, 4) = 'http' THEN 0 ELSE {payload_bytes(database)} END AS size,"
        f" failures, state = '{WAITING}' AND (failures = 0 OR reverse_url = '' AND check_back NOT LIKE ?)"
        " AS may_be_held"
        f" FROM quorumlog_outbox WHERE {condition}",
        REVERSIBLE_PATTERN,
        *values,
    )
    return list(map(_Row._make, rows))


def _from_hex(text: str) -> str:
    return bytes.fromhex(text).decode(errors="replace")


def _first_of_each_key(rows: Iterable[_Row]) -> Iterable[_Row]:
    first: dict[str, _Row] = {}
    for row in rows:
        first.setdefault(row.key, row)
    return first.values()

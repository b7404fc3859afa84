"""Paginated search for transactions, in creation order.

A page's cursor is the index position of its last transaction (`coordinator.storage.keys`). The next page
starts after that position, regardless of later inserts.

Some conditions have no index, and two large indexes may barely overlap, so a search may skip any number of
transactions. A *bounded* search ends its page after skipping `SKIPPED_MAX`, even if the page is short. Its
cursor is then only a timestamp, since an id could be one that the caller is not allowed to see.

A search by nothing but the beginning of the id is in the order of ids instead, and its cursor is the last id.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, Protocol

from coordinator.errors import Unreadable
from coordinator.models import MODELS
from coordinator.scope import UNBOUND, Scope
from coordinator.storage import keys, records, service_index
from coordinator.storage.id_search import ids_with_prefix
from coordinator.storage.index_cursors import IntersectionCursor, RangeReader, UnionCursor
from coordinator.storage.kv import KV
from coordinator.storage.workflows import RunState, call_of
from coordinator.transaction import ShownStatus, Status, Transaction

AFTER_SLASH: Final = "0"
"""Sorts after the slash that follows a time, and so after all entries with that time."""
SKIPPED_MAX: Final = 1_000
"""How many non-matching transactions a bounded search may read per page. This takes under a second."""


@dataclass(frozen=True, slots=True)
class Query:
    """The conditions of a search. A transaction must meet all that are given."""

    gids: tuple[str, ...] = ()
    id_prefix: str = ""
    tag: str = ""
    status: Status | ShownStatus | None = None
    model: str = ""
    service: str = ""
    """The service that the transaction belongs to."""
    function: str = ""
    """The workflow's function. Each workflow is tagged with its function, so this uses the tag index."""
    state: RunState | None = None
    """The state of an unfinished workflow."""
    since_unix_ms: int = 0
    """The earliest creation time, inclusive."""
    until_unix_ms: int = 0
    """The latest creation time, exclusive."""
    stuck_s: int = 0
    """The minimum age in seconds. Finished transactions do not match."""
    is_unfinished: bool = False
    needs_attention: bool = False
    cause: str = ""
    """With `needs_attention`: the name of the cause (`coordinator.attention.causes`)."""
    limit: int = 100
    cursor: str = ""
    """The `next_cursor` of the previous page."""
    newest_first: bool = True
    scope: Scope = UNBOUND
    """The caller's scope, which limits the services whose transactions match."""
    finished_before_unix_ms: int = 0
    """The latest finish time, exclusive. Unfinished transactions do not match."""
    is_bounded: bool = False
    """Whether a page may be short or empty although more follow."""


@dataclass(frozen=True, slots=True)
class Page:
    transactions: list[Transaction]
    next_cursor: str
    """Empty on the last page."""
    is_short: bool = False
    """Whether a bounded search ended the page early."""


class Attention(RangeReader, Protocol):
    """The index of all transactions that need an operator. The stored index lacks those that wait for a
    failing participant (`coordinator.attention.detection`)."""

    def why(self, transaction: Transaction) -> str: ...


async def find(kv: KV, query: Query, now_unix_ms: int, attention: Attention, unfinished: RangeReader) -> Page:
    """Return the matching transactions from the local copy. Unreadable transactions are omitted, unless the
    query names them.

    `unfinished` provides the indexes in `keys.UNFINISHED`. If the query has a `state`, it must contain
    only the workflows in that state.
    """

    def source(indexes: Sequence[str]) -> RangeReader:
        if keys.ATTENTION in indexes:
            return attention
        return unfinished if {*indexes} <= {*keys.UNFINISHED} else kv

    until = query.until_unix_ms or keys.NEWEST_MS
    if query.stuck_s:
        until = min(until, now_unix_ms - query.stuck_s * 1000)
    if query.id_prefix and _has_only_prefix(query):
        return await _find_by_prefix(kv, query)
    if (requested := await _read_candidates(kv, query)) is not None:
        requested = [each for each in requested if query.since_unix_ms <= each.created_unix_ms < until]
        if query.state:
            requested = [each for each in requested if await _is_in_index(each, unfinished)]
        return Page([each for each in requested if _matches(each, query, attention)], "")
    newest, oldest = keys.age(until) + AFTER_SLASH, keys.age(query.since_unix_ms) + AFTER_SLASH
    if query.newest_first:
        position, end = max(query.cursor, newest), oldest
    else:
        position, end = min(query.cursor or oldest, oldest), newest
    has_models = await records.is_model_index_complete(kv)
    conditions = [
        UnionCursor(source(indexes), indexes, end, newest_first=query.newest_first)
        for indexes in _indexes(query, has_models=has_models)
    ]
    everything = _all_indexes(has_models=has_models)
    if (service := _sole_service(query)) and (since := await service_index.complete_since(kv)):
        conditions.append(
            UnionCursor(kv, [keys.service_prefix(service)], end, newest_first=query.newest_first)
        )
        conditions[-1].add_older(kv, everything, since)
    matches = IntersectionCursor(
        conditions or [UnionCursor(kv, everything, end, newest_first=query.newest_first)]
    )
    transactions: list[Transaction] = []
    skipped, last_age = 0, ""
    async for candidate, is_in_indexes in matches.scan(position):
        age = candidate.partition("/")[0]
        if query.is_bounded and skipped >= SKIPPED_MAX and age != last_age:
            return Page(
                transactions, last_age + AFTER_SLASH if query.newest_first else last_age, is_short=True
            )
        last_age = age
        match = await _read_if_matches(kv, candidate, query, attention) if is_in_indexes else None
        if match is None:
            skipped += 1
        elif len(transactions) == query.limit:
            return Page(transactions, position)
        else:
            transactions.append(match)
            position = candidate
    return Page(transactions, "")


def _has_only_prefix(query: Query) -> bool:
    paging = replace(query, id_prefix="", limit=0, cursor="", newest_first=True, is_bounded=False)
    return paging == Query(limit=0)


async def _find_by_prefix(kv: KV, query: Query) -> Page:
    transactions: list[Transaction] = []
    async for gid in ids_with_prefix(kv, query.id_prefix, query.cursor):
        if len(transactions) == query.limit:
            return Page(transactions, transactions[-1].gid)
        if transaction := await _read_if_readable(kv, gid):
            transactions.append(transaction)
    return Page(transactions, "")


async def _read_candidates(kv: KV, query: Query) -> list[Transaction] | None:
    """Return the transactions that the query names, or those with its prefix if they fit into one page.
    Return None if the indexes must be searched."""
    if query.gids:
        known = [await records.read(kv, gid) for gid in query.gids]
        return [stored.transaction for stored in known if stored is not None]
    if not query.id_prefix or query.cursor:
        return None
    gids: list[str] = []
    async for gid in ids_with_prefix(kv, query.id_prefix):
        if len(gids) == query.limit:
            return None
        gids.append(gid)
    found = [transaction for gid in gids if (transaction := await _read_if_readable(kv, gid))]
    return sorted(found, key=keys.position, reverse=not query.newest_first)


async def _is_in_index(transaction: Transaction, unfinished: RangeReader) -> bool:
    key = keys.status_prefix(transaction.status) + keys.position(transaction)
    return not transaction.status.is_final and bool(await unfinished.range(key, key + "\0"))


async def _read_if_matches(kv: KV, position: str, query: Query, attention: Attention) -> Transaction | None:
    gid = keys.gid_of(position)
    transaction = await _read_if_readable(kv, gid) if gid.startswith(query.id_prefix) else None
    return transaction if transaction and _matches(transaction, query, attention) else None


async def _read_if_readable(kv: KV, gid: str) -> Transaction | None:
    with suppress(Unreadable):
        stored = await records.read(kv, gid)
        return stored.transaction if stored else None
    return None


def _indexes(query: Query, *, has_models: bool) -> Iterator[Sequence[str]]:
    """For each indexed condition of the query, yield a group of index prefixes. A matching transaction is in
    at least one index of every group.

    `has_models` says whether the model index is complete.
    """
    if query.needs_attention or query.status is ShownStatus.NEEDS_ATTENTION:
        yield (keys.ATTENTION,)
    if query.tag:
        yield (keys.tag_prefix(query.tag),)
    if query.function and not query.state:
        yield (keys.tag_prefix(query.function),)
    if query.model and has_models:
        yield (keys.model_prefix(query.model),)
    if isinstance(query.status, ShownStatus):
        yield [*map(keys.status_prefix, query.status.statuses)]
    elif query.status is not None:
        yield (keys.status_prefix(query.status),)
    if query.state or query.is_unfinished or (query.stuck_s and query.status is None):
        yield keys.UNFINISHED


def _sole_service(query: Query) -> str:
    """Return the service to which all matching transactions belong, or "" if there is none."""
    return query.service or ("" if query.scope.reaches_unowned else query.scope.service)


def _all_indexes(*, has_models: bool) -> Sequence[str]:
    """Return the prefixes of indexes that together have all transactions."""
    return [*map(keys.model_prefix, MODELS)] if has_models else [*map(keys.status_prefix, Status)]


def _matches(transaction: Transaction, query: Query, attention: Attention) -> bool:
    """Check the conditions against the transaction itself, since an index entry may be stale."""
    cutoff = query.finished_before_unix_ms
    return (
        _has_status(transaction, query.status, attention)
        and query.scope.reaches(transaction.service)
        and (not cutoff or (transaction.status.is_final and transaction.finished_unix_ms < cutoff))
        and transaction.gid.startswith(query.id_prefix)
        and query.model in ("", transaction.model)
        and query.service in ("", transaction.service)
        and (not query.function or _function_name(transaction) == query.function)
        and (not query.tag or query.tag in transaction.tags)
        and not ((query.stuck_s or query.state or query.is_unfinished) and transaction.status.is_final)
        and not (query.needs_attention and not attention.why(transaction))
    )


def _has_status(transaction: Transaction, status: Status | ShownStatus | None, attention: Attention) -> bool:
    if isinstance(status, ShownStatus):
        return transaction.shown_status(needs_attention=bool(attention.why(transaction))) is status
    return status in (None, transaction.status)


def _function_name(transaction: Transaction) -> str:
    call = call_of(transaction)
    return call.function if call else ""

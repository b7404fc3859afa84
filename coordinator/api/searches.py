"""Searches for transactions: parses the filters of a request, and iterates over all pages of the result."""

import sys
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from typing import Final

from coordinator.api.messages import Request
from coordinator.api.params import Params
from coordinator.coordinator import Coordinator
from coordinator.models import MODELS
from coordinator.scope import Scope
from coordinator.storage.queries import Query
from coordinator.storage.workflows import RunState
from coordinator.transaction import ShownStatus, Status, Transaction

FILTERS: Final = (
    "id",
    "id_prefix",
    "tag",
    "status",
    "type",
    "service",
    "function",
    "state",
    "since",
    "until",
    "stuck",
    "attention",
    "cause",
    "limit",
    "cursor",
    "order",
)

STATUSES: Final[Mapping[str, Status | ShownStatus | None]] = {
    "": None,
    **{status.value: status for status in ShownStatus},
    **{status.value: status for status in Status},
    "succeeded": Status.SUCCEED,
    "being rolled back": Status.ABORTING,  # even if it also needs attention
}
"""The values of the status filter: the user-facing names and DTM's names."""
_SPELT_STATUSES: Final = {**STATUSES, **{name.replace(" ", "-"): each for name, each in STATUSES.items()}}
"""With the spelling of the command line."""
_MODELS: Final = {model: model for model in ("", *MODELS)}
_STATES: Final = {"": None, **{state.value: state for state in RunState}}
_ORDERS: Final = {"": True, "newest": True, "oldest": False}
_PAGE_SIZE: Final = 100


def accepts_short_pages(request: Request) -> bool:
    """Return whether the client follows the cursor of a short or empty page, which allows a bounded search.
    Other clients treat such a page as the last one."""
    return "short-pages" in map(str.strip, request.headers.get("prefer", "").lower().split(","))


def read_query(params: Params, scope: Scope, *, limit: int, limit_max: int) -> Query:
    """Parse the filters. `limit` is the default for a request that sets none."""
    return Query(
        gids=params.texts("id"),
        id_prefix=params.text("id_prefix"),
        tag=params.text("tag"),
        status=params.choice("status", _SPELT_STATUSES),
        model=params.choice("type", _MODELS),
        service=params.text("service"),
        function=params.text("function"),
        state=params.choice("state", _STATES),
        since_unix_ms=params.time_unix_ms("since"),
        until_unix_ms=max(params.time_unix_ms("until"), 1) if params.text("until") else 0,  # 0 is no limit
        stuck_s=params.duration_s("stuck"),
        needs_attention=params.flag("attention") or bool(params.text("cause")),
        cause=params.text("cause"),
        limit=params.limit(limit, limit_max),
        cursor=params.text("cursor"),
        newest_first=params.choice("order", _ORDERS),
        scope=scope,
    )


async def find_all(coordinator: Coordinator, query: Query, limit: int) -> AsyncIterator[Transaction]:
    """Yield up to `limit` matching transactions, fetching them page by page."""
    while limit > 0:
        page = await coordinator.find(replace(query, limit=min(limit, _PAGE_SIZE), is_bounded=True))
        for transaction in page.transactions:
            yield transaction
        limit -= len(page.transactions)
        if not page.next_cursor:
            return
        query = replace(query, cursor=page.next_cursor)


async def find_unfinished(coordinator: Coordinator, scope: Scope) -> AsyncIterator[Transaction]:
    for status in (Status.PREPARED, Status.SUBMITTED, Status.ABORTING):
        async for transaction in find_all(coordinator, Query(status=status, scope=scope), sys.maxsize):
            yield transaction

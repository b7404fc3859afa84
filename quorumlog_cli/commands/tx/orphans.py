"""Finds orphaned XA branches: prepared in a database, and never to be finished by the coordinator."""

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from typing import Any, Final

from quorumlog.databases import Database, Source, use
from quorumlog.databases.prepared import InDoubt, list_prepared
from quorumlog_cli.console.exits import Exit
from quorumlog_cli.console.format import duration, short
from quorumlog_cli.tx.client import CoordinatorClient, Json, RequestError, UnknownTransaction
from quorumlog_cli.tx.rendering import Row, has_ended, shown_status

HEADER: Final = ("PREPARED", "AGE", "DATABASE", "WHY", "LOCKS")


def find(source: Source, client: CoordinatorClient) -> list[Json]:
    """Return the orphans as JSON. Raises RequestError.

    A branch is registered with the coordinator before it is prepared, so querying the coordinator after the
    database reveals every branch that is still in progress. Querying the database a second time filters out
    the branches that finished in between.
    """
    reasons = {branch.name: _orphan_reason(branch.name, client) for branch in _query_prepared(source)}
    if not any(reasons.values()):
        return []
    remaining = [branch for branch in _query_prepared(source) if reasons.get(branch.name)]
    return [branch._asdict() | {"why": reasons[branch.name]} for branch in remaining]


async def query_database(source: Source, work: Callable[[Database], Coroutine[Any, Any, Any]]) -> Any:
    """Run `work` on a service's database, with a blocking or an async driver. Raises RequestError."""
    try:
        result = use(source, work)
        return await result if inspect.isawaitable(result) else result
    except Exception as error:  # every driver has its own exceptions
        text = str(error) or type(error).__name__
        raise RequestError(f"cannot query the database: {text}", Exit.REFUSED) from None


def _query_prepared(source: Source) -> list[InDoubt]:
    return list(asyncio.run(query_database(source, list_prepared)))


def _orphan_reason(name: str, client: CoordinatorClient) -> str | None:
    """Return why a prepared transaction is orphaned; None if the coordinator will finish it."""
    gid, _, _ = name.rpartition("-")
    if not gid:
        return "another program prepared it"
    try:
        transaction = client.transaction(gid)
    except UnknownTransaction:
        return f"the coordinator does not know {gid}"
    if not has_ended(transaction):
        return None
    return f"{gid} was stopped" if transaction["stopped"] else f"{gid} has ended: {shown_status(transaction)}"


def rows(orphans: list[Json]) -> list[Row]:
    return [
        (
            short(orphan["name"]),
            "unknown" if orphan["age_s"] is None else duration(orphan["age_s"]),
            short(orphan["database"]),
            short(orphan["why"]),
            "unknown" if orphan["locks"] is None else short(", ".join(orphan["locks"]) or "none"),
        )
        for orphan in orphans
    ]

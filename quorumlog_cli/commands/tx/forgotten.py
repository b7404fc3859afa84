"""Finds the transactions and workflows that a service's barriers know, and the cluster does not.

A transaction is stored before any of its barrier rows is written, so asking the cluster after the database
never mistakes a new one for a lost one. Only one page of ids is in memory at a time.
"""

import asyncio
import re
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any, Final, Literal, NamedTuple

from quorumlog._text.printable import printable
from quorumlog.databases import Database, Source, transact
from quorumlog.databases.statements import without_scans
from quorumlog_cli.commands.tx.orphans import query_database
from quorumlog_cli.console.exits import complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.progress import Progress
from quorumlog_cli.tx.client import CoordinatorClient, Json

PAGE_IDS: Final = 1_000
"""The most that the coordinator looks up in one request."""
CLOCK_SKEW_S: Final = 60
"""How far a service's clock may differ from the cluster's. It dates the barrier's rows."""

# The rows of outboxes and their consumers belong to no transaction. Those of the coordinator's messages
# differ from them by the digest that follows the type.
_QUERY: Final = (
    "SELECT gid, MIN(trans_type), MIN(created_unix_s), MAX(created_unix_s), COUNT(*) FROM dtm_barrier"
    " WHERE gid > ? AND trans_type NOT IN ('msg', 'stored', 'partition') GROUP BY gid ORDER BY gid LIMIT ?"
)
_ROW: Final = "{:<8} {:<9} {:<20}  {:<20}  {}"

type Verdict = Literal["lost", "unclear", "expired"]


class Trace(NamedTuple):
    """The barrier rows of one id."""

    gid: str
    type: str
    first_unix_s: int
    last_unix_s: int
    rows: int


def verdict(trace: Trace, cluster: Json) -> Verdict:
    """Return why the cluster does not know an id. `cluster` is its response to `unknown_ids`."""
    restored_s = cluster["restored_unix_s"]
    is_after_backup = trace.last_unix_s >= cluster["lost_since_unix_s"] - CLOCK_SKEW_S
    if trace.last_unix_s > cluster["now_unix_s"] - cluster["id_retention_s"] + CLOCK_SKEW_S:
        return "lost" if is_after_backup else "unclear"  # its id cannot have expired yet
    is_before_restore = restored_s and trace.first_unix_s <= restored_s + CLOCK_SKEW_S
    return "unclear" if is_after_backup and is_before_restore else "expired"


def run(source: Source, client: CoordinatorClient, output: Output, *, lists_expired: bool) -> None:
    """Print the unknown ids as they are found, and then their numbers. Raises RequestError."""
    counts, checked, has_header = Counter[Verdict](), 0, False
    with Progress() as progress:
        for traces in _pages(source):
            cluster = client.unknown_ids([trace.gid for trace in traces])
            unknown = set(cluster["unknown"])
            found = [(trace, verdict(trace, cluster)) for trace in traces if trace.gid in unknown]
            counts.update(why for _, why in found)
            if shown := [(trace, why) for trace, why in found if lists_expired or why != "expired"]:
                progress.clear()
                _print(output, shown, with_header=not has_header)
                has_header = True
            checked += len(traces)
            progress.update(f"{checked:,} ids checked")
    complain("quorumlog tx forgotten", _summary(checked, counts))


def _pages(source: Source) -> Iterator[list[Trace]]:
    """Yield the ids in the barrier's table. Each page is read in a short transaction of its own."""
    after = ""

    async def select(database: Database) -> list[Any]:
        await database.limit_table_waits()
        async with without_scans(database):
            return await database.select(_QUERY, after, PAGE_IDS)

    async def read_only(database: Database) -> list[Any]:
        database.is_read_only = True
        return await transact(database, select)

    with asyncio.Runner() as runner:  # one loop for all pages, since a pool belongs to its loop
        while True:
            rows = runner.run(query_database(source, read_only))
            yield [Trace(gid, re.split("[:@~# ]", kind)[0], *map(int, rest)) for gid, kind, *rest in rows]
            if len(rows) < PAGE_IDS:
                return
            after = rows[-1][0]


def _print(output: Output, found: list[tuple[Trace, Verdict]], *, with_header: bool) -> None:
    if with_header and not output.is_json:
        output.line(_ROW.format("VERDICT", "TYPE", "FIRST CALL", "LAST CALL", "ID"))
    for trace, why in found:
        if output.is_json:
            output.json({"verdict": why, **trace._asdict()})
        else:
            times = map(_time_text, (trace.first_unix_s, trace.last_unix_s))
            output.line(printable(_ROW.format(why, trace.type, *times, trace.gid)))
    output.flush()


def _time_text(unix_s: int) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%dT%H:%M:%SZ}"


def _summary(checked: int, counts: Counter[Verdict]) -> str:
    text = (
        f"of {checked:,} ids in this database, the cluster knows {checked - counts.total():,}, and has lost "
    )
    text += f"{counts['lost']:,}. Retention has removed {counts['expired']:,}"
    if counts["unclear"]:
        text += f". For {counts['unclear']:,} more, the times of their rows cannot tell which happened"
    if counts["lost"] or counts["unclear"]:
        text += ". Nothing will finish or undo the lost ones: see `quorumlog manual backup`"
    return text

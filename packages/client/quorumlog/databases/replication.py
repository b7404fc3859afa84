"""Checks that a commit waited for its synchronous standby, which success alone does not guarantee.

    server      the commit succeeds without the standby after    detected by
    ----------  -----------------------------------------------  -----------------------------------
    PostgreSQL  a cancel request                                 a warning on the same connection
    MySQL       a shutdown, a timeout, or turning semi-sync off  a change in the semi-sync status
    MariaDB     the same, and KILL QUERY                         the same

Such a commit is visible on this server but may be lost in a failover, so its outcome is unknown and the call
fails. On the same server, the retry finds the barrier's row and rewrites it. That commit is checked in the
same way and covers all earlier commits. On a new primary, the retry finds the row or runs the work.

The status is server-wide, so another session can cause a replicated commit to be reported as failed, at the
cost of a retry. A server whose settings had already made replication asynchronous before the call is not
checked, since its operator chose to continue without a standby.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from . import semi_sync
from .base import Database
from .errors import NotReplicated

_WAIT_FUNCTION: Final = "SyncRepWaitForLSN"
"""The function that emits PostgreSQL's warning. Unlike the message, its name is not localized."""
_WAIT_MESSAGE: Final = "canceling wait for synchronous replication"
_PSYCOPG2_NOTICES_MAX: Final = 50


async def commit_and_check(database: Database, commit: Callable[[], Awaitable[None]]) -> NotReplicated | None:
    """Run `commit`, which commits or prepares the transaction. Raises only if it may not have completed.

    If the standby may have missed it, returns an error for the caller to raise. No rollback is needed then.
    """
    if database.is_mysql:
        return await _commit_on_mysql(database, commit)
    if not database.is_postgres:
        await commit()
        return None
    with _collect_notices(database.driver_connection) as notices:
        await commit()
    if any(_WAIT_FUNCTION in notice or _WAIT_MESSAGE in notice for notice in notices):
        return NotReplicated("its wait for the standby was cancelled")
    return None


async def _commit_on_mysql(database: Database, commit: Callable[[], Awaitable[None]]) -> NotReplicated | None:
    if database.semi_sync_role is None:
        await database.query_primary("1")
    if not database.semi_sync_role:
        await commit()
        return None
    query = semi_sync.status_query(database.semi_sync_role)
    before = semi_sync.Status.parse(await database.select(query))
    await commit()
    if before.has_fallen_back:
        return None
    try:
        after = semi_sync.Status.parse(await database.select_after_commit(query))
    except Exception as error:
        failure = NotReplicated("the server did not answer afterwards")
        failure.__cause__ = error
        return failure
    if before.is_on and after == before:
        return None
    database.semi_sync_role = None  # it may have been turned off permanently
    return NotReplicated("semi-synchronous replication was interrupted, or is off")


@contextmanager
def _collect_notices(connection: Any) -> Iterator[list[str]]:
    """Collect the source function, or else the text, of each PostgreSQL notice sent during the block.

    The service's own handlers still receive the notices.
    """
    notices: list[str] = []
    if hasattr(connection, "add_notice_handler"):  # psycopg
        add, remove = connection.add_notice_handler, connection.remove_notice_handler
        field = "source_function"
    elif hasattr(connection, "add_log_listener"):  # asyncpg
        add, remove = connection.add_log_listener, connection.remove_log_listener
        field = "server_source_function"
    elif not hasattr(connection, "notices"):
        yield notices
        return
    else:  # psycopg2 and pg8000
        collector = connection.notices = _Collector(connection.notices, notices)
        try:
            yield notices
        finally:
            if connection.notices is collector:
                connection.notices = collector.original
        return

    def on_notice(*arguments: Any) -> None:
        notices.append(getattr(arguments[-1], field) or "")

    add(on_notice)
    try:
        yield notices
    finally:
        with suppress(Exception):  # asyncpg's pool removes all listeners if a session has returned it
            remove(on_notice)


class _Collector:
    """Stands in for `connection.notices`, to which psycopg2 and pg8000 append.

    The original cannot be read afterwards: SQLAlchemy empties it after each statement, and a service may have
    replaced it with any object with `append`.
    """

    def __init__(self, original: Any, notices: list[str]) -> None:
        # A session returns its connection to the pool at the commit, before its collector is removed.
        self.original: Any = original.original if isinstance(original, _Collector) else original
        self._collected = notices

    def append(self, notice: object) -> None:
        self._collected.append(str(notice))
        self.original.append(notice)
        if isinstance(self.original, list):
            del self.original[:-_PSYCOPG2_NOTICES_MAX]

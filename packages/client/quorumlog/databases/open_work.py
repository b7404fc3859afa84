"""Detection of uncommitted writes in a transaction that the caller left open.

Drivers begin a transaction at the first statement, so one is often open after a mere SELECT or SET, and is
safe to end. A transaction with writes is rejected, since only the caller knows whether to keep them.

MySQL and MariaDB do not always reveal whether a transaction has written. Only InnoDB's status is conclusive,
and reading it needs a privilege that few services have. The binary log may be off or filtered, and session
counters do not show the order of events. A write can therefore go undetected, so a transaction that appears
clean must be ended with COMMIT, never ROLLBACK.
"""

import re
from collections import Counter
from contextlib import closing, suppress
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from .base import Database, InvalidUsage
from .drivers import completed, has_failed, is_in_transaction

TRANSACTION_OPEN: Final = "the connection has a transaction open: commit it or roll it back first"
UNCOMMITTED_WRITES: Final = (
    "the connection has a transaction open with uncommitted writes or row locks: commit it or roll it back"
    " first"
)

_MYSQL_IN_TRANSACTION: Final = 1568

_ACCESS_DENIED: Final = 1227

_VARIABLES: Final = {
    "rows": "Handler_(write|update|delete)",
    "writes": "Com_(insert|update|delete|replace|load).*",
    "ends": "Com_(commit|rollback|begin|xa|create|alter|drop|rename|truncate|lock|unlock).*",
    "prepares": "Handler_prepare",
    "savepoints": "Handler_savepoint",
}


async def is_open(database: Database, connection: Any) -> bool:
    if not database.is_mysql:
        return is_in_transaction(connection)
    try:
        await database.execute("SET TRANSACTION READ WRITE")  # allowed only between transactions
    except Exception as error:
        if _MYSQL_IN_TRANSACTION not in database.error_codes(error):
            raise
        return True
    return False


async def check_no_writes(database: Database, connection: Any) -> None:
    """Raise InvalidUsage if the open transaction has written or failed. The transaction is left untouched."""
    if has_failed(connection):
        raise InvalidUsage(
            "the connection has a transaction open in which a statement failed: roll it back first"
        )
    if await has_written(database, connection):
        raise InvalidUsage(UNCOMMITTED_WRITES)


async def has_written(database: Database, connection: Any) -> bool:
    """Return whether the open transaction has written. On MySQL, a write may go undetected."""
    if database.is_postgres:
        return bool(await database.select("SELECT 1 WHERE txid_current_if_assigned() IS NOT NULL"))
    if database.is_mysql:
        return await _has_written_to_mysql(database, connection)
    return database.is_sqlite and await _has_written_to_sqlite(database, connection)


async def _has_written_to_sqlite(database: Database, connection: Any) -> bool:
    """Start a backup, which returns SQLITE_BUSY after a write. Python does not expose sqlite3_txn_state."""
    import sqlite3  # imported late, since Python can be built without it

    statuses = []

    def stop(status: int, *_: int) -> None:
        statuses.append(status)
        raise InterruptedError

    await database.select("SELECT 1 FROM sqlite_master LIMIT 1")  # rules out other writers as the cause
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as target, suppress(InterruptedError):
        await completed(connection.backup(target, pages=1, progress=stop))
    return statuses == [sqlite3.SQLITE_BUSY]


class _Counters(NamedTuple):
    """A session's activity counters since it connected."""

    rows: int = 0
    """Rows written, including to queries' internal temporary tables."""
    writes: int = 0
    """Write statements, including those that matched no rows."""
    ends: int = 0
    """Statements that end a transaction or undo its writes."""
    prepares: int = 0
    """Incremented by each write that reaches the binary log."""
    savepoints: int = 0
    """Incremented at a savepoint by the number of engines in the transaction."""


_IDLE_COUNTERS: Final[WeakKeyDictionary[Any, _Counters]] = WeakKeyDictionary()
"""The counters of each connection at the end of the library's last transaction on it."""


async def record_idle_counters(database: Database, connection: Any) -> None:
    """Save a baseline for detecting later writes on an idle connection that the caller keeps using."""
    with suppress(Exception):  # a lost connection must not hide the work's outcome
        _IDLE_COUNTERS[connection] = await _read_counters(database)


async def has_just_written(database: Database) -> bool:
    """Return whether the last statement changed rows with the binary log off. Any statement resets this."""
    return bool(await database.select("SELECT 1 FROM DUAL WHERE ROW_COUNT() > 0 AND NOT @@log_bin"))


async def _has_written_to_mysql(database: Database, connection: Any) -> bool:
    current = await _read_counters(database)
    if not current.rows:
        return False
    has_log = bool(await database.select("SELECT 1 FROM DUAL WHERE @@log_bin AND @@sql_log_bin"))
    if has_log and await _is_in_binary_log(database, current):
        return True
    if (answer := await _check_innodb_status(database)) is not None:
        return answer
    baseline = _Counters()
    with suppress(TypeError):  # the connection cannot be weakly referenced
        baseline = _IDLE_COUNTERS.get(connection, baseline)
    if has_log and current.prepares > baseline.prepares:
        return False  # this session's writes do reach the binary log, and the probe found none
    return current.rows > baseline.rows and current.writes > baseline.writes and current.ends == baseline.ends


async def _is_in_binary_log(database: Database, baseline: _Counters) -> bool:
    """Return whether the binary log has joined the transaction, as it does at the first write."""
    await database.execute("SAVEPOINT quorumlog_probe")
    await database.execute("RELEASE SAVEPOINT quorumlog_probe")
    return (await _read_counters(database)).savepoints - baseline.savepoints > 1


async def _check_innodb_status(database: Database) -> bool | None:
    """Return whether the transaction has undo records, or None if InnoDB's status is inconclusive."""
    try:  # information_schema.innodb_trx would be simpler, but it is a cache, and may be out of date
        [(_, _, status)] = await database.select("SHOW ENGINE INNODB STATUS")
    except Exception as error:
        if _ACCESS_DENIED not in database.error_codes(error):
            raise
        return None
    [(thread,)] = await database.select("SELECT CONNECTION_ID()")
    text = status.decode(errors="replace") if isinstance(status, bytes) else status
    if re.search(rf"undo log entries \d+\n\w+ thread id {thread},", text):
        return True
    return None if "... truncated..." in text else False


async def _read_counters(database: Database) -> _Counters:
    sums = Counter[str]()
    rows = await database.select(
        f"SHOW SESSION STATUS WHERE Variable_name REGEXP '^({'|'.join(_VARIABLES.values())})$'"
    )
    for name, value in rows:
        sums.update({key: int(value) for key, names in _VARIABLES.items() if re.fullmatch(names, name)})
    return _Counters(**sums)

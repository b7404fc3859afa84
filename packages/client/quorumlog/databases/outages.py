"""Tells errors that the database or another transaction has caused from those that the work has."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from .base import Database
from .conflicts import is_conflict
from .errors import NotReplicated

_CODES: Final = frozenset(
    {
        "55P03",  # PostgreSQL: a lock timeout
        *("08000", "08001", "08003", "08004", "08006", "08007"),  # connection exceptions
        *("57P01", "57P02", "57P03"),  # the session was terminated, or the server is restarting
        *("25P03", "25P04", "57P05"),  # the server has ended a session that was idle or slow
        "25006",  # the server has become a standby
        *(1205, 3572),  # MySQL and MariaDB: a lock timeout, also that of NOWAIT
        *(1053, 1317, 1927, 4031),  # a shutdown, a killed query or connection, an idle connection
        *(2002, 2003, 2006, 2013, 2055),  # the client cannot connect, or has lost its connection
        *(1290, 1836),  # the server has become read-only
    }
)
_SQLITE_LOCKED: Final = ("SQLITE_BUSY", "SQLITE_LOCKED")


def is_outage(database: Database, error: BaseException) -> bool:
    """Return whether a lost connection, a failover or another transaction's lock has led to an exception."""
    return database.is_closed() or any(_is_outage(database, each) for each in causes(error))


def causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception, and those that it wraps or that were being handled when it was raised."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _is_outage(database: Database, error: BaseException) -> bool:
    if isinstance(error, NotReplicated) or getattr(error, "connection_invalidated", False):  # SQLAlchemy's
        return True
    if type(error).__name__ == "InternalClientError":  # asyncpg was told of its end between two statements
        return True
    if (found := database.driver_error(error)) is None:
        return False
    if database.is_sqlite:
        return getattr(found, "sqlite_errorname", "").startswith(_SQLITE_LOCKED)
    is_cut = str(found) == "network error"  # that is all that pg8000 tells
    return is_cut or is_conflict(database, error) or not _CODES.isdisjoint(database.error_codes(error))

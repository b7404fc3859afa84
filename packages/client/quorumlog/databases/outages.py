"""Classification of errors as database outages, setup mistakes or faults of the work."""

import re
import socket
from collections.abc import Iterator
from traceback import walk_tb
from typing import Final

from .base import Database
from .conflicts import is_conflict
from .errors import NotReplicated

_DATA_ERRORS: Final = frozenset({"DataError", "IntegrityError"})
"""The DB-API exceptions for invalid values and constraint violations."""
_DATA_SQLSTATE: Final = re.compile("(21|22|23|44|45|P0)[0-9A-Z]{3}|54000")
"""SQLSTATEs for too many rows, invalid values, constraint and view check option violations, errors raised by
procedures, and values too large for PostgreSQL or an index."""
_MYSQL_DATA_CODES: Final = frozenset(
    {
        *(1292, 1365, 1416, 1690, 3140),  # an invalid date, geometry or JSON; a division by zero; an overflow
        *(1369, 3819, 4025),  # a view's check option, and a check constraint in MySQL and in MariaDB
        1411,  # an invalid argument of a function
        1242,  # a subquery has several rows
        1644,  # SIGNAL
    }
)
"""Other data errors, which PyMySQL and mysqlclient raise as OperationalError without a SQLSTATE."""
_DRIVERS: Final = ("asyncpg", "sqlalchemy.pool")
"""Modules that raise their own errors, or OS errors, when they fail to connect."""

_DRIVER_ERRORS: Final = frozenset({"DatabaseError", "InterfaceError", "PostgresError"})
"""The DB-API's base classes, and asyncpg's."""
_SETUP_ERROR_CODES: Final = re.compile(
    r"""(28|3D|3F|42)[0-9A-Z]{3}  # PostgreSQL: the login; no such database or schema; no table or privilege
      | 104[4569] | 1130 | 1698  # MySQL and MariaDB: the login; no such database
      | 1054 | 114[236]  # no such column or table, or no privilege for it
      | SQLITE_(ERROR|CANTOPEN|NOTADB|READONLY|READONLY_DIRECTORY)""",
    re.X,
)
_SETUP_ERROR_TEXTS: Final = re.compile(
    r"""FATAL:\s+(\w+\ authentication\ failed | (role|database)\ ".*"\ does\ not\ exist | no\ pg_hba\.conf)
      | no\ password\ supplied | invalid\ (dsn|connection\ option) | missing\ "="\ after
      | pool\ is\ not\ initialized | pool\ .*\ is\ not\ open\ yet""",
    re.X,
)
"""Errors without a code: libpq connection errors, and errors from a pool that was never opened."""


def is_database_failure(database: Database, error: BaseException) -> bool:
    """Return whether an exception stems from a database error that is unrelated to the data.

    Examples are a lost connection, a lock or statement timeout, a full disk and a missing column.
    """
    return database.is_closed() or any(_is_server_failure(database, cause) for cause in causes(error))


def causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception and its chain of causes and contexts."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _is_server_failure(database: Database, error: BaseException) -> bool:
    if isinstance(error, NotReplicated) or is_conflict(database, error):
        return True
    if getattr(error, "connection_invalidated", False):  # SQLAlchemy's
        return True
    if (cause := database.driver_error(error)) is None:
        return is_connect_error(error)
    kinds, codes = {kind.__name__ for kind in type(cause).__mro__}, database.error_codes(error)
    if "ProgrammingError" in kinds and not any(map(_is_server_code, codes)):
        return False  # the driver rejected the call, e.g. for a value it cannot convert
    return _DATA_ERRORS.isdisjoint(kinds) and not any(
        _DATA_SQLSTATE.fullmatch(code) if isinstance(code, str) else code in _MYSQL_DATA_CODES
        for code in codes
    )


def _is_server_code(code: int | str) -> bool:
    """Return whether `code` is a SQLSTATE or a MySQL error number, rather than a driver's message."""
    return bool(re.fullmatch("[0-9A-Z]{5}", code)) if isinstance(code, str) else code > 0


def is_connect_error(error: BaseException) -> bool:
    """Return whether this is a driver or pool connection error outside the DB-API hierarchy."""
    if type(error).__name__ == "InternalClientError":  # asyncpg was disconnected between statements
        return True
    modules = (frame.f_globals.get("__name__", "") for frame, _ in walk_tb(error.__traceback__))
    is_timeout = type(error).__name__ == "TimeoutError"  # SQLAlchemy has one of its own
    return (is_timeout or isinstance(error, OSError)) and any(
        module.startswith(_DRIVERS) for module in modules
    )


def is_setup_error(error: BaseException) -> bool:
    """Return whether an error from connecting or from the library's own SQL would recur on a retry.

    This needs only the exception, since there may be no connection.
    """
    database_errors = [cause for cause in causes(error) if _is_database_error(cause)]
    return not database_errors or any(
        isinstance(cause, ValueError)  # such as asyncpg's for an invalid URL
        or _SETUP_ERROR_TEXTS.search(str(cause))
        or any(map(_SETUP_ERROR_CODES.fullmatch, _codes(cause)))
        for cause in database_errors
    )


def _is_database_error(error: BaseException) -> bool:
    return (
        isinstance(error, ConnectionError | TimeoutError | socket.gaierror | NotReplicated)
        or any(kind.__name__ in _DRIVER_ERRORS for kind in type(error).__mro__)
        or is_connect_error(error)
    )


def _codes(error: BaseException) -> Iterator[str]:
    first = error.args[0] if error.args else None
    if isinstance(first, int):  # a MySQL error number. SQLSTATE 42000 could also mean too many connections
        yield str(first)
    else:
        yield first.get("C", "") if isinstance(first, dict) else ""  # pg8000
        yield from (str(getattr(error, name, "")) for name in ("sqlstate", "pgcode", "sqlite_errorname"))

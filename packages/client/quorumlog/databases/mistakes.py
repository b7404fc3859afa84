"""Tells a mistake in a service's set-up from an outage of its database, which waiting can mend.

It needs only the exception, since there may be no connection.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from typing import Final

from .errors import NotReplicated
from .outages import causes, is_failure_to_connect

_DRIVER_ERRORS: Final = frozenset({"DatabaseError", "InterfaceError", "PostgresError"})
"""The DB-API's base classes, and asyncpg's."""
_CODES: Final = re.compile(
    r"""(28|3D|3F|42)[0-9A-Z]{3}  # PostgreSQL: the login; no such database or schema; no table or privilege
      | 104[4569] | 1130 | 1698  # MySQL and MariaDB: the login; no such database
      | 1054 | 114[236]  # no such column or table, or no privilege for it
      | SQLITE_(ERROR|CANTOPEN|NOTADB|READONLY|READONLY_DIRECTORY)""",
    re.X,
)
_TEXTS: Final = re.compile(
    r"""FATAL:\s+(\w+\ authentication\ failed | (role|database)\ ".*"\ does\ not\ exist | no\ pg_hba\.conf)
      | no\ password\ supplied | invalid\ (dsn|connection\ option) | missing\ "="\ after
      | pool\ is\ not\ initialized | pool\ .*\ is\ not\ open\ yet""",
    re.X,
)
"""Errors without a code: those that libpq meets while it connects, and those of a pool that nobody opened."""


def is_setup_mistake(error: BaseException) -> bool:
    """Return whether an error of opening the database, or of the library's own SQL, would only recur."""
    of_database = [each for each in causes(error) if _is_of_database(each)]
    return not of_database or any(
        isinstance(each, ValueError)  # such as asyncpg's for an invalid URL
        or _TEXTS.search(str(each))
        or any(map(_CODES.fullmatch, _codes(each)))
        for each in of_database
    )


def _is_of_database(error: BaseException) -> bool:
    return (
        isinstance(error, ConnectionError | TimeoutError | socket.gaierror | NotReplicated)
        or any(kind.__name__ in _DRIVER_ERRORS for kind in type(error).__mro__)
        or is_failure_to_connect(error)
    )


def _codes(error: BaseException) -> Iterator[str]:
    first = error.args[0] if error.args else None
    if isinstance(first, int):  # MySQL's number. Its SQLSTATE 42000 also stands for too many connections
        yield str(first)
    else:
        yield first.get("C", "") if isinstance(first, dict) else ""  # pg8000
        yield from (str(getattr(error, name, "")) for name in ("sqlstate", "pgcode", "sqlite_errorname"))

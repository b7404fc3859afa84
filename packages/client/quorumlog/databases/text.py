"""Checks that text survives a round trip to the database, whatever its encoding and SQL mode."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

from .errors import UnstorableText

if TYPE_CHECKING:
    from .base import Database

_ENCODING_ERRORS: Final = frozenset(
    {
        1267,  # MySQL and MariaDB: a value cannot be converted for a comparison
        1270,  # the same, with three operands
        1300,  # a value is invalid in the connection's character set
        1366,  # a column cannot store a value
        3854,  # MySQL: a value cannot be converted
        3988,  # the same, for a comparison
        "22021",  # PostgreSQL: a value is invalid in the encoding
        "22P05",  # PostgreSQL: a character has no equivalent in the encoding
    }
)
_BINARY: Final = (bytes, bytearray)
_TRUNCATED: Final = 1265
_MYSQL_TEXT_BYTES: Final = 65_535


def decoded(value: Any) -> Any:
    """Return a column value with text as `str`. Some drivers return bytes, e.g. psycopg for SQL_ASCII."""
    if not isinstance(value, _BINARY):
        return value
    try:
        return value.decode()
    except UnicodeDecodeError:
        return bytes(value)  # binary data, such as another program's XA id


def _needs_check(values: Sequence[str | int]) -> bool:
    """Return whether a database might change one of the values. Nearly all are short and ASCII."""
    return any(
        isinstance(value, str) and (not value.isascii() or len(value) > _MYSQL_TEXT_BYTES) for value in values
    )


@asynccontextmanager
async def checked(database: Database, values: Sequence[str | int]) -> AsyncIterator[None]:
    """Wrap one statement, and raise UnstorableText if the database rejects or changes one of its values.

    Outside strict mode, MySQL replaces characters with `?` and truncates with only a warning. Two different
    ids would become equal, and the second call would count as a duplicate.
    """
    if not (database.is_mysql or database.is_postgres) or not _needs_check(values):
        yield
        return
    advice = await _advice(database)  # PostgreSQL would reject this query after an error
    try:
        if database.is_mysql and not await _arrives_intact(database, values):
            raise UnstorableText(advice)
        yield
    except Exception as error:
        if _is_encode_error(error) or not _ENCODING_ERRORS.isdisjoint(database.error_codes(error)):
            raise UnstorableText(advice) from None  # the cause would show the value
        raise
    if database.is_mysql:
        codes = {code for _, code, _ in await database.select("SHOW WARNINGS")}
        if _TRUNCATED in codes or not _ENCODING_ERRORS.isdisjoint(codes):
            raise UnstorableText(
                "MySQL changed a value to fit its column, because the value is too long or the column's"
                " character set is not utf8mb4. The transaction must be rolled back"
            )


async def _advice(database: Database) -> str:
    problem = "an id, key or other text has a character that cannot be stored"
    if database.is_mysql:
        [(charset,)] = await database.select("SELECT @@character_set_client")
        return (
            f"{problem}: the connection's character set is {charset}. Use only ASCII, or set"
            " utf8mb4 for both the connection and the table"
        )
    [(server, client)] = await database.select(
        "SELECT current_setting('server_encoding') AS server, current_setting('client_encoding') AS client"
    )
    return (
        f"{problem}: the database encoding is {server} and the client encoding is {client}. Use only ASCII,"
        " or set UTF8 for both"
    )


async def _arrives_intact(database: Database, values: Sequence[str | int]) -> bool:
    characters = "".join({char for value in values for char in str(value) if not char.isascii()})
    [(received,)] = await database._select("SELECT HEX(CONVERT(? USING utf8mb4))", (characters,))
    return bool(decoded(received).lower() == characters.encode().hex())


def _is_encode_error(error: BaseException | None) -> bool:
    """Return whether the driver could not encode a value. Some drivers wrap that error."""
    while error is not None and not isinstance(error, UnicodeEncodeError):
        error = error.__cause__
    return error is not None

"""Base class for adapters that borrow the caller's driver or SQLAlchemy connection.

A connection may arrive with an open transaction in which the caller ran `SET search_path`, `SET LOCAL ROLE`
or similar. PostgreSQL discards all such settings on rollback, and local ones on commit. The first transaction
therefore continues the caller's, and each later one, such as a retry, gets a freshly configured connection
from the source.
"""

from abc import abstractmethod
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Final, NamedTuple

from .base import Database, followed_by
from .drivers import has_failed
from .errors import InvalidUsage

_CHANGED_SETTINGS_QUERY: Final = """
SELECT name, current_setting(name, true) FROM (
    SELECT name, 0 FROM pg_settings WHERE source = 'session' AND left(name, 12) <> 'transaction_'
    UNION SELECT (regexp_matches(code, ?, 'gi'))[1], 0 FROM (
        SELECT concat(qual, with_check) FROM pg_policies
        UNION ALL SELECT prosrc FROM pg_proc WHERE oid >= 16384
        UNION ALL SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef
    ) AS definitions (code)
    UNION VALUES ('session_authorization', 1), ('role', 2)
) AS names (name, rank) WHERE current_setting(name, true) IS NOT NULL ORDER BY rank"""
"""PostgreSQL does not list custom variables, so their names come from the policies, functions and defaults
that read them. The role is set last, since it may not have the privilege to set the others."""

_CUSTOM_VARIABLE: Final = r"current_setting\s*\(\s*'(\w+\.[\w.]+)'"


class Borrowed(Database):
    """A connection that may carry the caller's settings."""

    _has_setup: bool = False
    """Whether the caller ran statements such as SET in the last transaction, which the next one needs too."""
    _settings: Settings | None = None
    """A copy of those settings, saved if the caller passed an open connection, which cannot be reopened."""
    _driver_connection: Any = None

    @property
    def driver_connection(self) -> Any:
        return self._driver_connection

    async def begin(self) -> None:
        if self._has_setup and self.reopen is not None:
            await self.release()
            self._attach(await self.reopen())
            self._has_setup = False
        await self._begin()

    async def restart(self) -> None:
        if not self._has_setup and not self.is_sqlite:  # SQLite has only one writer
            await super().restart()
        elif self.is_mysql:
            await self.execute("ROLLBACK")  # a session keeps its connection, and MySQL keeps all settings

    async def commit(self) -> None:
        if has_failed(self._driver_connection):
            raise InvalidUsage("a statement failed and its error was ignored, so nothing can be committed")
        await self._commit()

    @asynccontextmanager
    async def outside_transaction(self) -> AsyncIterator[None]:
        await self.rollback()
        await self.begin()
        try:
            async with followed_by(self.rollback), self._autocommit():
                yield
        finally:
            self.close()

    async def session_role(self) -> str:
        if not self._has_setup:
            return await super().session_role()
        async with self._autocommit():  # ends any SET LOCAL ROLE
            role = await super().session_role()
        await self.rollback()
        await self.begin()
        return role

    @abstractmethod
    def _attach(self, connection: Any) -> None:
        """Use this connection from now on."""

    @abstractmethod
    async def _begin(self) -> None:
        """Begin a transaction, or continue the caller's and set `_has_setup`."""

    @abstractmethod
    async def _commit(self) -> None: ...

    @abstractmethod
    def _autocommit(self) -> AbstractAsyncContextManager[None]:
        """Commit the transaction, which must not have written, and run the block in autocommit mode."""


class Settings(NamedTuple):
    """The isolation level and the changed settings of a PostgreSQL connection."""

    isolation: str
    values: list[tuple[str, str]]

    @classmethod
    async def read(cls, database: Database) -> Settings:
        [(isolation,)] = await database.select("SHOW transaction_isolation")
        return cls(isolation, await database.select(_CHANGED_SETTINGS_QUERY, _CUSTOM_VARIABLE))

    async def apply(self, database: Database) -> None:
        """Apply the settings locally to a transaction that has just begun."""
        await database.execute(f"SET TRANSACTION ISOLATION LEVEL {self.isolation}")
        for name, value in self.values:
            await database.select(
                "SELECT set_config(?, ?, true) WHERE current_setting(?, true) IS DISTINCT FROM ?",
                *(name, value, name, value),
            )


async def is_continuable(database: Database) -> bool:
    """Return whether the open transaction can be reused: it is writable and has no stale snapshot."""
    return bool(
        await database.select(
            "SELECT 1 WHERE current_setting('transaction_isolation') = 'read committed'"
            " AND current_setting('transaction_read_only') = 'off'"
        )
    )

"""What the adapters for a driver's or SQLAlchemy's connection share: it stays the caller's.

A connection may arrive with a transaction open, in which the caller has run `SET search_path`, `SET LOCAL
ROLE` or the like. PostgreSQL discards all of those at a rollback, and the local ones at a commit. So the
first transaction continues the caller's, and each further one, such as a retry, gets a new connection from
the source, which makes its settings again.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Final, NamedTuple

from .base import Database, followed_by
from .drivers import has_failed
from .errors import WrongUse

_CHANGED: Final = """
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
that read them. The role is last, since it may lack the privilege to set the others."""

_CUSTOM_VARIABLE: Final = r"current_setting\s*\(\s*'(\w+\.[\w.]+)'"


class Borrowed(Database):
    """A connection that may carry the caller's settings."""

    _has_setup: bool = False
    """Whether the last transaction began with statements of the caller, which the next one needs too."""
    _settings: Settings | None = None
    """What those statements have set, if the connection was passed open and no source can repeat them."""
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
            raise WrongUse("a statement has failed and its error was ignored, so nothing can be committed")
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
        async with self._autocommit():  # which ends a SET LOCAL ROLE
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
        """Commit the transaction, which has not written, and run the block's statements outside any."""


class Settings(NamedTuple):
    isolation: str
    values: list[tuple[str, str]]

    @classmethod
    async def read(cls, database: Database) -> Settings:
        [(isolation,)] = await database.select("SHOW transaction_isolation")
        return cls(isolation, await database.select(_CHANGED, _CUSTOM_VARIABLE))

    async def apply(self, database: Database) -> None:
        """Repeat them in a transaction that has just begun, and only for that one."""
        await database.execute(f"SET TRANSACTION ISOLATION LEVEL {self.isolation}")
        for name, value in self.values:
            await database.select(
                "SELECT set_config(?, ?, true) WHERE current_setting(?, true) IS DISTINCT FROM ?",
                *(name, value, name, value),
            )


async def is_continuable(database: Database) -> bool:
    """Return whether the open transaction is as good as a new one: it may write, and has no old snapshot."""
    return bool(
        await database.select(
            "SELECT 1 WHERE current_setting('transaction_isolation') = 'read committed'"
            " AND current_setting('transaction_read_only') = 'off'"
        )
    )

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
from typing import Any

from .base import Database, followed_by
from .drivers import has_failed
from .errors import WrongUse
from .settings import Settings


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

"""The interface to a database's two-phase commit."""

from abc import ABC, abstractmethod
from typing import ClassVar, NamedTuple

from ..base import Database


class NotPrepared(Exception):
    """The database did not prepare the transaction."""


class ReadOnly(Exception):
    """The server is read-only, such as a former primary. A new connection may succeed."""


class Unsupported(ValueError):
    """The database cannot prepare transactions, or not with this setup. The message explains the fix."""


class InDoubt(NamedTuple):
    """A prepared transaction that is awaiting its decision, whichever program prepared it."""

    name: str
    database: str
    age_s: int | None
    """None if its start time was not recorded."""
    locks: list[str] | None
    """The locked tables, each with its lock mode; None if the database does not report them."""


class Prepared(ABC):
    """One transaction that is, or will be, prepared under a name.

    The first phase is `check_setup`, `begin`, the work, `end_work`, and then `prepare` or `abort`. The second
    phase, usually on another connection, is `find` and `end`.
    """

    name_bytes_max: ClassVar[int]
    _is_read_only: ClassVar[str]
    """An SQL expression that is 0 or "off" if the server accepts writes."""

    def __init__(self, database: Database, name: str) -> None:
        """Name the transaction of `database`, which must have changed nothing. Raises Unsupported."""
        size = len(name.encode())
        if size > self.name_bytes_max:
            raise Unsupported(
                f"the transaction and branch ids total {size} bytes, but this database"
                f" allows {self.name_bytes_max}. Give the transaction a shorter id"
            )
        self._database = database
        self._name = name

    async def check_writable(self) -> None:
        """Raise ReadOnly unless the server accepts writes. A replica lists prepared transactions too."""
        setting = await self._database.query_primary(self._is_read_only)
        if str(setting).lower() not in ("0", "off"):
            raise ReadOnly(
                "the database server is read-only, so nothing was changed. After a failover, the service"
                " must reconnect to the new primary"
            )

    async def tracks_reads(self) -> bool:
        """Return whether the transaction's reads can prevent it or another from being prepared."""
        return False

    @abstractmethod
    async def check_setup(self) -> None:
        """Raise Unsupported unless this server and user can prepare the transaction, and finish it later."""

    @abstractmethod
    async def begin(self) -> None:
        """Begin the transaction to be prepared. Earlier reads are not part of it."""

    @abstractmethod
    async def end_work(self) -> None:
        """Check that the work left a transaction that can be finished. Raises Unsupported."""

    @abstractmethod
    async def prepare(self) -> None:
        """Prepare the transaction, and free the connection. Raises NotPrepared, or the driver's error."""

    @abstractmethod
    async def abort(self) -> None:
        """Roll the transaction back before it is prepared."""

    @abstractmethod
    async def find(self) -> str | None:
        """Return the id of the prepared transaction as SQL, or None if this database has none."""

    @abstractmethod
    async def end(self, op: str, found: str) -> None:
        """Apply the decision `op`, "commit" or "rollback", to the id that `find` returned."""

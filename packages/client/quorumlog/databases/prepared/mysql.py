"""XA transactions in MySQL and MariaDB.

A prepared transaction must be *detached* from its connection before the participant votes. Until then, that
connection can do nothing else, and other connections see the transaction as unknown. MySQL detaches
it at XA PREPARE unless `xa_detach_on_prepare` is off, and MariaDB does so in `pseudo_slave_mode`. Otherwise
the connection must be closed.

Text in `/*M! */` runs only on MariaDB, and text in `/*!80029 */` only on MySQL 8.0.29 or later.
"""

import time
import zlib
from contextlib import suppress
from typing import Final, NamedTuple

from ..._protocol.backoff import backoff_s
from ...io import BlockingIo, LoopIo
from ..base import Database
from .base import InDoubt, Prepared, Unsupported

END_ATTEMPTS_MAX: Final = 8
"""Attempts to resolve a transaction, since a server takes a moment to notice a closed connection."""

_UNKNOWN_XID: Final = 1397
"""XAER_NOTA: there is no such transaction, or it is not detached."""
_RECOVER_DENIED: Final = frozenset({1401, 1227})
"""XAER_RMERR and "access denied", MySQL's two errors for XA RECOVER without the privilege."""
_INCOMPLETE_ROLLBACK: Final = 1196
"""The warning that a non-transactional table was changed."""
_OUR_FORMAT: Final = 1
_SCHEMA_BYTES_MAX: Final = 53
"""The bytes left in a 64-byte qualifier after the timestamp."""


class _Xid(NamedTuple):
    """The id of an XA transaction.

    XA RECOVER lists the ids of the whole server without a start time or database, so the qualifier holds
    both, separated by a space.
    """

    name: bytes
    qualifier: bytes
    format: int = _OUR_FORMAT

    @property
    def sql(self) -> str:
        return f"X'{self.name.hex()}', X'{self.qualifier.hex()}', {self.format}"

    @property
    def origin(self) -> tuple[int | None, bytes]:
        """The Unix time and the database in the qualifier. The time is None if another program chose it."""
        started_s, _, schema = self.qualifier.partition(b" ")
        return (int(started_s), schema) if started_s.isdigit() else (None, b"")


class MysqlPrepared(Prepared):
    name_bytes_max = 64
    _is_read_only = "IF(@@GLOBAL.innodb_read_only, 1, @@GLOBAL.read_only)"  # Aurora sets only the first

    async def check_setup(self) -> None:
        await _recover(self._database)  # check the privilege now, since the second phase needs it
        [[self._schema, self._detaches]] = await self._database.select(
            "SELECT DATABASE(), 0 /*M! + 1 */ /*!80029 + @@xa_detach_on_prepare */"
        )
        may_close = self._database.disconnects and self._database.reopen is not None  # not the caller's own
        if not self._detaches and not may_close:
            raise Unsupported(
                "without xa_detach_on_prepare, MySQL needs a connection for each XA transaction, so the work"
                " was not run. Turn that setting on (MySQL 8.0.29 or later), or pass a function that opens a"
                " connection, such as `lambda: pymysql.connect(...)`, or a SQLAlchemy engine"
            )

    async def begin(self) -> None:
        await self._database.restart()
        await self._database.limit_lock_waits()
        self._id = _Xid(self._name.encode(), b"%d %s" % (time.time(), _shorten(self._schema))).sql
        await self._database.execute(f"XA START {self._id}")

    async def end_work(self) -> None:
        """Reject writes to non-transactional tables. Even an empty rollback reveals them with a warning."""
        await self._database.execute("SAVEPOINT end_of_work")
        await self._database.execute("ROLLBACK TO SAVEPOINT end_of_work")
        if any(code == _INCOMPLETE_ROLLBACK for _, code, _ in await self._database.select("SHOW WARNINGS")):
            raise Unsupported(
                "the work changed a table with a non-transactional engine, such as MyISAM, Aria or"
                " MEMORY. That change remains, and the rest was rolled back. Convert the table with"
                " ALTER TABLE ... ENGINE=InnoDB"
            )

    async def prepare(self) -> None:
        await self._database.execute(f"XA END {self._id}")  # raises if a deadlock has rolled it back
        await self._database.execute(f"/*M! SET STATEMENT pseudo_slave_mode = 1 FOR */ XA PREPARE {self._id}")
        # The commit only resets the driver's transaction state.
        await (self._database.commit() if self._detaches else self._database.disconnect())

    async def abort(self) -> None:
        self._database.clear_failure()
        try:
            with suppress(Exception):  # after a deadlock, or if `prepare` has ended it
                await self._database.execute(f"XA END {self._id}")
            await self._database.execute(f"XA ROLLBACK {self._id}")
            await self._database.rollback()
        except Exception:  # the server rolls back unprepared work when the connection closes
            await self._database.disconnect()

    async def find(self) -> str | None:
        [[schema]] = await self._database.select("SELECT DATABASE()")
        # A long name may be shortened or just truncated. DTM's clients record no name.
        schema_names = (_shorten(schema), schema.encode()[:_SCHEMA_BYTES_MAX], b"")
        for xid in await _recover(self._database):
            if (xid.name, xid.format) == (self._name.encode(), _OUR_FORMAT) and xid.origin[1] in schema_names:
                return xid.sql
        return None

    async def end(self, op: str, found: str) -> None:
        io = LoopIo() if self._database.is_asynchronous else BlockingIo()
        for number in range(END_ATTEMPTS_MAX):
            try:
                async with self._database.outside_transaction():
                    # Check again: MySQL ignores super_read_only here, and a pool may have switched servers.
                    await self.check_writable()
                    await self._database.execute(f"XA {op.upper()} {found}")
                return
            except Exception as error:
                if _UNKNOWN_XID not in self._database.error_codes(error) or number == END_ATTEMPTS_MAX - 1:
                    raise
            await io.sleep(backoff_s(number, first_s=0.005, max_s=0.32, jitter=0))

    @staticmethod
    async def list_all(database: Database) -> list[InDoubt]:
        in_doubt = []
        for xid in await _recover(database):
            started_s, schema = xid.origin
            age_s = None if started_s is None else max(int(time.time()) - started_s, 0)
            in_doubt.append(
                InDoubt(xid.name.decode(errors="replace"), schema.decode(errors="replace"), age_s, None)
            )
        return in_doubt


async def _recover(database: Database) -> list[_Xid]:
    """Return the ids of the server's prepared transactions. Raises Unsupported.

    MariaDB sends them as bytes. MySQL would send text, which drivers fail to decode as soon as any program
    has prepared a binary id, so the query requests hexadecimal.
    """
    try:
        rows = await database.select("XA RECOVER /*!50705 CONVERT XID */")
    except Exception as error:
        if _RECOVER_DENIED.isdisjoint(database.error_codes(error)):
            raise
        raise Unsupported(
            "this MySQL user may not list prepared transactions, and so cannot finish them. Nothing was"
            " changed. Run GRANT XA_RECOVER_ADMIN ON *.* TO the user, or use a saga or TCC here"
        ) from error
    xids = []
    for format_id, name_size, qualifier_size, data in rows:
        raw = data.encode() if isinstance(data, str) else bytes(data)
        if len(raw) != name_size + qualifier_size:
            raw = bytes.fromhex(raw.decode().removeprefix("0x"))
        xids.append(_Xid(raw[:name_size], raw[name_size:], format_id))
    return xids


def _shorten(schema: str) -> bytes:
    """Shorten a database name to fit in a qualifier while keeping it distinct."""
    name = schema.encode()
    if len(name) <= _SCHEMA_BYTES_MAX:
        return name
    return b"%s~%08x" % (name[: _SCHEMA_BYTES_MAX - 9].decode(errors="ignore").encode(), zlib.crc32(name))

"""Prepared transactions in PostgreSQL. They use no session state, so they work through pgbouncer.

Only the role that prepared a transaction may finish it, which happens outside any transaction. A role set
with SET LOCAL ROLE, as is common with row-level security, is therefore reset before PREPARE TRANSACTION.
"""

from ..base import Database
from .base import InDoubt, NotPrepared, Prepared, Unsupported


class PostgresPrepared(Prepared):
    name_bytes_max = 199
    _is_read_only = "current_setting('transaction_read_only')"

    async def tracks_reads(self) -> bool:
        return await self._database.is_serializable()

    async def check_setup(self) -> None:
        [[self._role, login, limit, other_database]] = await self._database.select(
            "SELECT current_user, session_user, current_setting('max_prepared_transactions'),"
            " (SELECT database FROM pg_prepared_xacts WHERE gid = ? AND database <> current_database())",
            self._name,
        )
        if int(limit) == 0:
            raise Unsupported(
                "this PostgreSQL server does not prepare transactions, so the work was not run. Raise"
                " max_prepared_transactions from 0 and restart the server, or use a saga or TCC here"
            )
        if other_database is not None:
            raise Unsupported(
                f"{self._name} is prepared in the database {other_database} of the same PostgreSQL server,"
                " which allows each name only once, so the work was not run. Use a branch for each database,"
                " and a different id for each transaction"
            )
        self._owner = login if self._role == login else await self._database.session_role()

    async def begin(self) -> None:
        await self._database.restart()
        await self._database.limit_lock_waits()

    async def end_work(self) -> None:
        [[role]] = await self._database.select("SELECT current_user")
        if role != self._role:
            await self._set_role(self._role)

    async def _set_role(self, role: str) -> None:
        await self._database.execute("SET CONSTRAINTS ALL IMMEDIATE")  # deferred triggers keep the old role
        await self._database.select("SELECT set_config('role', ?, true)", role)

    async def prepare(self) -> None:
        if self._owner != self._role:
            await self._set_role(self._owner)
        await self._database.execute(f"PREPARE TRANSACTION {self._id}")
        if not await self.find():  # PostgreSQL reports no error in this case
            raise NotPrepared("an earlier statement failed, so PostgreSQL rolled everything back")
        await self._database.commit()

    async def abort(self) -> None:
        await self._database.rollback()

    async def find(self) -> str | None:
        rows = await self._database.select(
            "SELECT 1 FROM pg_prepared_xacts WHERE gid = ? AND database = current_database()", self._name
        )
        return self._id if rows else None

    async def end(self, op: str, found: str) -> None:
        async with self._database.outside_transaction():
            await self._database.execute(f"{op.upper()} PREPARED {found}")

    @staticmethod
    async def list_all(database: Database) -> list[InDoubt]:
        """List the prepared transactions. They have no process, so locks are found by transaction id."""
        rows = await database.select(
            "SELECT p.gid, p.database, CAST(extract(epoch FROM now() - p.prepared) AS integer),"
            " CAST(CAST(k.relation AS regclass) AS text), k.mode FROM pg_prepared_xacts p"
            " LEFT JOIN pg_locks x ON x.transactionid = p.transaction AND x.mode = 'ExclusiveLock'"
            " LEFT JOIN pg_locks k ON k.virtualtransaction = x.virtualtransaction AND k.pid IS NULL"
            " AND k.relation IS NOT NULL"
            " WHERE p.database = current_database() ORDER BY p.prepared, p.gid, 4, 5"
        )
        by_name: dict[str, InDoubt] = {}
        for name, schema, age_s, table, mode in rows:
            in_doubt = by_name.setdefault(name, InDoubt(name, schema, age_s, []))
            if table is not None and in_doubt.locks is not None:
                in_doubt.locks.append(f"{table} ({mode})")
        return [*by_name.values()]

    @property
    def _id(self) -> str:
        """The name as a SQL literal. Users choose it, so every byte is escaped."""
        return "E'" + "".join(f"\\x{byte:02x}" for byte in self._name.encode()) + "'"

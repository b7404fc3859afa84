"""The participant's side of an XA transaction: its database prepares the work, and awaits the decision.

    call      branch state                  behaviour                                response
    --------  ----------------------------  ---------------------------------------  -------------------------
    action    new                           registers the branch, writes the         success
                                            barrier's row, runs the work, prepares
              new, and any step fails       rolls back                               failure
              committed                     registers the branch, so that a          refused: too late
                                            rollback detects the conflict
              rolled back or lost           none                                     refused: too late
    commit    prepared                      commits the branch                       success
              committed (its row exists)    none                                     success
              rolled back                   none                                     refused: conflict
              no record                     writes a row that blocks a late action   refused: branch lost
    rollback  prepared                      rolls back, then as for no record        success
              committed                     none                                     refused: conflict
              no record, or rolled back     writes a row that blocks a late action   success
    any       the server is read-only       none                                     error, to be retried

The barrier's row is part of the prepared transaction, so it proves a commit even if the response was lost. A
rollback that arrives while the work is still running waits for this row, and its retry finds the prepared
branch.

Every decision ends with an ordinary write to the barrier table, whose commit proves that the primary and its
synchronous standby have the decision. The decision statement alone does not: on PostgreSQL it succeeds when
`statement_timeout` cuts short its wait for the standby, and on MySQL it succeeds on a just-demoted server.

A branch is reported as lost only after such a write too, since reads may come from a lagging standby, and an
operator who sees the report applies the work by hand. The row that records the loss cannot be inserted while
the branch is prepared or committed, and once that row exists, the branch can never be prepared.

Each branch is registered before it starts, so the coordinator knows about and resolves everything that a
database may have prepared.
"""

import json
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, suppress
from typing import Any, Final

from ._protocol.answers import LOST_BRANCH
from ._protocol.refusals import WORK_STANDS
from .barrier import Barrier, Json, conflict, parameter
from .databases import Database, Source, Work, open_database, transact
from .databases.base import cleaning_up, followed_by
from .databases.prepared import Prepared, prepared
from .databases.replication import commit_and_check
from .errors import Refused, Rejected, RolledBack
from .initiator import BlockingCoordinator, Coordinator
from .io import run_outside_loop
from .tls import File, TlsFiles
from .values import to_json

REGISTRATION_TIMEOUT_S: Final = 7.0
"""Less than the eight seconds that the initiator waits for this service by default."""


class Branch:
    """One branch of an XA transaction, as identified by a request to its participant."""

    def __init__(self, query: Mapping[str, Any]) -> None:
        """Read the query parameters of the request. Raises ValueError if they are invalid."""
        self._barrier = Barrier.from_query(query)
        self._ids = {name: parameter(query, name) for name in ("gid", "trans_type", "branch_id")}
        self._name = f"{self._ids['gid']}-{self._ids['branch_id']}"
        """The name of the prepared transaction in the database, as DTM's clients form it."""
        self._op = parameter(query, "op")
        self._decision_url = parameter(query, "phase2_url")
        self._avoids_reads = False
        """Whether reading the barrier's table would make this branch conflict with unrelated ones."""
        if self._ids["trans_type"] != "xa" or self._op not in ("action", "commit", "rollback"):
            raise ValueError("trans_type must be xa, and op must be action, commit or rollback")
        if not self._ids["branch_id"].isalnum():  # a dash would make prepared names ambiguous
            raise ValueError("the branch_id of an XA transaction must contain only letters and digits")
        if self._op == "action" and not self._decision_url:
            raise ValueError("phase2_url is missing: the URL at which this service receives the decision")
        self._action = Barrier(self._ids["gid"], "xa", self._ids["branch_id"], "action")

    async def call_on(self, database: Database, work: Work) -> Json:
        """Run and prepare `work` and return its result, or apply the decision, depending on `op`."""
        if self._op != "action":
            await self._decide(database)
            return None
        client_class = Coordinator if database.is_asynchronous else BlockingCoordinator
        async with (
            client_class(timeout_s=REGISTRATION_TIMEOUT_S) as coordinator,
            self.work(database, coordinator),
        ):
            return json.loads(to_json(await database.do(work), "the answer"))

    @asynccontextmanager
    async def work(self, database: Database, coordinator: Coordinator) -> AsyncIterator[Any]:
        """Yield a cursor, connection or session, and prepare the transaction when the block ends."""
        await database.begin()
        try:
            work = await self._begin(database, coordinator)
            try:
                await self._barrier.begin(database)
                async with _savepoint(database):
                    yield database.handle
                await work.end_work()
                end = self._barrier.end_without_reading if self._avoids_reads else self._barrier.end
                await end(database)
                database.check_preparable()
                failure = await commit_and_check(database, work.prepare)
            except BaseException:
                with cleaning_up():
                    await work.abort()
                raise
            if failure is not None:  # the branch is registered, so the coordinator resolves it
                raise failure
        finally:
            database.close()

    async def _begin(self, database: Database, coordinator: Coordinator) -> Prepared:
        """Check that the branch is undecided, register it with the coordinator, and begin its transaction."""
        try:
            work = prepared(database, self._name)
            database.check_preparable()
            await work.check_writable()
            self._avoids_reads = await work.tracks_reads()
            await database.limit_table_waits()
            is_new = self._avoids_reads and await self._barrier.can_begin(database)
            registration = self._ids | {"url": self._decision_url}
            if not is_new and (row := await self._barrier.find(database, "action")):
                if row.reason != "action":
                    raise Refused(f"too late, after {row.reason}")
                refusal: str | None = f"too late, after action: {WORK_STANDS}"
            else:
                refusal = await self._barrier.refusal_after_restore(database)
            if refusal:
                with suppress(Rejected, RolledBack):  # the call is a late duplicate
                    await coordinator.register(registration)
                raise Refused(refusal)
            await work.check_setup()  # before the coordinator expects this service to finish the branch
            try:
                await coordinator.register(registration)
            except RolledBack as error:
                raise Refused(f"too late: {error}") from None
            await work.begin()
            return work
        except BaseException:
            with cleaning_up():
                await database.rollback()
            raise

    async def _decide(self, database: Database) -> None:
        """Commit or roll back the branch.

        Raises Refused after the opposite decision or if there is nothing to commit. May also raise ReadOnly
        or NotReplicated.
        """
        await database.begin()
        try:
            async with followed_by(database.rollback):
                work = prepared(database, self._name)
                await work.check_writable()
                self._avoids_reads = await work.tracks_reads()
                row = None
                # At SERIALIZABLE, MySQL would wait for the prepared branch's lock on this row.
                if not (xid := await work.find()):
                    await database.limit_table_waits()
                    row = await self._barrier.find(database, "action")
        finally:
            database.close()
        if xid:
            await work.end(self._op, xid)
        if self._op == "rollback":
            await self._barrier.call_on(database, self._refuse_rollback)
        elif xid or (row is not None and row.reason == "action"):
            await transact(database, self._record_commit)
        elif (reason := await transact(database, self._find_or_record_loss)) == "rollback":
            raise conflict("commit", "rollback")
        elif reason != "action":
            raise Refused(f"{LOST_BRANCH}: this database has neither prepared nor committed {self._name}")

    async def _record_commit(self, database: Database) -> None:
        """Rewrite the barrier row of a committed branch, to confirm that the commit is replicated."""
        if self._avoids_reads:
            await database.limit_lock_waits()
            await self._action.end_without_reading(database)
            return
        await self._action.rewrite(database)
        # DTM's clients do not write this row. It is also invisible on a new primary where the branch is still
        # prepared, in which case the insert fails and the retry commits the branch there.
        if not database.has_changed_rows:
            await self._action.begin(database)
            await self._action.end(database)

    async def _find_or_record_loss(self, database: Database) -> str:
        """Return the reason in the action's row. If there is no row, insert one that marks it as lost."""
        await self._action.rewrite(database)  # first, so that a pooler sends the read to the primary
        row = await self._action.find(database, "action") or await self._action.record_loss(database)
        return row.reason

    def _refuse_rollback(self, handle: Any) -> None:
        """Act as the rollback's work, which the barrier runs only if the branch has committed."""
        raise conflict("rollback", "commit")


@asynccontextmanager
async def _savepoint(database: Database) -> AsyncIterator[None]:
    """Run the block in a savepoint, to detect a commit and to let an ORM recover from an error."""
    await database.set_savepoint()
    try:
        yield
    except BaseException:
        with cleaning_up():  # a deadlock or lost connection removes the savepoint
            await database.roll_back_to_savepoint()
        raise
    await database.release_savepoint()


class XaBranch(AbstractContextManager[Any, bool | None], AbstractAsyncContextManager[Any, bool | None]):
    """The context manager that `xa_branch` returns. It supports both `with` and `async with`."""

    def __init__(self, connect: Source, query: Mapping[str, Any], urls: str | None, tls: TlsFiles) -> None:
        self._connect = connect
        self._branch = Branch(query)
        self._urls = urls
        self._tls = tls
        self._block: AbstractAsyncContextManager[Any]

    async def __aenter__(self) -> Any:
        self._block = self._work(Coordinator)
        return await self._block.__aenter__()

    async def __aexit__(self, *exc_info: Any) -> bool | None:
        return await self._block.__aexit__(*exc_info)

    def __enter__(self) -> Any:
        self._block = self._work(BlockingCoordinator)
        return run_outside_loop(self._block.__aenter__())

    def __exit__(self, *exc_info: Any) -> bool | None:
        return run_outside_loop(self.__aexit__(*exc_info))

    @asynccontextmanager
    async def _work(self, client_class: type[Coordinator]) -> AsyncIterator[Any]:
        opening, is_asynchronous = open_database(self._connect)
        if is_asynchronous and client_class is BlockingCoordinator:
            raise TypeError("this database is asynchronous: use `async with xa_branch(...)`")
        async with (
            opening as database,
            client_class(self._urls, timeout_s=REGISTRATION_TIMEOUT_S, **self._tls._asdict()) as coordinator,
            self._branch.work(database, coordinator) as handle,
        ):
            yield handle


def xa_branch(
    connect: Source,
    query: Mapping[str, Any],
    urls: str | None = None,
    *,
    cacert: File = None,
    cert: File = None,
    key: File = None,
) -> XaBranch:
    """Return a context manager that runs its block as one branch of an XA transaction.

        with xa_branch(connect, request.args) as cursor:
            cursor.execute("UPDATE stock SET free = free - 1")

    The block receives a cursor, connection or session. When it exits, the database prepares the transaction;
    if it raises, the work is rolled back. Respond with 200 after the block, not inside it. On an event loop,
    use `async with`. The database must be PostgreSQL, MySQL or MariaDB. Call `create_table` on it first.

    This handles only the first phase. The initiator's `decision_url` must point to a participant on the same
    database, such as one made with `flask_participant`, which commits or rolls back.

    Args:
        connect: The service's database: a function that opens a connection, such as
            `lambda: psycopg.connect(url)`; a SQLAlchemy engine or sessionmaker; a psycopg or asyncpg pool;
            or `django.db.connection`.
        query: The query parameters of the request. With signed calls, the result of `verify_call`.
        urls: The base URLs of the coordinator's nodes, separated by commas, for registering the branch.
            Defaults to the environment variable QUORUMLOG_COORDINATOR, or else to the nodes of `quorumlog
            cluster start`.
        cacert, cert, key: For https: the CA, the client certificate and its key, as for `Coordinator`.

    Raises:
        ValueError: The query is invalid, or the database could not prepare or finish the transaction.
        NotVerified: QUORUMLOG_SIGNING_SECRET is set, and `query` is not the result of `verify_call`.
        Refused: On entering the block, if the transaction is already decided.
        TransactionError: On entering the block, if the branch could not be registered.
        Exception: Anything else that the database raises, including when the prepared branch may have missed
            its standby. Respond with 500, and the coordinator resolves whatever was prepared.
    """
    return XaBranch(connect, query, urls, TlsFiles(cacert, cert, key))

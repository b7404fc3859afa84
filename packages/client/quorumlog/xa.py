# Takes part in an XA transaction: the service's database prepares its work, and waits for the decision.
#
#   call      finds                         does                                    answers
#   --------  ----------------------------  --------------------------------------  ------------------------
#   action    nothing                       registers the branch, writes the row
#                                           of the barrier, works, prepares         yes
#             nothing, and anything fails   rolls back                              no
#             the branch was decided        nothing                                 no: too late
#   commit    it is prepared                commits it                              done
#             not prepared, but its row     nothing: it was committed before        done
#             neither                       nothing                                 an error, for a person
#   rollback  it is prepared                rolls it back, and does the same as if  done
#             not prepared                  writes a row that stops a late action   done
#
# The row of the barrier is part of the prepared work. So it proves a commit, even if the answer to that was
# lost. A rollback that comes while the work still goes on waits for this row. When it is repeated, it finds
# the prepared branch.
#
# Each branch is registered before it begins. So the coordinator knows of everything that a database may have
# prepared, and ends it.

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager
from types import TracebackType
from typing import Any, Final

from .barrier import Barrier, Json, parameter
from .databases import Database, Source, Work, open_database
from .databases.prepared import NotPrepared, Prepared, prepared
from .errors import Refused, RolledBack
from .initiator import BlockingCoordinator, Coordinator
from .io import run_alone
from .values import to_json

REGISTRATION_TIMEOUT_S: Final = 5.0
"""The initiator waits for this service for eight seconds, unless it says otherwise."""


class Branch:
    """A branch of an XA transaction, as a request to its participant names it."""

    def __init__(self, query: Mapping[str, Any]) -> None:
        """Raises ValueError."""
        self._barrier = Barrier.from_query(query)
        self._ids = {name: parameter(query, name) for name in ("gid", "trans_type", "branch_id")}
        self._name = f"{self._ids['gid']}-{self._ids['branch_id']}"
        """What it is called in the database, as with DTM's clients."""
        self._op = parameter(query, "op")
        self._decision_url = parameter(query, "phase2_url")
        if self._ids["trans_type"] != "xa" or self._op not in ("action", "commit", "rollback"):
            raise ValueError("trans_type must be xa, and op must be action, commit or rollback")
        if not self._ids["branch_id"].isalnum():  # else two branches could have the same name
            raise ValueError("branch_id of an XA transaction must have letters and digits only")
        if self._op == "action" and not self._decision_url:
            raise ValueError("phase2_url is missing: where this service learns the decision")

    async def call_on(self, database: Database, work: Work) -> Json:
        """Do what the request asks for, and return the answer of `work` if this is its turn."""
        if self._op != "action":
            await self._decide(database)
            return None
        kind = Coordinator if database.is_asynchronous else BlockingCoordinator
        async with kind(timeout_s=REGISTRATION_TIMEOUT_S) as coordinator, self.work(database, coordinator):
            return json.loads(to_json(await database.do(work), "the answer"))

    @asynccontextmanager
    async def work(self, database: Database, coordinator: Coordinator) -> AsyncIterator[Any]:
        """Prepare what the block does with the cursor, the connection or the session that it gets."""
        await database.begin()
        try:
            work = await self._begin(database, coordinator)
            try:
                await self._barrier.begin(database)
                await database.set_savepoint()  # finds a block that commits by itself
                yield database.handle
                await database.release_savepoint()
                await self._barrier.end(database)
                await work.prepare()
            except BaseException:
                await work.undo()
                raise
        finally:
            database.close()

    async def _begin(self, database: Database, coordinator: Coordinator) -> Prepared:
        # Make sure that the work may begin, and that the coordinator will end it.
        try:
            work = prepared(database, self._name)
            if row := await self._barrier.find(database, "action"):
                raise Refused(f"too late, after {row.reason}")
            try:
                await coordinator.register(self._ids | {"url": self._decision_url})
            except RolledBack as error:
                raise Refused(f"too late: {error}") from None
            await work.begin()
            return work
        except BaseException:
            await database.rollback()
            raise

    async def _decide(self, database: Database) -> None:
        # Commit the branch or roll it back. Raises NotPrepared if it should commit, but cannot.
        await database.begin()
        try:
            work = prepared(database, self._name)
            found = await work.find()
            row = await self._barrier.find(database, "action")
        finally:
            await database.rollback()
            database.close()
        if found:
            await work.end(self._op, found)
        if self._op == "rollback":
            await self._barrier.call_on(database, self._refuse_to_undo)
        elif not found and (row is None or row.reason != "action"):
            raise NotPrepared(
                f"{self._name} is to be committed, but this database has not prepared it, or somebody has"
                " rolled it back by hand"
            )

    def _refuse_to_undo(self, handle: Any) -> None:
        raise RuntimeError(f"{self._name} was committed, and cannot be rolled back")


class XaBranch(AbstractContextManager[Any, bool | None], AbstractAsyncContextManager[Any, bool | None]):
    """See `xa_branch`."""

    def __init__(self, connect: Source, query: Mapping[str, Any], urls: str | None) -> None:
        self._connect = connect
        self._branch = Branch(query)
        self._urls = urls
        self._block: AbstractAsyncContextManager[Any]

    async def __aenter__(self) -> Any:
        self._block = self._work(Coordinator)
        return await self._block.__aenter__()

    async def __aexit__(
        self,
        exception_type: type[BaseException] | None,
        exception: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool | None:
        return await self._block.__aexit__(exception_type, exception, traceback)

    def __enter__(self) -> Any:
        self._block = self._work(BlockingCoordinator)
        return run_alone(self._block.__aenter__())

    def __exit__(
        self,
        exception_type: type[BaseException] | None,
        exception: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool | None:
        return run_alone(self.__aexit__(exception_type, exception, traceback))

    @asynccontextmanager
    async def _work(self, kind: type[Coordinator]) -> AsyncIterator[Any]:
        opening, is_asynchronous = open_database(self._connect)
        if is_asynchronous and kind is BlockingCoordinator:
            raise TypeError("this database is asynchronous: write `async with xa_branch(...)`")
        async with (
            opening as database,
            kind(self._urls, timeout_s=REGISTRATION_TIMEOUT_S) as coordinator,
            self._branch.work(database, coordinator) as handle,
        ):
            yield handle


def xa_branch(connect: Source, query: Mapping[str, Any], urls: str | None = None) -> XaBranch:
    """Do a part of an XA transaction with ordinary SQL:

    with xa_branch(connect, request.args) as cursor:
        cursor.execute("UPDATE stock SET free = free - 1")

    After the block, the database has prepared the work, and waits for the decision. If the block raises
    anything, the work is rolled back. So answer 200 after the block, not in it. On an event loop, write
    `async with`. `query` has the parameters of the request, and `urls` are those of `Coordinator`.
    """
    return XaBranch(connect, query, urls)

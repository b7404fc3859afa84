# Makes repeated, needless and late calls to a participant harmless.
#
# The coordinator calls again whenever it is not sure of an answer. So a participant may be asked to do a
# thing twice, to undo what it never did, or to do what has been undone. A barrier is a row in the
# participant's own database, written in the same transaction as the work: either both are there, or neither.
#
#   call                 finds                         does                         leaves
#   -------------------  ----------------------------  ---------------------------  -------------------------
#   action, try          nothing                       works, answers               done, with its answer
#                        nothing, and work refuses     undoes the work, refuses     refused, with the reason
#                        nothing, and work fails       undoes everything, fails     nothing: call again
#                        done                          answers as the first time
#                        refused                       refuses as the first time
#                        undone, done or not           refuses: too late
#   compensate, cancel   action done                   works, answers               done, with its answer
#                        action refused                answers                      done
#                        no action                     answers                      done; action undone
#                        done                          answers as the first time
#                        work refuses or fails         undoes everything, fails     nothing: call again
#   confirm, and the     nothing                       works, answers               done, with its answer
#   steps of a message   done                          answers as the first time
#                        work refuses or fails         undoes everything, fails     nothing: call again
#   local transaction    as for an action              as for an action             as for an action
#   of a message
#   check-back           transaction done              yes
#                        transaction refused, undone   no
#                        nothing                       no                           transaction undone
#
# A crash before the commit leaves nothing, and the call is a first one when it is repeated. A crash after it
# loses the answer only. Of two calls at the same moment one waits, for the other's row or for SQLite's lock.
# If it waits too long, the driver raises an error, nothing has changed, and the call is repeated. After a
# deadlock or another conflict the work runs again at once, in a new transaction.
#
# It was tried on SQLite, PostgreSQL 15 and MariaDB 10.11, not on MySQL itself.

from __future__ import annotations

import json
import re
import time
from collections.abc import Awaitable, Mapping
from typing import Any, Final, NamedTuple, TypeAlias, overload

from .databases import AsyncSource, Database, Source, Work, WrongUse, transact, use
from .errors import Refused
from .values import NotStorable, to_json

Json: TypeAlias = Any
"""Any JSON value: None, bool, int, float, str, and lists and dicts of them."""

ANSWER_BYTES_MAX: Final = 65_535
"""Size limit of an answer as JSON: that of a TEXT column in MySQL."""

KEEP_S: Final = 90 * 24 * 3600

_UNDOES: Final = {"compensate": "action", "cancel": "try", "rollback": "action"}
_REFUSED: Final = "refused"
_UNFINISHED: Final = "unfinished"
_FORGET_ROWS: Final = 500
"""Rows to remove in one transaction, so that calls need not wait long."""

_TABLE: Final = """
CREATE TABLE IF NOT EXISTS dtm_barrier (
    gid VARCHAR(128) NOT NULL,
    branch_id VARCHAR(128) NOT NULL,
    op VARCHAR(45) NOT NULL,
    barrier_id VARCHAR(45) NOT NULL,
    trans_type VARCHAR(45) NOT NULL,
    reason VARCHAR(45) NOT NULL,
    answer TEXT NOT NULL,
    created_unix_s BIGINT NOT NULL,
    PRIMARY KEY (gid, branch_id, op, barrier_id)
)"""
"""The table must have no other unique index. When MySQL finds a duplicate in one, it locks the gap beside
it, and unrelated transactions end in deadlocks."""


class _Row(NamedTuple):
    # The outcome of an operation.

    reason: str
    """The operation itself if it was done. Another operation if that came first and prevents it. `refused`
    if it was refused. `unfinished` while the work is running, which only its own transaction can see."""
    answer: str = "null"
    """JSON; for a refusal, its text."""


class Barrier:
    """Protects the work of one request.

    A request may use it several times, e.g. for two databases. The calls are distinguished by their order,
    so a compensation must make its calls in the same order as the action.
    """

    def __init__(self, gid: str, trans_type: str, branch_id: str, op: str) -> None:
        """Raises ValueError for names that cannot be stored exactly."""
        self._gid = check_name("gid", gid, 128)
        self._trans_type = check_name("trans_type", trans_type, 45)
        self._branch_id = check_name("branch_id", branch_id, 128)
        self._op = check_name("op", op, 45)
        self._calls = 0
        """The number of finished calls. A failed one may be repeated."""

    @classmethod
    def from_query(cls, query: Mapping[str, Any]) -> Barrier:
        """Read the parameters that the coordinator adds to the URL. Raises ValueError.

        `query` is what your framework gives, or `urllib.parse.parse_qs`: it may have lists of values.
        """
        return cls(*(parameter(query, name) for name in ("gid", "trans_type", "branch_id", "op")))

    def call(self, connection: Source, work: Work) -> Json:
        """Run `work` if it is its turn, commit, and return its answer, or that of the first call. If the
        connection is asynchronous, await it.

        The connection must not have an open transaction. Raises Refused. Respond to any other exception
        with 500: the coordinator calls again, and nothing is done twice.
        """

        return use(connection, lambda database: self.call_on(database, work))

    async def call_on(self, database: Database, work: Work) -> Json:
        # Do what `call` does, for code that has a `Database`.
        row = await transact(database, lambda database: self._settle(database, work))
        if row.reason == _REFUSED:
            raise Refused(json.loads(row.answer))
        if row.reason != self._op:
            raise Refused(f"too late, after {row.reason}")
        self._calls += 1
        return json.loads(row.answer)

    @overload
    def was_committed(self, connection: AsyncSource) -> Awaitable[bool]: ...
    @overload
    def was_committed(self, connection: Source) -> bool: ...
    def was_committed(self, connection: Source) -> bool | Awaitable[bool]:
        """Answer the check-back of the coordinator: was the local transaction of this message committed?

        After the answer no it can no longer commit, even if it is open at this moment. If the connection is
        asynchronous, await it.
        """
        answer: bool | Awaitable[bool] = use(connection, self.was_committed_on)
        return answer

    async def was_committed_on(self, database: Database) -> bool:
        # Do what `was_committed` does, for code that has a `Database`.

        async def look(database: Database) -> bool:
            message = Barrier(self._gid, "msg", "00", "msg")
            row = (await message._rows(database)).get("msg")
            if row is None:
                await message._insert(database, "msg", _Row("rollback"))
            return row is not None and row.reason == "msg"

        return await transact(database, look)

    # What a branch of XA needs, whose work is not a function (xa.py).

    async def find(self, database: Database, op: str) -> _Row | None:
        # Return how an operation of this branch has ended; None if it has not.
        return (await self._rows(database)).get(op)

    async def begin(self, database: Database) -> None:
        # Write the row that the work belongs to.
        await self._insert(database, self._op, _Row(_UNFINISHED))

    async def end(self, database: Database, row: _Row | None = None) -> None:
        # Note how the work has ended: well, unless `row` says otherwise.
        await database.execute(
            "UPDATE dtm_barrier SET reason = ?, answer = ?"
            " WHERE gid = ? AND branch_id = ? AND op = ? AND barrier_id = ?",
            *(row or _Row(self._op)),
            *self._key(self._op),
        )

    async def _settle(self, database: Database, work: Work) -> _Row:
        rows = await self._rows(database)
        if self._op in rows:
            undoing = next((op for op in rows if _UNDOES.get(op) == self._op), None)
            return _Row(undoing) if undoing else rows[self._op]
        await database.begin_again()  # if one of these rows appears meanwhile, it cannot be inserted
        await database.limit_waiting()
        undone = _UNDOES.get(self._op)
        if undone is not None and (undone not in rows or rows[undone].reason != undone):
            if undone not in rows:
                await self._insert(database, undone, _Row(self._op))
            await self._insert(database, self._op, _Row(self._op))
            return _Row(self._op)
        await self.begin(database)
        row = await self._run(database, work)
        await self.end(database, row)
        return row

    async def _run(self, database: Database, work: Work) -> _Row:
        await database.set_savepoint()
        try:
            answer = await database.do(work)
        except Refused as refusal:
            if not self._may_refuse:
                raise
            await database.return_to_savepoint()
            # It counts whatever it says. As JSON, a character has up to twelve bytes.
            reason = str(refusal)[: ANSWER_BYTES_MAX // 12].encode(errors="replace").decode()
            return _Row(_REFUSED, _to_json(reason))
        try:
            await database.release_savepoint()
        except Exception as error:
            if "savepoint" not in str(database.error_of_driver(error) or error).lower():
                raise
            raise WrongUse(
                "the work has ended its transaction. It must neither commit nor roll back, and MySQL also"
                " commits at CREATE, ALTER, DROP and TRUNCATE: do that elsewhere"
            ) from error
        return _Row(self._op, _to_json(answer))

    @property
    def _may_refuse(self) -> bool:
        # Whether a refusal is final. The coordinator repeats all other operations until they are done.
        return self._op in ("try", "msg") or (self._op == "action" and self._trans_type != "msg")

    def _key(self, op: str) -> tuple[str, str, str, str]:
        return self._gid, self._branch_id, op, f"{self._calls + 1:02}"

    async def _rows(self, database: Database) -> dict[str, _Row]:
        gid, branch_id, _, barrier_id = self._key("")
        try:
            found = await database.select(
                "SELECT op, reason, answer FROM dtm_barrier"
                " WHERE gid = ? AND branch_id = ? AND barrier_id = ?",
                *(gid, branch_id, barrier_id),
            )
        except Exception as error:
            if lacks_table(error):
                error.add_note(
                    "If the table is missing, call create_table(...) once, when the service starts."
                )
            raise
        rows = {op: _Row(reason, answer) for op, reason, answer in found}
        for op, row in rows.items():
            if row.reason == _UNFINISHED:
                raise RuntimeError(
                    f"{gid}, branch {branch_id}: the work of {op} has committed by itself, and then failed."
                    " A person must look how far it came"
                )
        return rows

    async def _insert(self, database: Database, op: str, row: _Row) -> None:
        await database.execute(
            "INSERT INTO dtm_barrier"
            " (gid, branch_id, op, barrier_id, trans_type, reason, answer, created_unix_s)"
            " VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
            *(*self._key(op), self._trans_type, *row, int(time.time())),
        )


def lacks_table(error: Exception) -> bool:
    # Return whether a table may be missing, perhaps that of the barrier.
    return re.search("no such table|exist", str(error)) is not None


@overload
def create_table(connection: AsyncSource) -> Awaitable[None]: ...
@overload
def create_table(connection: Source) -> None: ...
def create_table(connection: Source) -> Awaitable[None] | None:
    """Create the table of the barrier, `dtm_barrier`, if it does not exist. Its columns mean the same as in
    DTM. If the connection is asynchronous, await it."""
    created: Awaitable[None] | None = use(connection, lambda database: transact(database, create_table_on))
    return created


async def create_table_on(database: Database) -> None:
    # Do what `create_table` does, in a transaction that is open.
    # Only MySQL would treat ids as equal that differ in upper and lower case.
    await database.execute(_TABLE + (" COLLATE utf8mb4_bin" if database.is_mysql else ""))


@overload
def forget(connection: AsyncSource, older_than_s: float = KEEP_S) -> Awaitable[int]: ...
@overload
def forget(connection: Source, older_than_s: float = KEEP_S) -> int: ...
def forget(connection: Source, older_than_s: float = KEEP_S) -> int | Awaitable[int]:
    """Remove old rows, and return their number. Call it from time to time.

    A call that arrives after its row was removed counts as the first. So keep rows for longer than any
    transaction can take, including one that waits for an operator.
    """
    if older_than_s < 0:
        raise ValueError("older_than_s is negative")
    before = int(time.time() - older_than_s)

    async def remove_some(database: Database) -> int:
        keys = await database.select(
            "SELECT gid, branch_id, op, barrier_id FROM dtm_barrier WHERE created_unix_s < ? LIMIT ?",
            before,
            _FORGET_ROWS,
        )
        for key in keys:  # by its whole key: MySQL then locks that row, and no gap beside it
            await database.execute(
                "DELETE FROM dtm_barrier WHERE gid = ? AND branch_id = ? AND op = ? AND barrier_id = ?", *key
            )
        return len(keys)

    async def remove(database: Database) -> int:
        removed = 0
        while some := await transact(database, remove_some):
            removed += some
        return removed

    removed: int | Awaitable[int] = use(connection, remove)
    return removed


def parameter(query: Mapping[str, Any], name: str) -> str:
    # Return a parameter. Raises ValueError if the URL has another one of the same name: nobody can say which
    # of them names the call.
    get_all = getattr(query, "getall", None) or getattr(query, "getlist", None)
    found = get_all(name) if get_all is not None and name in query else query.get(name, "")
    values = {found} if isinstance(found, str) else {*found}
    if len(values) > 1:
        raise ValueError(f"the URL has different values for {name}: call its own parameter something else")
    return values.pop() if values else ""


def check_name(what: str, text: str, length_max: int) -> str:
    # Check a part of the key. Some databases ignore a space at its end, or truncate long names.
    if not text:
        raise ValueError(f"{what} is missing")
    if len(text) > length_max or not text.isprintable() or " " in text:
        raise ValueError(
            f"{what} is longer than {length_max} characters, or has spaces or control characters"
        )
    return text


def _to_json(answer: Json) -> str:
    text = to_json(answer, "the answer")
    if len(text) > ANSWER_BYTES_MAX:
        raise NotStorable(f"the answer has {len(text)} bytes as JSON, over {ANSWER_BYTES_MAX}")
    return text

"""The barrier, which makes a participant's calls idempotent and safe against reordering.

The coordinator retries a call whenever its outcome is unknown, and the network may delay any call. A
participant can therefore receive a duplicate, a compensation for an action that never ran (a null
compensation), or an action after its compensation. A *barrier*, DTM's "sub-transaction barrier", handles all
three. It is a row in the participant's own database that records the call. The row is written in the same
transaction as the work, so they commit atomically.

    call                existing state              behaviour                       recorded
    ------------------  --------------------------  ------------------------------  --------------------------
    action, try         nothing                     runs the work                   done, with its result
                        nothing; the work refuses   rolls the work back, refuses    refused, with the reason
                        nothing; the work fails     rolls back, fails               nothing: retry
                        done                        returns the recorded result
                        refused                     refuses as before
                        compensated, done or not    refuses: too late
    compensate, cancel  action done                 runs the work                   done, with its result
                        action refused              succeeds without the work       done
                        no action                   succeeds without the work       done; action blocked
                        no action, but it succeeded asks an operator: see below     the question
                        any; it was done by hand    runs the work                   done, with its result
                        done                        returns the recorded result
                        the work refuses or fails   rolls back, fails               nothing: retry
    confirm, and the    not done                    runs the work                   done, with its result
    steps of a message  done                        returns the recorded result
                        the work refuses or fails   rolls back, fails               nothing: retry
    confirm             try not done                refuses: the branch is lost     try lost
    confirm, cancel     opposite decision done      refuses: a conflict             nothing
    local transaction   as for an action            as for an action                as for an action
    of a message
    check-back          transaction done            reports a commit
                        refused or blocked          reports no commit
                        nothing                     reports no commit               transaction blocked
    any                 rows with another digest    see below                       nothing

A compensation with `action_done` says that its action is done, and by whom: `_protocol/missing_records.py`
describes what happens if that was the participant, but this database has no record of it.

Barrier rows outlive the cluster's record of a transaction, so an id can be reused while its rows still exist.
To detect this, each call carries a digest of its transaction's payloads, which is stored in the rows
(ADR 0048). A call that finds a different digest is refused. The refusal states whether the earlier work is
still committed, so that the transaction is not wrongly reported as undone. A compensation succeeds as a no-op
instead if no earlier work remains, or if it belongs to a workflow, which halts at the refused action.

Rows with the same fingerprint but a different digest belong to an earlier attempt at the same work. They are
used to deduplicate calls, but no confirm, cancel or compensation runs against them. See
`_protocol/redeliveries.py` for how they are reported to the caller.

A branch gets both a confirm and a cancel only from a coordinator that was restored from a backup. A cancel
also inserts the row of the confirm, as blocked, so only one of the two can commit even if they race.

A crash before the commit leaves nothing, so the retry counts as the first call. A crash after it loses only
the response. When two calls race, one waits for the other's row or for SQLite's write lock. If the wait times
out, the driver raises an error, nothing changes, and the call is retried. After a deadlock or serialization
failure, the work is retried immediately in a new transaction.

A visible row may still be lost in a failover, because a cancellation or restart may have interrupted its
commit's wait for a synchronous standby. A call that responds from an existing row therefore rewrites the row
first. Committing the rewrite fails on a demoted server, and otherwise waits for the standby. Since the log is
replicated in order, the standby then has the original commit too.
"""

import json
import time
from collections.abc import Awaitable, Mapping, Sequence
from typing import Any, Final, NamedTuple, overload

from ._protocol import fingerprints, missing_records, payload_digests, redeliveries, starts, step_rows
from ._protocol.answers import CONFLICT, LOST_BRANCH, NO_RECORD
from ._protocol.identity import Identity, Match
from ._protocol.missing_records import IfNoRecord
from ._protocol.redeliveries import ACTION_DONE as ACTION_DONE
from ._protocol.refusals import BEFORE_RESTORE, Refusal, attempt_refusal, reuse_refusal
from ._protocol.signing import SECRET_VARIABLE, needs_verification, reject
from .databases import AsyncSource, Database, InvalidUsage, Source, Work, transact, use
from .databases.base import SEND_WARNINGS, followed_by
from .databases.errors import RowExists
from .errors import InvalidPayload, Refused
from .tables.creation import create, may_be_missing
from .tables.definitions import BARRIER
from .values import UNKNOWN, NotStorable, from_stored, result_type, to_json, to_stored

type Json = Any
"""Any JSON value: None, bool, int, float, str, and lists and dicts of them."""

ANSWER_BYTES_MAX: Final = 65_535
"""The maximum JSON size of a result, which is the limit of a MySQL TEXT column."""

REQUIRE_TRY: Final = "require_try"
"""A query parameter for a confirm's URL: 0 declares that its try has no barrier in the same database."""

KEEP_S: Final = 90 * 24 * 3600

FIRST_CALL: Final = "01"
"""Internal: the `barrier_id` of a request's first use of its barrier."""
REFUSED: Final = "refused"
UNFINISHED: Final = "unfinished"
"""Internal: two values of the `reason` column."""

_COMPENSATES: Final = {"compensate": "action", "cancel": "try", "rollback": "action"}
_EXCLUDES: Final = {"confirm": "cancel", "cancel": "confirm"}
_LOST: Final = "lost"
_REUSED: Final = "reused"
"""A pseudo-reason that is never stored. `call_on` raises IdReused for it after the commit."""
_MISSING_TABLE_HINT: Final = (
    "If the table is missing, call create_table(...) once, when the service starts, or create it in a"
    " migration: `python -m quorumlog tables` prints the DDL."
)
_UPSERT_CLAUSE: Final = " ON CONFLICT (gid, branch_id, op, barrier_id) DO UPDATE SET reason = excluded.reason"
_FORGET_BATCH_ROWS: Final = 500
"""Rows to delete per transaction, so that calls do not wait long for its locks."""


class IdReused(Refused):
    """Internal: the barrier has rows from an earlier transaction with the same id but a different payload."""

    @property
    def refusal(self) -> Refusal:
        return Refusal.parse(str(self))


class _Row(NamedTuple):
    """The recorded outcome of an operation."""

    reason: str
    """The operation's own name if it succeeded, or the name of an operation that arrived first and blocks it.
    The other values are `refused`, `unfinished` while the work runs (visible only to its own transaction),
    and `lost` for a try that the database lost."""
    answer: str = "null"
    """The result in its stored form (`values/stored.py`), or the reason for a refusal as JSON. In the row of
    a blocked action, that may be the compensation's question to an operator."""


class Barrier:
    """Makes one request to a participant idempotent, by recording it in the same transaction as its work.

    * A duplicate returns the recorded result, and does not run the work again.
    * A compensation whose action never ran, or was refused, succeeds and does not run its work. It does run
      if an operator has done the action by hand.
    * A compensation whose action has succeeded, but has no record here, waits for an operator, unless
      `if_no_record` gives the answer.
    * An action that arrives after its compensation is refused.
    * A cancel after a confirm is refused, and so is a confirm after a cancel.
    * A confirm is refused unless its try is recorded as done, or its URL has `?require_try=0`.
    * A call is refused if its id was used before with another payload, and the earlier work is not undone.

    The records are rows in your own database's `dtm_barrier` table, which `create_table` creates.
    Decorators such as `flask_participant` use a barrier for you. To use one directly:

        result = Barrier.from_query(request.args).call(connect, work)

    A request may use `call` several times, for example on two databases. The uses are identified by their
    order, so a compensation must keep the same order as its action.
    """

    # Only a query sets these.
    _no_record = ""
    _tolerates_missing_try = False
    _can_look_up = False
    _restored_unix_s = 0
    _step_label = ""
    _list_before_unix_s = 0
    _is_list_only = False

    def __init__(
        self,
        gid: str,
        trans_type: str,
        branch_id: str,
        op: str,
        *,
        action_done: bool = False,
        require_try: bool = True,
        digest: str = "",
        fingerprint_hash: str = "",
        canonical_digest: str = "",
        times_digest: str = "",
    ) -> None:
        """Create the barrier of one request.

        Args:
            gid: The id of the distributed transaction, up to 128 characters.
            trans_type: The transaction type, such as "saga", "tcc" or "msg", up to 45 characters.
            branch_id: The id of the branch, such as "01", up to 128 characters.
            op: The operation, such as "action", "compensate", "try", "confirm" or "cancel", up to 45
                characters.
            action_done: Whether the caller knows that the action is done. If so, a compensation runs whatever
                is recorded, and the action itself never runs again.
            require_try: Whether a confirm is refused without its try. Pass False if the try has no barrier in
                the same database.
            digest: The `quorumlog_digest` query parameter, which distinguishes two uses of a `gid`. By
                default, every call with this `gid` belongs to the same transaction.
            fingerprint_hash: The optional `quorumlog_fingerprint` query parameter. If both uses have one, it
                replaces `digest` in deciding whether a call is a duplicate.
            canonical_digest: The optional `quorumlog_canonical` query parameter, a second digest of a
                workflow's arguments. A match on either digest is enough.
            times_digest: The optional `quorumlog_times` query parameter, a digest of the timestamps, which
                the other digests leave out. If both uses have one, it must match too.

        Raises:
            ValueError: An argument is empty or too long, or contains spaces or control characters.
        """
        self._gid = check_name("gid", gid, 128)
        self._digest = digest
        forms = (digest, canonical_digest) if digest else None
        self._identity = Identity(fingerprint_hash, forms, times_digest)
        self._hashes = _format_identity(fingerprint_hash, digest, canonical_digest, times_digest)
        """The hashes, which are stored in the `trans_type` column so that tables need no migration."""
        room = 45 - len(_format_identity(fingerprint_hash, digest))  # the other hashes may cut it off
        self._trans_type = check_name("trans_type", trans_type, room)
        self._branch_id = check_name("branch_id", branch_id, 128)
        self._op = check_name("op", op, 45)
        self._is_action_done = action_done
        self._requires_try = require_try
        self.earlier_digest = ""
        """Internal: the digest of an earlier attempt with different payloads, if its work is not undone."""
        self._use_count = 0
        """How many uses of this barrier have succeeded. A failed use may be retried under its number."""
        self._refused_count = 0
        """In a compensation: how many of those uses found a refused action. If the action's handler went on
        after such a refusal, its next use had the same number, so the two numberings differ by this."""
        self._is_action_refused = False
        self.expects_first_call = False
        """Internal: whether to insert the row without reading first, which saves three round trips. An
        existing row causes a conflict, and the retry reads it. Only for branches with a single operation."""
        self.has_run_work = False
        """Internal: whether the last attempt ran the work successfully, as opposed to skipping it."""
        self.action_result = "null"
        """Internal: the action's stored result, available while its compensation runs."""

    @classmethod
    def from_query(cls, query: Mapping[str, Any]) -> Barrier:
        """Return the barrier for a request, from the query parameters that the coordinator adds to the URL.

        Args:
            query: Your framework's query mapping, or the result of `urllib.parse.parse_qs`. It must have
                `gid`, `trans_type`, `branch_id` and `op`.

        Raises:
            ValueError: A parameter is missing or invalid, or has conflicting values.
            NotVerified: QUORUMLOG_SIGNING_SECRET is set, and `query` is not the result of `verify_call`.
        """
        if needs_verification(query):
            reject(query, f"{SECRET_VARIABLE} is set, so pass the query that verify_call returns")
        return cls._from_parameters(query)

    @classmethod
    def _from_parameters(cls, query: Mapping[str, Any]) -> Barrier:
        gid, trans_type, branch_id, op = (
            parameter(query, name) for name in ("gid", "trans_type", "branch_id", "op")
        )
        barrier = cls(
            *(gid, trans_type, branch_id, op),
            action_done=parameter(query, ACTION_DONE) == "1",
            require_try=parameter(query, REQUIRE_TRY) != "0",
            digest=parameter(query, payload_digests.PARAMETER),
            fingerprint_hash=parameter(query, fingerprints.PARAMETER),
            canonical_digest=parameter(query, starts.CANONICAL_PARAMETER),
            times_digest=parameter(query, redeliveries.TIMES_PARAMETER),
        )
        if op == "confirm" and barrier._digest:
            # A block that one of the releases 0.7.0 to 0.13.0 has stored may rely on a try without a barrier.
            # Its confirm has a digest, but neither parameter.
            names = REQUIRE_TRY, redeliveries.NEEDS_TRY_PARAMETER
            barrier._tolerates_missing_try = not any(parameter(query, name) for name in names)
        barrier._no_record = parameter(query, missing_records.PARAMETER)
        barrier._can_look_up = parameter(query, redeliveries.CAN_LOOK_UP_PARAMETER) == "1"
        barrier._restored_unix_s = _unix_time(query, redeliveries.RESTORED_PARAMETER)
        if trans_type == "workflow":
            barrier._step_label = step_rows.check_label(parameter(query, step_rows.STEP_PARAMETER))
            barrier._list_before_unix_s = _unix_time(query, step_rows.LIST_PARAMETER)
            barrier._is_list_only = parameter(query, step_rows.ONLY_LIST_PARAMETER) == "1"
        return barrier

    def call(self, connection: Source, work: Work, *, if_no_record: IfNoRecord = "ask") -> Any:
        """Run `work` in a new database transaction and commit, unless the barrier skips it.

        Args:
            connection: The database: a function that opens a connection, an open connection, a SQLAlchemy
                engine or sessionmaker, a psycopg or asyncpg pool, or `django.db.connection`. If it is
                asynchronous, await the result. It must have no uncommitted writes.
            work: Called with a cursor, connection or session. It must neither commit nor roll back. Its
                result is limited to 65,535 bytes of JSON, and is decoded according to its return annotation.
                After a deadlock, the work is rolled back and run again.
            if_no_record: What a compensation does if its action has succeeded, but has no record in this
                database. "run" is for an action that uses no barrier or another database, and "skip" for one
                that sometimes returns before this use of the barrier. Uses are matched by their order, so an
                action must not leave out one that others follow. The default, "ask", refuses the call until
                an operator decides, since the database may have lost the action. This needs a barrier from
                `from_query`.

        Returns:
            The result of `work`, the recorded result for a duplicate, or None for a compensation that has
            nothing to reverse.

        Raises:
            Refused: `work` refused (now or on the first call), the compensation or the opposite decision
                arrived first, the record of the try or the action is missing, or the id was used before with
                a different payload. Respond with 409 and the message in the body.
            ValueError: `if_no_record` is invalid.
            Exception: Anything else that `work` or the database raises. Respond with 500: the coordinator
                retries, and nothing takes effect twice.
        """
        missing_records.check(if_no_record)
        return use(connection, lambda database: self.call_on(database, work, result_type(work), if_no_record))

    async def call_on(
        self, database: Database, work: Work, returns: Any = UNKNOWN, if_no_record: IfNoRecord = "ask"
    ) -> Any:
        """Internal: `call` on an open `Database`. The result is plain JSON, or of type `returns`."""
        row = await transact(database, lambda database: self._apply(database, work, returns, if_no_record))
        if row.reason == _REUSED:
            raise IdReused(row.answer)
        if row.reason == REFUSED:
            raise Refused(json.loads(row.answer))
        if row.reason == _LOST:
            raise Refused(f"{LOST_BRANCH}: this database has lost the try, or never had it")
        if row.reason != self._op:
            raise Refused(f"too late, after {row.reason}")
        self._use_count += 1
        self._refused_count += self._is_action_refused
        return from_stored(row.answer, Any if returns is UNKNOWN else returns)

    @overload
    def was_committed(self, connection: AsyncSource) -> Awaitable[bool]: ...
    @overload
    def was_committed(self, connection: Source) -> bool: ...
    def was_committed(self, connection: Source) -> bool | Awaitable[bool]:
        """Return whether the local transaction of the message with this `gid` has committed.

        This answers the coordinator's check-back. False is final: the transaction can no longer commit, even
        if it is running right now.

        Args:
            connection: The database, as for `Barrier.call`. If it is asynchronous, await the result.

        Raises:
            Refused: An attempt with the same fingerprint but different payloads committed, and the cluster
                has forgotten it. Respond with 409 and the message in the body.
        """

        async def check(database: Database) -> bool:
            try:
                return await self.was_committed_on(database)
            except IdReused as error:
                if error.refusal.earlier_digest(self._digest):
                    raise  # True would deliver the wrong payloads, and False would deliver none
                return False

        answer: bool | Awaitable[bool] = use(connection, check)
        return answer

    async def was_committed_on(self, database: Database) -> bool:
        """Internal: `was_committed` on an open `Database`. Raises IdReused if earlier work remains."""

        async def query_rows(database: Database) -> bool | IdReused:
            message = Barrier(
                self._gid,
                "msg",
                "00",
                "msg",
                digest=self._digest,
                fingerprint_hash=self._identity.fingerprint_hash,
                times_digest=self._identity.times,
            )
            await database.limit_table_waits()
            try:
                row = (await message._select_rows(database)).get("msg")
            except IdReused as error:
                return error if error.refusal.work_stands else False  # raised only after the commit
            if row is None:
                suffix = f" RETURNING {SEND_WARNINGS}" if database.is_postgres else ""
                await message._insert(database, "msg", _Row("rollback"), suffix)
            else:
                await message.rewrite(database)
            if message.earlier_digest and self._can_look_up:
                return IdReused(attempt_refusal(self._digest, message.earlier_digest))
            return row is not None and row.reason == "msg"

        if isinstance(answer := await transact(database, query_rows), IdReused):
            raise answer
        return answer

    # For XA branches, whose work is a `with` block instead of a function (xa.py).

    async def find(self, database: Database, op: str) -> _Row | None:
        """Internal: return the recorded outcome of an operation of this branch, or None."""
        return (await self._select_rows(database)).get(op)

    async def begin(self, database: Database) -> None:
        """Internal: insert the row of this operation, marked as unfinished."""
        await self._insert(database, self._op, _Row(UNFINISHED))

    async def end(self, database: Database, row: _Row | None = None) -> None:
        """Internal: record the outcome of this operation, which is success unless `row` is given."""
        await database.execute(
            "UPDATE dtm_barrier SET reason = ?, answer = ?"
            " WHERE gid = ? AND branch_id = ? AND op = ? AND barrier_id = ?",
            *(row or _Row(self._op)),
            *self._key(self._op),
        )

    async def record_loss(self, database: Database) -> _Row:
        """Internal: insert and return a row recording that the database lost this operation."""
        await self._insert(database, self._op, _Row(_LOST))
        return _Row(_LOST)

    # At SERIALIZABLE, PostgreSQL treats a read of this table as a conflict with other branches' inserts, and
    # fails to prepare some of them. These two methods only write: a primary key check is not a read.

    async def can_begin(self, database: Database) -> bool:
        """Internal: return whether `begin` would succeed, and leave no row."""
        await database.limit_lock_waits()
        await database.set_savepoint()
        async with followed_by(database.roll_back_to_savepoint):
            try:
                await self.begin(database)
            except Exception as error:
                if not isinstance(error, RowExists) and not may_be_missing(database, error):
                    raise
                return False
        return True

    async def end_without_reading(self, database: Database) -> None:
        """Internal: record the success of this operation, in PostgreSQL."""
        await self._insert(database, self._op, _Row(self._op), _UPSERT_CLAUSE)

    async def outcome(self, database: Database) -> _Row | None:
        """Internal: return the row a duplicate would find, or None if the call would run. Raises Refused."""
        await database.limit_table_waits()
        # If there is no row, no later write would reveal a stale read from a standby. The lock forces the
        # read onto the primary without blocking updates.
        lock = " FOR KEY SHARE" if database.is_postgres else ""
        rows = await self._select_rows(database, lock)
        if refusal := self._other_attempt_refusal(rows):
            raise IdReused(refusal)
        if row := self._recorded_outcome(rows):
            await self.rewrite(database)
        return row

    async def rewrite(self, database: Database) -> None:
        """Internal: rewrite this operation's row unchanged, so that the commit is replicated."""
        await self._rewrite(database, self._op)

    async def _rewrite(self, database: Database, op: str, trans_type: str = "") -> bool:
        """Rewrite a row, matching `trans_type` if given, and return whether the primary has it."""
        if database.is_sqlite:
            return True
        await database.limit_lock_waits()
        condition = " AND trans_type = ?" if trans_type else ""
        for change in (1, -1):  # MySQL does not log an update that changes nothing
            count = await database.execute(
                "UPDATE dtm_barrier SET created_unix_s = created_unix_s + ?"  # noqa: S608 - only constants
                f" WHERE gid = ? AND branch_id = ? AND op = ? AND barrier_id = ?{condition}",
                *(change, *self._key(op), *filter(None, [trans_type])),
            )
        return count > 0

    def _recorded_outcome(self, rows: Mapping[str, _Row]) -> _Row | None:
        opposite = _EXCLUDES.get(self._op, "")
        if opposite in rows and rows[opposite].reason == opposite:
            raise conflict(self._op, opposite)
        if self._op not in rows:
            return None
        compensation = next((op for op in rows if _COMPENSATES.get(op) == self._op), None)
        return _Row(compensation) if compensation else rows[self._op]

    async def _apply(self, database: Database, work: Work, returns: Any, if_no_record: IfNoRecord) -> _Row:
        self.has_run_work = self._is_action_refused = False
        if self.expects_first_call:
            self.expects_first_call = False
            await database.limit_lock_waits()
            return await self._run_and_record(database, work, returns)
        await database.limit_table_waits()
        try:
            rows = await self._select_rows(database)
        except IdReused as error:
            has_work = error.refusal.work_stands or self._is_action_done
            if self._op in _COMPENSATES and (not has_work or self._trans_type == "workflow"):
                return _Row(self._op)  # a no-op: the action was refused for the same reason
            return self._id_reused_row(str(error))
        action = _COMPENSATES.get(self._op)
        self._is_action_refused = action in rows and rows[action].reason == REFUSED
        if refusal := self._other_attempt_refusal(rows) or await self._list_steps(database):
            return self._id_reused_row(refusal)
        if row := self._recorded_outcome(rows):
            await self.rewrite(database)
            return row
        if self._op in ("action", "try", "then", "instead") and self._is_action_done:
            await database.limit_lock_waits()
            # This insert is rolled back. It serves only to fail if the read hit a lagging standby.
            await self.begin(database)
            raise Refused(NO_RECORD)
        if refusal := await self.refusal_after_restore(database):
            return self._id_reused_row(refusal)
        await database.restart()  # safe: a row inserted concurrently makes our own insert fail
        await database.limit_lock_waits()
        if self._op == "confirm" and await self._lacks_try(database, rows.get("try")):
            return _Row(_LOST)
        if self._op == "cancel" and "confirm" not in rows:
            await self._insert(database, "confirm", _Row(self._op))
        if action and (row := await self._withhold_compensation(database, action, rows, if_no_record)):
            return row
        return await self._run_and_record(database, work, returns)

    async def _withhold_compensation(
        self, database: Database, action: str, rows: Mapping[str, _Row], if_no_record: IfNoRecord
    ) -> _Row | None:
        """Return the outcome of a compensation whose work must not run, or None to run it."""
        row = rows.get(action)
        decision = self._decide(action, row, if_no_record)
        if row is None:  # if the action arrives late, it must not run
            row = _Row(action if decision == "run" else self._op)
            if decision == "ask":  # on a standby that is merely lagging, the insert fails
                row = _Row(self._op, _encode(missing_records.new_refusal(self._key(self._op)[3])))
            await self._insert(database, action, row)
        if decision == "ask":
            return _Row(REFUSED, row.answer)
        if decision == "skip":
            await self._insert(database, self._op, _Row(self._op))
            return _Row(self._op)
        self.action_result = row.answer if row.reason == action else "null"
        return None

    def _decide(self, action: str, row: _Row | None, if_no_record: IfNoRecord) -> IfNoRecord:
        """Return what a compensation does, given the row of its action."""
        if row is not None and row.reason == action:
            return "run"
        if not self._is_action_done:
            return "skip"
        if not self._no_record:  # by hand, so no barrier can have recorded it
            return "run"
        if row is None:
            return if_no_record
        question = missing_records.question_in(row.answer) if row.reason == self._op else ""
        if not question:  # the action was refused, by its work or as too late
            return "skip"
        return missing_records.answer_in(self._no_record, question) or if_no_record

    async def _run_and_record(self, database: Database, work: Work, returns: Any) -> _Row:
        await self.begin(database)
        row = await self._run(database, work, returns)
        await self.end(database, row)
        self.has_run_work = row.reason == self._op
        return row

    def _id_reused_row(self, refusal: str) -> _Row:
        return _Row(_REUSED, f"{CONFLICT}: {refusal}" if self._op in ("cancel", "rollback") else refusal)

    def _other_attempt_refusal(self, rows: Mapping[str, _Row]) -> str | None:
        """Return a refusal message if this call conflicts with an attempt that had different payloads."""
        if not self.earlier_digest:
            return None
        if self._op in redeliveries.LOOKED_UP_OPS and self._op in rows:
            is_reported = self._can_look_up and not self._is_action_done
            return attempt_refusal(self._digest, self.earlier_digest) if is_reported else None
        if ("confirm" if self._op == "try" else self._op) in rows:  # no remaining work needs the payload
            return None
        return reuse_refusal(self._digest, self._op, work_stands=True)

    async def _list_steps(self, database: Database) -> str | None:
        """Return a refusal message that lists a workflow's pre-restore steps, or None to run the call."""
        if not self._list_before_unix_s:
            return None
        prefix = step_rows.generation_prefix(self._branch_id)
        rows = await database.select(
            "SELECT branch_id, op, reason, trans_type, created_unix_s FROM dtm_barrier"  # noqa: S608
            " WHERE gid = ? AND created_unix_s < ? ORDER BY (branch_id LIKE ?) DESC,"
            f" (branch_id {'' if prefix else 'NOT'} LIKE ?) DESC,"
            " created_unix_s DESC, branch_id DESC LIMIT ?",
            *(self._gid, self._list_before_unix_s, f"{self._branch_id}%", f"{prefix or 'g'}%"),
            step_rows.ROWS_MAX,
        )
        generation = step_rows.generation_of(self._branch_id)
        rows = [row for row in rows if step_rows.generation_of(row[0]) >= generation]
        undone = {branch_id for branch_id, op, *_ in rows if op == "compensate"}
        steps = {
            step_rows.StepRow(
                "refused" if reason == REFUSED else "undone" if branch_id in undone else "done",
                *step_rows.parse_label(kind),
                str(created_unix_s),
                branch_id,
            )
            for branch_id, op, reason, kind, created_unix_s in rows
            if op == "action" and self._identity.has_same_content(_parse_identity(kind))
        }
        return step_rows.listing(sorted(steps)) if steps or self._is_list_only else None

    async def refusal_after_restore(self, database: Database) -> str | None:
        """Internal: return a refusal message if a first call could repeat or undo pre-restore work."""
        if not self._restored_unix_s or self._op == "confirm":
            return None
        if self._trans_type == "xa" and await database.is_serializable():
            return None  # the read would wait for prepared branches, or keep this one from being prepared
        rows = await database.select(
            "SELECT branch_id, op, trans_type, created_unix_s FROM dtm_barrier WHERE gid = ? AND reason = op",
            self._gid,
        )
        undone = {branch_id for branch_id, op, _, _ in rows if op in _COMPENSATES}
        older = [
            kind
            for branch_id, _, kind, created_unix_s in rows
            if created_unix_s < self._restored_unix_s and branch_id not in undone
        ]
        if self._op in _COMPENSATES or self._trans_type in ("tcc", "xa"):
            return BEFORE_RESTORE if older else None
        if all(self._identity.has_same_content(_parse_identity(kind)) for kind in older):
            return None  # the step numbering is unchanged
        return reuse_refusal(self._digest, self._op, work_stands=True)

    async def _lacks_try(self, database: Database, row: _Row | None) -> bool:
        """Return whether a confirm must be refused for want of its try, and record a missing one as lost."""
        if not self._requires_try:
            return False
        if self._tolerates_missing_try:
            return row is not None and row.reason == _LOST
        if row is None:
            await self._insert(database, "try", _Row(_LOST))  # fails on a replica that is merely lagging
        return row is None or row.reason != "try"

    async def _run(self, database: Database, work: Work, returns: Any) -> _Row:
        await database.set_savepoint()
        try:
            answer = await database.do(work)
        except Refused as refusal:
            if not self._may_refuse or (self._trans_type == "msg" and isinstance(refusal, InvalidPayload)):
                raise
            await database.roll_back_to_savepoint()
            # Truncate the reason to fit the column. In JSON, a character takes up to twelve bytes.
            reason = str(refusal)[: ANSWER_BYTES_MAX // 12].encode(errors="replace").decode()
            return _Row(REFUSED, _encode(reason))
        try:
            await database.release_savepoint()
        except Exception as error:
            if "savepoint" not in str(database.driver_error(error) or error).lower():
                raise
            raise InvalidUsage(
                "the work has ended its transaction. It must neither commit nor roll back. MySQL"
                " commits implicitly on CREATE, ALTER, DROP and TRUNCATE, so run those elsewhere"
            ) from error
        return _Row(self._op, _encode(answer, returns))

    @property
    def _may_refuse(self) -> bool:
        """Whether a refusal is final. The coordinator retries all other operations until they succeed."""
        return self._op in ("try", "msg") or (self._op == "action" and self._trans_type != "msg")

    def _key(self, op: str) -> tuple[str, str, str, str]:
        behind = self._refused_count if op == _COMPENSATES.get(self._op) else 0
        return self._gid, self._branch_id, op, f"{self._use_count + 1 - behind:02}"

    async def _select(self, database: Database, barrier_id: str, lock: str) -> Sequence[Sequence[str]]:
        try:
            return await database.select(
                "SELECT op, reason, answer, trans_type FROM dtm_barrier"  # noqa: S608 - a constant
                f" WHERE gid = ? AND branch_id = ? AND barrier_id = ?{lock}",
                *(self._gid, self._branch_id, barrier_id),
            )
        except Exception as error:
            if may_be_missing(database, error):
                error.add_note(_MISSING_TABLE_HINT)
            raise

    async def _select_rows(self, database: Database, lock: str = "") -> dict[str, _Row]:
        """Return the rows of this branch keyed by operation. Raises IdReused."""
        gid, branch_id, _, barrier_id = self._key("")
        selected = await self._select(database, barrier_id, lock)
        if self._refused_count:
            _, _, action, barrier_id = self._key(_COMPENSATES[self._op])
            selected = [
                *(row for row in selected if row[0] != action),
                *(row for row in await self._select(database, barrier_id, lock) if row[0] == action),
            ]
        done = {op for op, reason, _, _ in selected if reason in (op, UNFINISHED)}
        work_remains, self.earlier_digest = bool(done) and done.isdisjoint(_COMPENSATES), ""
        for op, _, _, kind in selected:
            match = self._identity.compare(_parse_identity(kind))
            if match is Match.OTHER_USE:
                if not await self._rewrite(database, op, kind):  # the read may have hit a lagging standby
                    raise RuntimeError(
                        f"{gid}, branch {branch_id}: the row of an earlier use of this id has just been"
                        " deleted. Nothing was changed, and it is safe to retry"
                    )
                raise IdReused(reuse_refusal(self._digest, self._op, work_stands=work_remains))
            if work_remains and match is Match.OTHER_ATTEMPT:
                self.earlier_digest = kind.partition(" ")[2]
        rows = {op: _Row(reason, answer) for op, reason, answer, _ in selected}
        for op, row in rows.items():
            if row.reason == UNFINISHED:
                raise RuntimeError(
                    f"{gid}, branch {branch_id}: the work of {op} has committed by itself, and then failed."
                    " An operator must check which of its changes were applied"
                )
        return rows

    async def _insert(self, database: Database, op: str, row: _Row, suffix: str = "") -> None:
        kind = step_rows.labelled(self._trans_type, self._step_label, width=45 - len(self._hashes))
        created_unix_s = max(int(time.time()), self._restored_unix_s)  # in case the local clock is behind
        await database.execute(
            "INSERT INTO dtm_barrier"  # noqa: S608 - only a constant
            " (gid, branch_id, op, barrier_id, trans_type, reason, answer, created_unix_s)"
            f" VALUES (?, ?, ?, ?, ?, ?, ?, ?){suffix}",
            *(*self._key(op), kind + self._hashes, *row, created_unix_s),
        )


def _format_identity(fingerprint_hash: str, digest: str, canonical_digest: str = "", times: str = "") -> str:
    """Return the end of a `trans_type` column, for `_parse_identity`. Raises ValueError."""
    text = ""
    if times and not fingerprint_hash:  # which decides in its place, and leaves no room for it
        text += f"@{check_name(redeliveries.TIMES_PARAMETER, times, 8)}"
    if canonical_digest:
        text += f"~{check_name(starts.CANONICAL_PARAMETER, canonical_digest, 8)}"
    if fingerprint_hash:
        text += f"#{check_name(fingerprints.PARAMETER, fingerprint_hash, fingerprints.HASH_CHARACTERS)}"
    return f"{text} {check_name(payload_digests.PARAMETER, digest, 8)}" if digest else text


def _parse_identity(trans_type: str) -> Identity:
    """Parse a `trans_type` column of the form `KIND:STEP@TIMES~CANONICAL#FINGERPRINT DIGEST`."""
    head, _, digest = trans_type.partition(" ")
    head, _, fingerprint_hash = head.partition("#")
    head, _, canonical_digest = head.partition("~")
    return Identity(fingerprint_hash, (digest, canonical_digest) if digest else None, head.partition("@")[2])


def conflict(op: str, earlier: str) -> Refused:
    """Return the refusal of a decision that contradicts an earlier one."""
    return Refused(f"{CONFLICT}: {op} after {earlier}")


def is_missing_table(error: Exception) -> bool:
    """Return whether the barrier could not read its table, which means the work did not run."""
    return _MISSING_TABLE_HINT in getattr(error, "__notes__", ())


@overload
def create_table(connection: AsyncSource) -> Awaitable[None]: ...
@overload
def create_table(connection: Source) -> None: ...
def create_table(connection: Source) -> Awaitable[None] | None:
    """Create the barrier's table, `dtm_barrier`, if it does not exist. Call it when the service starts.

    Participants and message senders need this table. It has DTM's columns plus some of its own, so a table
    created by DTM's client does not work.

    Args:
        connection: The database, as for `Barrier.call`. If it is asynchronous, await the result.

    Raises:
        quorumlog.tables.UnusableTable: The table is missing and cannot be created, or its definition is
            unusable. An existing table needs no CREATE privilege. See docs/transactions/databases.md.
    """
    return create(connection, BARRIER)


@overload
def forget(connection: AsyncSource, older_than_s: float = KEEP_S) -> Awaitable[int]: ...
@overload
def forget(connection: Source, older_than_s: float = KEEP_S) -> int: ...
def forget(connection: Source, older_than_s: float = KEEP_S) -> int | Awaitable[int]:
    """Delete old rows of the barrier's table, and return how many were deleted. Call it periodically.

    A duplicate that arrives after its row was deleted runs again, so keep rows for longer than any
    transaction can take, including one that waits for an operator.

    Args:
        connection: The database, as for `Barrier.call`. If it is asynchronous, await the result.
        older_than_s: The minimum age of the rows in seconds. Defaults to 90 days.

    Raises:
        ValueError: `older_than_s` is negative.
    """
    if older_than_s < 0:
        raise ValueError("older_than_s is negative")
    cutoff = int(time.time() - older_than_s)

    async def delete_batch(database: Database) -> int:
        keys = await database.select(
            "SELECT gid, branch_id, op, barrier_id FROM dtm_barrier WHERE created_unix_s < ? LIMIT ?",
            cutoff,
            _FORGET_BATCH_ROWS,
        )
        for key in keys:  # by full key, so MySQL locks only the row and no adjacent gap
            await database.execute(
                "DELETE FROM dtm_barrier WHERE gid = ? AND branch_id = ? AND op = ? AND barrier_id = ?", *key
            )
        return len(keys)

    async def delete_all(database: Database) -> int:
        removed = 0
        while count := await transact(database, delete_batch):
            removed += count
        return removed

    removed: int | Awaitable[int] = use(connection, delete_all)
    return removed


def parameter(query: Mapping[str, Any], name: str) -> str:
    """Return a query parameter, or "". Raises ValueError if it has conflicting values."""
    get_all = getattr(query, "getall", None) or getattr(query, "getlist", None)
    raw = get_all(name) if get_all is not None and name in query else query.get(name, "")
    values = {raw} if isinstance(raw, str) else {*raw}
    if len(values) > 1:
        raise ValueError(f"the URL has conflicting values for {name}: rename your own parameter")
    return values.pop() if values else ""


def _unix_time(query: Mapping[str, Any], name: str) -> int:
    text = parameter(query, name) or "0"
    if not text.isdecimal() or len(text) > 12:
        raise ValueError(f"{name} must be a Unix time in seconds")
    return int(text)


def check_name(what: str, text: str, length_max: int) -> str:
    """Return `text` if it is a valid key component, or raise ValueError.

    Some databases ignore trailing spaces or truncate long values, which would make different keys equal.
    """
    if not text:
        raise ValueError(f"{what} is missing")
    if len(text) > length_max or not text.isprintable() or " " in text:
        raise ValueError(
            f"{what} is longer than {length_max} characters, or has spaces or control characters"
        )
    return text


def _encode(answer: Any, annotation: Any = UNKNOWN) -> str:
    """Encode a result as plain JSON for another service, or in the stored form for a local caller."""
    text = (to_json if annotation is UNKNOWN else to_stored)(answer, "the answer", annotation)
    if len(text) > ANSWER_BYTES_MAX:
        raise NotStorable(f"the answer is {len(text)} bytes as JSON, over the limit of {ANSWER_BYTES_MAX}")
    return text

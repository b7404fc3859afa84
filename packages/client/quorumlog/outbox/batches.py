"""Runs a consumer's function for a batch of messages in one transaction, behind their barriers.

A message gets the same row in the barrier's table as if a participant had received it over HTTP. So it takes
effect once, whichever process attempts it, and in whichever form. The function runs in a savepoint, and the
rows of a batch are inserted together at its end. Whatever is unusual is left to a transaction of its own,
with an ordinary `Barrier`:

    in a batch                                       what follows
    -----------------------------------------------  ---------------------------------------------------------
    the function returns, or refuses                 the outcome commits with the batch
    it raises another exception                      its savepoint is rolled back, and the attempt has failed
    it gets an error of the database, which another  the batch ends before it, and it runs alone
    message's locks may have caused
    the barrier knows the message already            it runs alone, and gets the recorded outcome
    the transaction fails as a whole                 each of its messages runs alone
    the function commits by itself                   the earlier messages get their rows. Its own row is left
                                                     unfinished for an operator, as the barrier does
"""

from __future__ import annotations

import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import PurePath
from typing import Any, Final, NamedTuple, TypeAlias

from .._protocol.redaction import redact
from ..barrier import _REFUSED, _UNFINISHED, Barrier, first_call_row
from ..databases import Database, WrongUse, transact
from ..errors import Refused
from ..tables.definitions import BARRIER
from ..transactions import new_gid
from .table import ASKING, REASON_CHARACTERS_MAX, AttemptResult, Message, insert_rows, markers

MESSAGES_MAX: Final = 60
"""Each takes a savepoint, and a transaction with more than 64 slows down all sessions of PostgreSQL."""
BATCH_S_MAX: Final = 0.05
"""After this time a batch begins no further message. On PostgreSQL, it also waits no longer for a lock."""

SUCCESS: Final = AttemptResult("SUCCESS")


Part: TypeAlias = Sequence[Message]
"""Consecutive messages of one key."""


class Outcome(NamedTuple):
    """What a batch has done with a part."""

    results: Sequence[AttemptResult] = ()
    """Those of its first messages. Only the last one can be anything but a success."""
    alone: int = 0
    """How many of the following messages must run alone."""


class Batch:
    """One transaction. `run` may be in another thread than `withdraw`."""

    def __init__(self, function: Callable[[Message, Any], Any], parts: Sequence[Part]) -> None:
        """`function` gets a message, and the handle of the database."""
        self.parts = parts
        self.has_met_commit = False
        """Whether the function has committed by itself."""
        self._function = function
        self._unstarted = deque(range(1, len(parts)))
        self._attempts: list[tuple[int, Message, AttemptResult | None]] = []
        """The messages that were begun, with the indexes of their parts. None means: run it alone."""
        self._marker = Barrier(new_gid(), "msg", "batch", "action")
        """Its row exists only within the transaction, unless the function commits that."""
        self._has_begun = False

    @property
    def is_alone(self) -> bool:
        """Whether it has only one message."""
        return len(self.parts) == len(self.parts[0]) == 1

    def withdraw(self) -> list[int]:
        """Take back the parts that have not begun, and return their indexes."""
        return list(self._take_unstarted())

    def _take_unstarted(self) -> Iterator[int]:
        with suppress(IndexError):
            while True:
                yield self._unstarted.popleft()  # atomic, so only one thread gets each

    async def run(self, database: Database) -> dict[int, Outcome]:
        """Attempt the messages, and return the outcomes by the index of each part that was begun."""
        if self.is_alone:
            return {0: Outcome([await self._run_alone(database, self.parts[0][0])])}
        try:
            await transact(database, self._share)
        except Exception:
            await transact(database, self._record_if_committed)
            return self.undone()
        outcomes: dict[int, Outcome] = {}
        for index, _, result in self._attempts:
            results = outcomes.get(index, Outcome()).results
            outcomes[index] = Outcome(results, alone=1) if result is None else Outcome([*results, result])
        return outcomes

    def undone(self) -> dict[int, Outcome]:
        """Return the outcomes if the transaction has failed, or does not end. It is no message's failure."""
        begun = [index for index, _, _ in self._attempts] or [0]
        return {index: Outcome(alone=begun.count(index)) for index in begun}

    async def _run_alone(self, database: Database, message: Message) -> AttemptResult:
        barrier = Barrier(message.id, "msg", *message.branch)
        try:
            if message.state == ASKING:
                return SUCCESS if await barrier.was_committed_on(database) else AttemptResult("FAILURE")
            await barrier.call_on(database, partial(self._function, message))
        except Exception as error:
            return result_of(error)
        return SUCCESS

    async def _share(self, database: Database) -> None:
        if self._has_begun:
            raise RuntimeError("a batch is not repeated after a conflict")
        self._has_begun = True
        await database.limit_lock_waits()
        if database.is_postgres:  # it would find a deadlock between two batches only after a second
            await database.select(f"SELECT set_config('lock_timeout', '{BATCH_S_MAX}s', true)")
        ids = [message.id for part in self.parts for message in part]
        known = await database.select(
            f"SELECT gid, branch_id FROM dtm_barrier WHERE gid IN ({markers(ids)})",  # noqa: S608 - markers
            *ids,
        )
        await self._marker.begin(database)
        await database.set_savepoint()
        await self._attempt_in_turn(database, set(known))
        await database.release_savepoint()
        await self._record(database)

    async def _attempt_in_turn(self, database: Database, known: set[tuple[Any, ...]]) -> None:
        """Attempt each part up to its first failure, until the time is up."""
        until, unstarted, index = time.monotonic() + BATCH_S_MAX, self._take_unstarted(), 0
        while index >= 0:
            for message in self.parts[index]:
                self._attempts.append((index, message, None))
                if (message.id, message.branch[0]) in known:
                    break
                if (result := await self._attempt(database, message)) is None:
                    return
                self._attempts[-1] = index, message, result
                if time.monotonic() > until:
                    return
                if result is not SUCCESS:
                    break
            index = next(unstarted, -1)

    async def _attempt(self, database: Database, message: Message) -> AttemptResult | None:
        """Run the function in the savepoint, and set the next. Return None after an error of the database."""
        try:
            await database.do(partial(self._function, message))
        except Exception as error:
            await database.roll_back_to_savepoint()
            await database.set_savepoint()
            return None if database.driver_error(error) else result_of(error)
        await database.renew_savepoint()
        if expire_all := getattr(database.handle, "expire_all", None):
            expire_all()  # as a commit would: the next message must not see this one's objects of SQLAlchemy
        return SUCCESS

    async def _record(self, database: Database, unfinished: Message | None = None) -> None:
        """Replace the marker with the barrier's rows for the outcomes that are final."""
        rows = [] if unfinished is None else [_row(unfinished, _UNFINISHED)]
        for _, message, result in self._attempts:
            if result is SUCCESS:
                rows.append(_row(message, message.branch[1]))
            elif result is not None and result.verdict == "FAILURE" and message.is_reversible:
                rows.append(_row(message, _REFUSED, result.refusal))
        await insert_rows(database, BARRIER.name, rows)
        await database.execute(
            "DELETE FROM dtm_barrier WHERE gid = ? AND branch_id = ? AND op = ? AND barrier_id = ?",
            *self._marker._key("action"),
        )

    async def _record_if_committed(self, database: Database) -> None:
        """After a failed transaction, record what the function has committed by itself, if anything."""
        if await database.select("SELECT op FROM dtm_barrier WHERE gid = ?", self._marker._gid):
            self.has_met_commit = True
            await self._record(database, unfinished=self._attempts[-1][1])


def _row(message: Message, reason: str, answer: str | None = None) -> dict[str, str | int]:
    return first_call_row(message.id, "msg", *message.branch, reason, answer)


def result_of(error: Exception) -> AttemptResult:
    """Return the result of an attempt that has raised an exception."""
    if isinstance(error, Refused):
        text = redact(str(error))[:REASON_CHARACTERS_MAX].encode(errors="replace").decode()
        return AttemptResult("FAILURE", f"refused: {text}", refusal=text)
    place = traceback.extract_tb(error.__traceback__, limit=-1)[0]
    first_line = redact(str(error).partition("\n")[0])  # drivers quote values in the others
    reason = f"{type(error).__name__}: {first_line} ({PurePath(place.filename).name}:{place.lineno})"
    # A mistake in the program's use of its database is no reason to give a message up.
    return AttemptResult("ONGOING" if isinstance(error, WrongUse) else "", reason)

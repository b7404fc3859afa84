"""Calls a consumer's function for a batch of messages in one transaction, if the service has asked for that.

The function runs in a savepoint. A batch decides only the plain cases. Whatever its other messages may have
caused is left to a transaction of its own (`attempts.py`), and so counts against no message:

    in a batch                                       what follows
    -----------------------------------------------  ---------------------------------------------------------
    the function returns, or refuses                 the outcome commits with the batch
    it raises another exception, or refuses after    its savepoint is rolled back, and it runs alone
    an error of the database
    the barrier knows the message already            it runs alone, and gets the recorded outcome
    the transaction fails as a whole, or times out   each message that was begun runs alone
    the function commits by itself                   the earlier messages get their rows. Its own row is left
                                                     unfinished for an operator, as the barrier does
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from math import ceil
from typing import Final

from ...barrier_batches import Call, SharedBarrier
from ...databases import Database, transact
from ...databases.drivers import has_failed
from ...databases.outages import causes
from ...errors import Refused
from ..results import SUCCESS, AttemptResult
from ..table import Message
from .attempts import Function, Outcome, Use, refusal_of

MESSAGES_MAX: Final = 60
"""Each takes a savepoint, and a transaction with more than 64 slows down all sessions of PostgreSQL."""
BATCH_S_MAX: Final = 0.05
"""After this time a batch begins no further message."""
LOCK_WAIT_MS: Final = 10
"""How long a batch waits for a lock of PostgreSQL. It holds those of other messages meanwhile, so it must
give way long before the server looks for a deadlock, whose victim could be the service's own transaction."""


class Batch:
    """One transaction. `run` may be in another thread than `outcomes`."""

    def __init__(self, function: Function, parts: Sequence[Sequence[Message]], timeout_s: float) -> None:
        """Each part has consecutive messages of one job."""
        self.current = parts[0][0]
        """The message that was begun last."""
        self.began_at = time.monotonic()
        self.why_not_shareable = ""
        """What it has found out about the function, if that must not share transactions."""
        self._function = function
        self._parts = parts
        self._timeout_s = timeout_s
        self._barrier = SharedBarrier()
        self._results: list[list[AttemptResult | None]] = [[] for _ in parts]
        """For each part, those of the messages that were begun. None means: run it alone."""
        self._has_begun = self._is_committed = False

    async def run(self, use: Use) -> None:
        try:
            await use(self._transact)
        except Exception:
            end = partial(self._barrier.end_if_committed, culprit=_call(self.current))
            with suppress(Exception):  # the messages run alone next, and report it if it lasts
                if await use(partial(transact, body=end)):
                    self.why_not_shareable = "the function has committed by itself"

    def outcomes(self, interruption: AttemptResult | None) -> list[Outcome]:
        """Return the outcome of each part. An interruption is no single message's failure."""
        if not self._is_committed:
            first, *others = map(len, self._results)
            return [Outcome(alone=begun) for begun in (max(first, 1), *others)]
        return [Outcome(list(filter(None, results)), alone=results.count(None)) for results in self._results]

    async def _transact(self, database: Database) -> None:
        await transact(database, self._share)
        self._is_committed = True

    async def _share(self, database: Database) -> None:
        if self._has_begun:
            raise RuntimeError("a batch is not repeated after a conflict")
        self._has_begun = True
        await database.limit_lock_waits()
        if database.is_postgres:  # the timeouts free the locks of all if one call hangs
            limit_ms = ceil(min(self._timeout_s, 24 * 3600) * 1000)
            limits = (
                f"CASE WHEN current_setting('{name}') = '0' THEN set_config('{name}', '{limit_ms}', true) END"
                for name in ("idle_in_transaction_session_timeout", "statement_timeout")
            )
            await database.select(
                f"SELECT set_config('lock_timeout', '{LOCK_WAIT_MS}', true), {', '.join(limits)}"
            )
        known = await self._barrier.begin(database, [_call(each) for part in self._parts for each in part])
        await database.set_savepoint()
        await self._attempt_in_turn(database, known)
        await database.release_savepoint()
        await self._barrier.end(database)

    async def _attempt_in_turn(self, database: Database, known: set[Call]) -> None:
        """Attempt each part up to the first message that does not succeed, until the time is up."""
        until = time.monotonic() + min(BATCH_S_MAX, self._timeout_s)
        for part, results in zip(self._parts, self._results, strict=True):
            for message in part:
                self.current = message
                results.append(None)
                if _call(message) not in known:
                    results[-1] = await self._attempt(database, message)
                    database.expire_objects()
                if reason := database.why_not_shareable():  # the function has added a listener
                    self.why_not_shareable = reason
                    raise RuntimeError(reason)
                if time.monotonic() > until:
                    return
                if results[-1] != SUCCESS:
                    break

    async def _attempt(self, database: Database, message: Message) -> AttemptResult | None:
        """Call the function in the savepoint, and set the next one. Return None if it must run alone."""
        try:
            await database.do(partial(self._function.call, message))
        except Exception as error:
            is_aborted = has_failed(database.driver_connection)
            await database.roll_back_to_savepoint()
            await database.set_savepoint()
            if not isinstance(error, Refused) or is_aborted or any(map(database.driver_error, causes(error))):
                return None
            result = refusal_of(error)
            if message.is_reversible:  # otherwise a refusal is not final
                self._barrier.note_refusal(_call(message), result.refusal)
            return result
        await database.renew_savepoint()
        self._barrier.note_success(_call(message))
        return SUCCESS


def _call(message: Message) -> Call:
    return Call(message.id, *message.branch)

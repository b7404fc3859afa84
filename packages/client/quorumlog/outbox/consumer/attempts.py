"""Calls a consumer's function for the messages of one key, each in a transaction of its own.

A message passes the same barrier as if a participant had received it over HTTP. So it takes effect once,
whichever process attempts it, and in whichever form.

Only what the function does counts against a message, and can get it reversed. An attempt that meets a lost
connection or a lock timeout, or that ends before the function is called, is retried without being counted.
"""

from __future__ import annotations

import inspect
import time
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from pathlib import PurePath
from typing import Any, Final, NamedTuple, TypeAlias

from ..._protocol.redaction import redact
from ...barrier import Barrier
from ...databases import Database, WrongUse
from ...databases.outages import is_outage
from ...errors import Refused
from ...responses import _parse, _payload_type
from ...tracing import resume_trace
from ...values import signature_of
from ..results import SUCCESS, AttemptResult, Verdict, deferred, failed
from ..table import ASKING, REASON_CHARACTERS_MAX, Message
from ..throttled_log import ThrottledLog
from .inbox import received

SERIES_S_MAX: Final = 0.25
"""After this time a series begins no further message, and leaves its thread to another key."""

Use: TypeAlias = Callable[[Callable[[Database], Coroutine[Any, Any, Any]]], Awaitable[Any]]
"""Runs a coroutine function on a new connection from the service's source, as a request would."""


class Outcome(NamedTuple):
    """What has become of consecutive messages of one key."""

    results: Sequence[AttemptResult] = ()
    """Those of the first messages. Only the last one can be anything but a success."""
    alone: int = 0
    """How many of the following messages must not share a transaction."""


class Function:
    """The service's function."""

    def __init__(self, function: Callable[..., Any]) -> None:
        """Raises TypeError if the function has the wrong parameters."""
        self._function = function
        self._takes_message = _required_arguments(function) == 3
        self._payload_type = _payload_type(function)
        self._log = ThrottledLog()

    def call(self, message: Message, handle: Any) -> Awaitable[None] | None:
        """Call it with the handle of an open transaction, and discard its result."""
        resume_trace(message.trace)
        try:
            payload = _parse(message.payload.encode(), self._payload_type)
        except Refused as refusal:
            text = "message %s is refused, since it does not fit the annotation of the function: %s"
            self._log.warn(str(refusal), text, message.id, redact(str(refusal)))
            raise
        answer = self._function(handle, payload, *([received(message)] if self._takes_message else []))
        return _discard(answer) if inspect.isawaitable(answer) else None


class Series:
    """Consecutive messages of one key. `run` may be in another thread than `outcomes`."""

    def __init__(self, function: Function, messages: Sequence[Message]) -> None:
        self.current = messages[0]
        """The message that was begun last."""
        self.began_at = time.monotonic()
        """When that was."""
        self._function = function
        self._messages = messages
        self._results: list[AttemptResult] = []
        self._is_called = False
        """Whether the function has been called for the current message."""

    async def run(self, use: Use) -> None:
        """Attempt the messages up to the first that does not succeed, or until the time is up."""
        until = self.began_at + SERIES_S_MAX
        for message in self._messages:
            self.current, self.began_at, self._is_called = message, time.monotonic(), False
            try:
                result = await use(self._attempt)
            except Exception as error:  # it got no connection
                result = result_of(error, counts=False)
            self._results.append(result)
            if result != SUCCESS or time.monotonic() > until:
                return

    def outcomes(self, problem: str = "") -> list[Outcome]:
        """Return the outcome, as that of the only part. `problem` says why `run` has not come to its end."""
        results = self._results.copy()
        if problem and len(results) < len(self._messages) and self._messages[len(results)] is self.current:
            if self._is_called:
                results.append(failed(problem))
            else:
                results.append(deferred("the database has not begun its transaction in time"))
        return [Outcome(results)]

    async def _attempt(self, database: Database) -> AttemptResult:
        message = self.current
        barrier = Barrier(message.id, "msg", *message.branch)
        barrier.expects_first_call = message.is_new
        try:
            if message.state != ASKING:
                await barrier.call_on(database, partial(self._call, message))
            elif not await barrier.was_committed_on(database):
                return AttemptResult(Verdict.REFUSED, "it was not processed")
        except Exception as error:
            # A mistake in the program's use of its database is no reason to give a message up either.
            is_excused = not self._is_called or isinstance(error, WrongUse) or is_outage(database, error)
            return result_of(error, counts=not is_excused)
        return SUCCESS

    def _call(self, message: Message, handle: Any) -> Awaitable[None] | None:
        self._is_called = True
        return self._function.call(message, handle)


def result_of(error: Exception, *, counts: bool = True) -> AttemptResult:
    """Return the result of an attempt that has raised an exception: a refusal, or else a failure."""
    if isinstance(error, Refused):
        text = redact(str(error))[:REASON_CHARACTERS_MAX].encode(errors="replace").decode()
        return AttemptResult(Verdict.REFUSED, f"refused: {text}", refusal=text)
    place = traceback.extract_tb(error.__traceback__, limit=-1)[0]
    first_line = redact(str(error).partition("\n")[0])  # drivers quote values in the others
    reason = f"{type(error).__name__}: {first_line} ({PurePath(place.filename).name}:{place.lineno})"
    return failed(reason) if counts else deferred(reason)


async def _discard(answer: Awaitable[Any]) -> None:
    await answer


def _required_arguments(function: Callable[..., Any]) -> int:
    """Return with how many positional arguments the function is called: 2, or 3 if it needs them."""
    for count in (2, 3):
        try:
            signature_of(function).bind(*[None] * count)
        except TypeError:
            continue
        return count
    raise TypeError("a consumer's function takes (handle, payload), or (handle, payload, message)")

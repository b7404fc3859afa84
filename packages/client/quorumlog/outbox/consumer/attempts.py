"""Calls a consumer's function for the messages of one key or partition, each in its own transaction.

A message goes through the same barrier as if a participant had received it over HTTP. It therefore takes
effect only once, even if several processes attempt it or the consumer switches between a function and a URL.

Only the function's own failures count against a message and can get it reversed. An attempt that hits a
database error unrelated to the data, or that fails before the function is called, is retried without being
counted.

Errors about a payload omit pydantic's messages, which may quote the payload's keys and values.
"""

import inspect
import sysconfig
import time
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from functools import partial
from pathlib import PurePath
from types import FrameType
from typing import Any, Final, NamedTuple

from ..._protocol.redaction import redact
from ...barrier import Barrier
from ...databases import Database, InvalidUsage
from ...databases.outages import causes, is_database_failure
from ...errors import InvalidPayload, Refused
from ...responses import _parse, _payload_type
from ...tracing import resume_trace
from ...values import parameters_of
from ...values.adapters import adapter_for
from ..results import SUCCESS, AttemptResult, ResultKind, deferred
from ..table import ASKING, REASON_CHARACTERS_MAX, Message
from .inbox import received

SERIES_S_MAX: Final = 0.25
"""After this long, a series starts no more messages and yields its thread to another job."""
_TEXT_CHARACTERS_MAX: Final = 200
"""The maximum length of an exception's text, leaving space in a stored reason for the file and line."""
_STANDARD_LIBRARY: Final = sysconfig.get_path("stdlib")

type Use = Callable[[Callable[[Database], Coroutine[Any, Any, Any]]], Awaitable[Any]]
"""Runs a coroutine function on a new connection from the service's source, as a request would."""

_FIELDS_MAX: Final = 3


class Outcome(NamedTuple):
    """The results for consecutive messages of a job."""

    results: Sequence[AttemptResult] = ()
    """The results of the leading messages. All but the last are successes."""
    solo_count: int = 0
    """How many of the following messages must not share a transaction."""


class Function:
    """A consumer's function. The constructor raises TypeError if its signature is wrong."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        self._takes_message = _required_arguments(function) == 3
        self._payload_type = _payload_type(function)
        self._package = _package_of(getattr(getattr(function, "func", function), "__module__", None))

    def call(self, message: Message, handle: Any) -> Awaitable[None] | None:
        """Call the function with the handle of an open transaction, and discard its result."""
        resume_trace(message.trace)
        try:
            payload = _parse(message.payload.encode(), self._payload_type)
        except InvalidPayload as mismatch:  # not a refusal: the service's next deploy may accept the payload
            raise PayloadMismatch(describe_mismatch(mismatch, self._payload_type)) from None
        returned = self._function(handle, payload, *([received(message)] if self._takes_message else []))
        return _discard(returned) if inspect.isawaitable(returned) else None

    def failure(self, error: BaseException, kind: ResultKind) -> AttemptResult:
        """Return the result for an exception. Its reason names the innermost frame of the service's code."""
        if isinstance(error, PayloadMismatch):
            return AttemptResult(kind, str(error), error=error, location=str(error))
        frames = list(traceback.walk_tb(error.__traceback__))
        frame, line = next((entry for entry in reversed(frames) if self._is_user_code(entry[0])), frames[-1])
        path = frame.f_code.co_filename
        text = redact(str(error).partition("\n")[0])  # drivers quote values in the other lines
        reason = f"{type(error).__name__}: {text[:_TEXT_CHARACTERS_MAX]} ({PurePath(path).name}:{line})"
        return AttemptResult(kind, reason, error=error, location=f"{path}:{line}")

    def _is_user_code(self, frame: FrameType) -> bool:
        """Return whether a frame is in the function's package, or outside the stdlib and site-packages."""
        package, path = _package_of(frame.f_globals.get("__name__")), PurePath(frame.f_code.co_filename)
        if package == "quorumlog" or path.name.startswith("<"):  # generated code
            return False
        is_installed = "site-packages" in path.parts or "dist-packages" in path.parts
        return package == self._package or not (is_installed or path.is_relative_to(_STANDARD_LIBRARY))


class Series:
    """Attempts consecutive messages in order. `run` and `outcomes` may be called from different threads."""

    def __init__(self, function: Function, messages: Sequence[Message], timeout_s: float) -> None:
        self.current = messages[0]
        """The most recently started message."""
        self.started_at = time.monotonic()
        """When the current message was started."""
        self._function = function
        self._messages = messages
        self._timeout_s = timeout_s
        self.results: list[AttemptResult] = []
        self._was_called = False
        """Whether the function has been called for the current message."""

    async def run(self, use: Use) -> None:
        """Attempt the messages up to the first that does not succeed, or until the time is up."""
        until = self.started_at + SERIES_S_MAX
        for message in self._messages:
            self.current = message
            result = await self._connect_and_attempt(use)
            if result.kind is ResultKind.DEFERRED and self._was_called and message.is_new:
                # Only a second attempt distinguishes a new outage from an error caused by this message.
                result = await self._connect_and_attempt(use)
            self.results.append(result)
            if result != SUCCESS or time.monotonic() > until:
                return

    def outcomes(self, interruption: AttemptResult | None) -> list[Outcome]:
        """Return the outcome as a one-item list. `interruption` is the reason that `run` did not finish."""
        results = self.results.copy()
        is_unfinished = len(results) < len(self._messages) and self._messages[len(results)] is self.current
        if interruption and is_unfinished:
            late = deferred("the database has not begun its transaction in time")
            results.append(interruption if self._was_called else late)
        return [Outcome(results)]

    async def _connect_and_attempt(self, use: Use) -> AttemptResult:
        self.started_at, self._was_called = time.monotonic(), False
        try:
            result: AttemptResult = await use(self._attempt)
        except Exception as error:  # connecting failed
            return self._function.failure(error, ResultKind.DEFERRED)._replace(is_outage=True, is_down=True)
        return result

    async def _attempt(self, database: Database) -> AttemptResult:
        message, database.deadline_s = self.current, self._timeout_s
        barrier = Barrier(message.id, "msg", *message.branch)
        barrier.expects_first_call = message.is_new
        try:
            if message.state != ASKING:
                await barrier.call_on(database, partial(self._call, message))
            elif not await barrier.was_committed_on(database):
                return AttemptResult(ResultKind.REFUSED, "it was not processed")
        except Refused as refusal:
            return refusal_result(refusal)
        except Exception as error:
            return self._failure(database, error)
        return SUCCESS

    def _failure(self, database: Database, error: Exception) -> AttemptResult:
        is_database_fault = is_database_failure(database, error)
        # Misuse of the database by the program is also no reason to give up on a message.
        if self._was_called and not is_database_fault and not isinstance(error, InvalidUsage):
            return self._function.failure(error, ResultKind.FAILED)
        result = self._function.failure(error, ResultKind.DEFERRED)
        is_outage = is_database_fault and not self._was_called
        return result._replace(is_outage=is_outage, is_down=is_outage)

    def _call(self, message: Message, handle: Any) -> Awaitable[None] | None:
        self._was_called = True
        return self._function.call(message, handle)


def refusal_result(error: Refused) -> AttemptResult:
    text = redact(str(error))[:REASON_CHARACTERS_MAX].encode(errors="replace").decode()
    return AttemptResult(ResultKind.REFUSED, f"refused: {text}", refusal=text)


def _package_of(module: str | None) -> str:
    return (module or "").partition(".")[0]


async def _discard(returned: Awaitable[Any]) -> None:
    await returned


def _required_arguments(function: object) -> int:
    """Return the number of positional arguments to pass: 2, or 3 if the function requires them."""
    for count in (2, 3):
        if callable(function) and parameters_of(function).accepts(count):
            return count
    raise TypeError("a consumer's function takes (handle, payload), or (handle, payload, message)")


class PayloadMismatch(ValueError):
    """A payload does not match the annotation of a consumer's function."""


def describe_mismatch(mismatch: Exception, annotation: Any) -> str:
    """Describe a mismatch by the path and pydantic error code of each invalid field."""
    text = "the payload does not fit the annotation of the function"
    error: Any = next((cause for cause in causes(mismatch) if hasattr(cause, "errors")), None)
    if error is None or (adapter := adapter_for(annotation)) is None:
        return text
    declared, problems = set(_field_names(adapter.core_schema)), []
    for detail in error.errors()[:_FIELDS_MAX]:
        path = ".".join(step if step in declared else "*" for step in detail["loc"][1:])
        problems.append(f"{path or 'as a whole'} ({detail['type']})")
    return f"{text}: {', '.join(problems)}"


def _field_names(schema: Any) -> Iterator[str]:
    """Yield the names and aliases declared by the models in a pydantic core schema."""
    if isinstance(schema, dict):
        if isinstance(schema.get("fields"), dict):
            yield from schema["fields"]
        yield from (schema[key] for key in ("name", "validation_alias") if isinstance(schema.get(key), str))
        schema = list(schema.values())
    for part in schema if isinstance(schema, list | tuple) else ():
        yield from _field_names(part)

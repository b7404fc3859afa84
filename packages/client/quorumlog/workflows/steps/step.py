"""The steps that call your code or another service: `Run.step`, `Run.transaction` and `Run.post`.

Each is described by its first entry in the journal, and by the `Work` that `attempts.py` executes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from inspect import ismethod
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from ..._protocol.answers import UNCLEAR, UNCLEAR_ADVICE
from ..._protocol.entries import Entry
from ..._protocol.redaction import redact, redact_url, secrets_of
from ...barrier import ACTION_DONE, Barrier, Json, create_table, lacks_table
from ...databases import Source, use
from ...errors import Refused, UnclearAnswer
from ...http import NO_ANSWER_IN_TIME
from ...nodes import content_of, message_of
from ...values import UNKNOWN, InvalidValue, NotStorable, from_json, parameters_of, signature_of
from ..execution.execution import Execution
from ..options import StepOptions
from ..replay.identity import NAMED, identify, workflow_method
from ..replay.scopes import Work
from ..runtime.slots import transaction
from ..serialization.arguments import decode_result, step_result_type, undo_result_type, workflow_of
from .invocations import Invocation

KIND: Final = "workflow"
"""The `trans_type` that participants and barriers get."""
RERUN: Final = "run again by an operator"
"""The `reason` of a compensation without a rollback. Any other is read from the journal."""


class Step(NamedTuple):
    """A step that a workflow is about to ask for."""

    execution: Execution
    id: str
    options: StepOptions

    def of_function(
        self, function: Callable[..., Any], arguments: Sequence[Any], undo: Callable[..., Any] | None
    ) -> tuple[Entry, Work]:
        call = self.execution.environment.call
        return self._of_code("step", function, arguments, undo, lambda bound, *_: call(bound))

    def of_transaction(
        self,
        connect: Source,
        work: Callable[..., Any],
        arguments: Sequence[Any],
        undo: Callable[..., Any] | None,
    ) -> tuple[Entry, Work]:
        entry, coded = self._of_code("transaction", work, arguments, undo, partial(self._transact, connect))

        def look_up() -> Awaitable[object]:
            barrier = self._barrier(entry, "action", action_done=True)
            return self._transact(connect, lambda _: None, barrier, UNKNOWN)

        return entry, coded._replace(look_up=look_up)

    def _barrier(self, entry: Entry, op: str, *, action_done: bool = False) -> Callable[[], Barrier]:
        """Return a function that creates the barrier of a step's action or compensation."""
        return partial(Barrier._from_parameters, self._parameters(entry, op, action_done=action_done))

    def _parameters(self, entry: Entry, op: str, *, action_done: bool) -> dict[str, str]:
        """Return the query parameters that identify a step's action or compensation to a barrier."""
        execution = self.execution
        params = {"gid": execution.gid, "trans_type": KIND, "branch_id": execution.branch_id(entry), "op": op}
        params |= {ACTION_DONE: "1"} if action_done else {}
        params |= execution.lost_steps.parameters(entry)
        return params | execution.redelivery.parameters(execution.replay.operations.get(self.id), op)

    def _of_code(
        self,
        kind: str,
        function: Callable[..., Any],
        arguments: Sequence[Any],
        undo: Callable[..., Any] | None,
        call: Callable[[Any, Callable[[], Barrier], Any], Awaitable[Any]],
    ) -> tuple[Entry, Work]:
        """`call(function, barrier, returns)` invokes the function or its compensation."""
        options, returns = self.options, step_result_type(function)
        bind = partial if kind == "step" else _after_handle
        entry = Entry(
            "begun", self.id, kind, *identify(function, options.name), undo=identify(undo)[0] if undo else ""
        )

        def act() -> Awaitable[Any]:
            return call(bind(function, *arguments), self._barrier(entry, "action"), returns)

        invocation = Invocation(self.execution, entry, function, arguments, act)
        if undo is not None:
            invocation.keep_arguments()
            if kind == "step" and wants_result(undo):
                invocation.keep_result(returns)

        def compensate(undo: Callable[..., Any], data: str, is_done: bool) -> Awaitable[Any]:
            barrier = self._barrier(entry, "compensate", action_done=is_done)()
            kept = arguments_of_undo(function, undo, invocation.arguments_for(undo))
            rollback = self.execution.replay.rollback
            reason = RERUN if rollback is None else rollback.data

            def named(late_result: str) -> dict[str, Any]:
                keywords: dict[str, Any] = {"reason": reason} if _wants_reason(undo) else {}
                if wants_result(undo):
                    result = data if is_done else late_result
                    keywords["result"] = decode_result(result, undo_result_type(undo, returns))
                return keywords

            def in_transaction(handle: Any) -> Any:
                return undo(handle, *kept, **named(barrier.action_result))

            bound = (
                partial(undo, *kept, **named(invocation.late_result)) if kind == "step" else in_transaction
            )
            return call(bound, lambda: barrier, UNKNOWN)

        compensation = undo and partial(compensate, undo)
        return entry, Work(invocation, returns, compensation, False, options.retry, options.timeout_s)

    async def _transact(
        self, connect: Source, work: Callable[[Any], Any], barrier: Callable[[], Barrier], returns: Any
    ) -> Any:
        call = self.execution.environment.call

        def apply() -> Any:
            return use(connect, lambda database: barrier().call_on(database, work, returns))

        with transaction():
            try:
                return await call(apply)
            except Exception as error:
                if not lacks_table(error):
                    raise
                await call(lambda: create_table(connect))
                return await call(apply)

    def of_post(self, url: str, content: str, undo: str, returns: Any) -> tuple[Entry, Work]:
        """The HTTP client applies the timeout, also to the compensation."""
        timeout_s, retry, name = self.options
        assert timeout_s is not None
        identity = (name, NAMED) if name else (_without_query(url), "")
        entry = Entry("begun", self.id, "post", *identity, undo=undo and _without_query(undo))

        async def call(url: str, op: str, *, action_done: bool = False) -> Json:
            params = self._parameters(entry, op, action_done=action_done)
            assert self.execution.definition is not None
            headers = self.execution.definition.headers.headers_for(url)
            reply = await self.execution.environment.post(url, params, content, timeout_s, headers)
            found = reply.verdict
            if found == UNCLEAR:
                raise UnclearAnswer(f"{redact_url(url)}: {reply.status}: {UNCLEAR_ADVICE}")
            if found != "SUCCESS":
                text = redact(message_of(reply), secrets_of(headers, [url]))
                if found == "FAILURE":
                    raise Refused(text)
                kind = TimeoutError if reply.text == NO_ANSWER_IN_TIME else ConnectionError
                raise kind(f"{redact_url(url)}: {reply.status or 'no answer'}: {text[:200]}")
            if reply.has_barrier and (operation := self.execution.replay.operations.get(self.id)):
                operation.entry = operation.entry._replace(has_barrier=1)
            if op == "compensate" or action_done or not reply.text:
                return None
            try:
                return content_of(reply) if returns is Any else from_json(reply.text, returns)
            except InvalidValue as error:
                raise NotStorable(f"the service has done it, but its response is {error}") from None

        def compensate(data: str, is_done: bool) -> Awaitable[Any]:
            return call(undo, "compensate", action_done=is_done)

        act = partial(call, url, "action")
        look_up = partial(act, action_done=True)
        return entry, Work(act, returns, compensate if undo else None, retry=retry, look_up=look_up)


def check_call(function: Callable[..., Any], arguments: Sequence[Any], *, is_undo: bool = False) -> None:
    """Raise TypeError if the function does not accept these arguments. The step would be retried forever."""
    if not callable(function):
        raise TypeError(f"pass f, 3 instead of f(3): expected a function, got {type(function).__name__}")
    keywords = ["result"] if is_undo and wants_result(function) else []
    keywords += ["reason"] if is_undo and _wants_reason(function) else []
    try:
        parameters_of(function, follow_wrapped=False).check(len(arguments), keywords)
    except TypeError as error:
        role = "compensation" if is_undo else "function"
        raise TypeError(f"the {role} {identify(function)[0]} cannot take these arguments: {error}") from None


def arguments_of_undo(
    function: Callable[..., Any], undo: Callable[..., Any], arguments: Sequence[Any]
) -> Sequence[Any]:
    """Return the arguments for a step's compensation. They are the step's own, except that a `cancel` which
    undoes a workflow's `start` or `run` gets only that workflow's id."""
    if workflow_method(undo) != "cancel" or workflow_method(function) not in ("start", "run"):
        return arguments
    if not all(ismethod(getattr(each, "__wrapped__", each)) for each in (function, undo)):
        return arguments  # a `partial` has bound some of them
    return arguments[:1] if workflow_of(function) else arguments[1:2]  # a client's first is the workflow


def wants_result(undo: Callable[..., object]) -> bool:
    parameter = signature_of(undo).parameters.get("result")
    return parameter is not None and parameter.kind is parameter.KEYWORD_ONLY


def _wants_reason(undo: Callable[..., object]) -> bool:
    """A `reason` with a default is the program's own, such as one that a `partial` has bound."""
    found = signature_of(undo).parameters.get("reason")
    return found is not None and found.kind is found.KEYWORD_ONLY and found.default is found.empty


def _after_handle(work: Callable[..., Any], /, *arguments: Any, **named: Any) -> Callable[[Any], Any]:
    """Like `partial`, but the first argument comes later: the cursor, connection or session."""
    return lambda handle: work(handle, *arguments, **named)


def _without_query(url: str) -> str:
    return urlsplit(url)._replace(query="", fragment="").geturl()

"""The steps that call your code or another service: `Run.step`, `Run.transaction` and `Run.post`.

Each step consists of its first journal entry and the `Work` that `attempts.py` executes.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextvars import Context
from functools import partial
from inspect import ismethod
from types import CellType
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from ..._protocol import missing_records
from ..._protocol.answers import UNCLEAR, UNCLEAR_ADVICE
from ..._protocol.entries import Entry
from ..._protocol.missing_records import IfNoRecord
from ..._protocol.redaction import redact, redact_url, secrets_of
from ...barrier import ACTION_DONE, Barrier, Json, create_table, is_missing_table
from ...databases import Source, use
from ...errors import Refused, UnclearAnswer
from ...http import NO_ANSWER_IN_TIME
from ...nodes import error_message, parse_body
from ...values import (
    UNKNOWN,
    InvalidValue,
    NotStorable,
    from_json,
    from_stored,
    parameters_of,
    signature_of,
    to_stored,
)
from ..determinism.mutations import MutationWatch
from ..execution.attempts import Attempts
from ..execution.execution import Execution
from ..execution.state import CALLER
from ..introspection.shared_state import SharedObjects, find_shared, other_roots
from ..introspection.snapshots import SCALARS, Snapshot, are_constant
from ..introspection.tasks import start_task
from ..options import StepOptions
from ..replay.identity import NAMED, identify, workflow_method
from ..replay.scopes import Work
from ..runtime.slots import transaction
from ..serialization.arguments import step_result_type, undo_result_type, workflow_of
from .executors import Jobs, wait_for_jobs

KIND: Final = "workflow"
"""The `trans_type` sent to participants and barriers."""
RERUN: Final = "run again by an operator"
"""The `reason` passed to a compensation outside a rollback. Other reasons come from the journal."""

QUICK_SEARCH_VISITS_MAX: Final = 5_000
"""The limit on objects visited by the first, quick check of whether changed objects are shared state."""


class Step(NamedTuple):
    """A step that a workflow is about to request."""

    execution: Execution
    id: str
    options: StepOptions

    def build_call(
        self, function: Callable[..., Any], arguments: Sequence[Any], undo: Callable[..., Any] | None
    ) -> tuple[Entry, Work]:
        call = self.execution.environment.call
        return self._build_step("step", function, arguments, undo, lambda bound, *_: call(bound))

    def build_transaction(
        self,
        connect: Source,
        work: Callable[..., Any],
        arguments: Sequence[Any],
        undo: Callable[..., Any] | None,
        if_no_record: IfNoRecord,
    ) -> tuple[Entry, Work]:
        transact = partial(self._transact, connect, if_no_record)
        entry, base = self._build_step("transaction", work, arguments, undo, transact)

        def look_up() -> Awaitable[object]:
            barrier = self._barrier(entry, "action", action_done=True)
            return transact(lambda _: None, barrier, UNKNOWN)

        return entry, base._replace(look_up=look_up)

    def _barrier(
        self, entry: Entry, op: str, *, action_done: bool = False, no_record: str = ""
    ) -> Callable[[], Barrier]:
        """Return a function that creates the barrier of a step's action or compensation."""
        params = self._parameters(entry, op, action_done=action_done, no_record=no_record)
        return partial(Barrier._from_parameters, params)

    def _parameters(self, entry: Entry, op: str, *, action_done: bool, no_record: str) -> dict[str, str]:
        """Return the query parameters that identify a step's action or compensation to a barrier."""
        execution = self.execution
        params = {"gid": execution.gid, "trans_type": KIND, "branch_id": execution.branch_id(entry), "op": op}
        params |= {ACTION_DONE: "1"} if action_done else {}
        params |= {missing_records.PARAMETER: no_record} if no_record else {}
        params |= execution.lost_steps.parameters(entry)
        return params | execution.redelivery.parameters(execution.replay.operations.get(self.id), op)

    def _build_step(
        self,
        kind: str,
        function: Callable[..., Any],
        arguments: Sequence[Any],
        undo: Callable[..., Any] | None,
        call: Callable[..., Awaitable[Any]],
    ) -> tuple[Entry, Work]:
        """Build the entry and work of a step that runs user code via `call(function, barrier, returns)`.

        The action of a plain step has no barrier.
        """
        options, returns = self.options, step_result_type(function)
        bind = partial if kind == "step" else _bind_trailing
        entry = Entry(
            "begun", self.id, kind, *identify(function, options.name), undo=identify(undo)[0] if undo else ""
        )

        def action() -> Awaitable[Any]:
            barrier = self._barrier(entry, "action") if kind != "step" else None
            return call(bind(function, *arguments), barrier, returns)

        invocation = Invocation(self.execution, entry, function, arguments, action)
        if undo is not None:
            invocation.snapshot_arguments()
            if kind == "step" and wants_result(undo):
                invocation.keep_result(returns)

        def compensate(undo: Callable[..., Any], data: str, is_done: bool, no_record: str) -> Awaitable[Any]:
            barrier = self._barrier(entry, "compensate", action_done=is_done, no_record=no_record)()
            args = undo_arguments(function, undo, invocation.arguments_for(undo))
            rollback = self.execution.replay.rollback
            reason = RERUN if rollback is None else rollback.data

            def keywords_for(late_result: str) -> dict[str, Any]:
                keywords: dict[str, Any] = {"reason": reason} if _wants_reason(undo) else {}
                if wants_result(undo):
                    result = data if is_done else late_result
                    keywords["result"] = from_stored(result, undo_result_type(undo, returns, result))
                return keywords

            def in_transaction(handle: Any) -> Any:
                return undo(handle, *args, **keywords_for(barrier.action_result))

            bound = (
                partial(undo, *args, **keywords_for(invocation.late_result))
                if kind == "step"
                else in_transaction
            )
            return call(bound, lambda: barrier, UNKNOWN)

        compensation = undo and partial(compensate, undo)
        return entry, Work(invocation, returns, compensation, False, options.retry, options.timeout_s)

    async def _transact(
        self,
        connect: Source,
        if_no_record: IfNoRecord,
        work: Callable[[Any], Any],
        barrier: Callable[[], Barrier],
        returns: Any,
    ) -> Any:
        call = self.execution.environment.call

        def apply() -> Any:
            return use(connect, lambda database: barrier().call_on(database, work, returns, if_no_record))

        with transaction():
            try:
                return await call(apply)
            except Exception as error:
                if not is_missing_table(error):
                    raise
                await call(lambda: create_table(connect))
                return await call(apply)

    def build_post(self, url: str, content: str, undo: str, returns: Any) -> tuple[Entry, Work]:
        """Build the entry and work of a `post`. The HTTP client applies the timeout, also to the undo."""
        timeout_s, retry, name = self.options
        assert timeout_s is not None
        identity = (name, NAMED) if name else (_strip_query(url), "")
        entry = Entry("begun", self.id, "post", *identity, undo=undo and _strip_query(undo))

        async def call(url: str, op: str, *, action_done: bool = False, no_record: str = "") -> Json:
            params = self._parameters(entry, op, action_done=action_done, no_record=no_record)
            assert self.execution.definition is not None
            headers = self.execution.definition.headers.headers_for(url)
            reply = await self.execution.environment.post(url, params, content, timeout_s, headers)
            result = reply.verdict
            if isinstance(attempts := CALLER.get(), Attempts):
                attempts.record_reply(url, reply, timeout_s)
            if result == UNCLEAR:
                raise UnclearAnswer(f"{redact_url(url)}: {reply.status}: {UNCLEAR_ADVICE}")
            if result != "SUCCESS":
                text = redact(error_message(reply), secrets_of(headers, [url]))
                if result == "FAILURE":
                    raise Refused(text)
                kind = TimeoutError if reply.text == NO_ANSWER_IN_TIME else ConnectionError
                raise kind(f"{redact_url(url)}: {reply.status or 'no answer'}: {text[:200]}")
            if reply.has_barrier and (operation := self.execution.replay.operations.get(self.id)):
                operation.entry = operation.entry._replace(has_barrier=1)
            if op == "compensate" or action_done or not reply.text:
                return None
            try:
                return parse_body(reply) if returns is Any else from_json(reply.text, returns)
            except InvalidValue as error:
                raise NotStorable(f"the call succeeded, but its response is {error}") from None

        def compensate(data: str, is_done: bool, no_record: str) -> Awaitable[Any]:
            return call(undo, "compensate", action_done=is_done, no_record=no_record)

        action = partial(call, url, "action")
        look_up = partial(action, action_done=True)
        return entry, Work(action, returns, compensate if undo else None, retry=retry, look_up=look_up)


def check_call(function: Callable[..., Any], arguments: Sequence[Any], *, is_undo: bool = False) -> None:
    """Raise TypeError if the function does not accept these arguments, rather than retrying forever."""
    if not callable(function):
        raise TypeError(f"pass f, 3 instead of f(3): expected a function, got {type(function).__name__}")
    keywords = ["result"] if is_undo and wants_result(function) else []
    keywords += ["reason"] if is_undo and _wants_reason(function) else []
    try:
        parameters_of(function, follow_wrapped=False).check(len(arguments), keywords)
    except TypeError as error:
        role = "compensation" if is_undo else "function"
        raise TypeError(f"{role} {identify(function)[0]} does not accept these arguments: {error}") from None


def check_keywords(function: Callable[..., Any], unknown: Collection[str]) -> None:
    """Raise TypeError for keyword arguments that were meant for a step's function."""
    for keyword in unknown:
        raise TypeError(
            f"a step has no option `{keyword}`. To give its function a keyword argument, pass"
            f" functools.partial({identify(function)[0]}, {keyword}=...)"
        )


def undo_arguments(
    function: Callable[..., Any], undo: Callable[..., Any], arguments: Sequence[Any]
) -> Sequence[Any]:
    """Return the arguments for a step's compensation. These are the step's own arguments, except that a
    `cancel` that undoes a workflow's `start` or `run` receives only the workflow's id."""
    if workflow_method(undo) != "cancel" or workflow_method(function) not in ("start", "run"):
        return arguments
    if not all(ismethod(getattr(target, "__wrapped__", target)) for target in (function, undo)):
        return arguments  # a `partial` has bound some of them
    return arguments[:1] if workflow_of(function) else arguments[1:2]  # a client takes the workflow first


def wants_result(undo: Callable[..., object]) -> bool:
    parameter = signature_of(undo).parameters.get("result")
    return parameter is not None and parameter.kind is parameter.KEYWORD_ONLY


def _wants_reason(undo: Callable[..., object]) -> bool:
    """Return whether an undo takes the rollback's `reason`. A `reason` with a default does not count."""
    reason = signature_of(undo).parameters.get("reason")
    return reason is not None and reason.kind is reason.KEYWORD_ONLY and reason.default is reason.empty


def _bind_trailing(work: Callable[..., Any], /, *arguments: Any, **named: Any) -> Callable[[Any], Any]:
    """Bind all arguments but the first, which is the cursor, connection or session."""
    return lambda handle: work(handle, *arguments, **named)


def _strip_query(url: str) -> str:
    return urlsplit(url)._replace(query="", fragment="").geturl()


class Invocation:
    """A step's function with its arguments. Calling it makes one attempt."""

    def __init__(
        self,
        execution: Execution,
        step: Entry,
        function: Callable[..., Any],
        arguments: Sequence[Any],
        attempt: Callable[[], Awaitable[Any]],
    ) -> None:
        self.step, self.function = step, function
        self.opaque: dict[int, object] = {}
        """The objects that an attempt may have changed without us being able to tell, by id."""
        self.opaque_in_large: dict[Snapshot, None] = {}
        """The snapshots of large containers with further such objects, which many steps may share."""
        self.late_result = "null"
        """The result of an attempt that succeeded after its timeout, as JSON."""
        self._execution, self._arguments, self._attempt = execution, arguments, attempt
        self._snapshot: Snapshot | None = None
        self._is_snapshot_current = False
        """Whether the arguments cannot have changed since `_snapshot` was recorded."""
        self._keeps_result, self._returns = False, Any
        self._change: str | None = None
        """A description of the workflow object that an attempt changed, such as "a dict"."""

    def snapshot_arguments(self) -> None:
        if not SCALARS.issuperset(map(type, self._arguments)):
            shared = SharedObjects(self._execution.function, self.function)
            self._snapshot = Snapshot(self._arguments, shared, self._execution.snapshots)
            self._is_snapshot_current = self._execution.activity.has_one_task

    def keep_result(self, returns: Any) -> None:
        self._keeps_result, self._returns = True, returns

    def arguments_for(self, undo: Callable[..., Any]) -> Sequence[Any]:
        """Return the arguments without the changes that the workflow has made since the step."""
        if self._snapshot is None:
            return self._arguments
        workflow = self._execution.function
        return self._snapshot.restore(lambda ids: find_shared(ids, [workflow], [self.function, undo]))

    async def __call__(self) -> Any:
        watch, has_succeeded = None, False
        if not are_constant(self.function, self._arguments):
            watch = MutationWatch(self._execution.activity, self._take_snapshots, self._on_changes)
        jobs = Jobs(Invocation.__call__ if self._keeps_result else None)
        try:
            with jobs:
                result = await self._attempt()
            has_succeeded = True
        finally:
            if running := jobs.unfinished(has_succeeded=has_succeeded):
                jobs_finished = start_task(wait_for_jobs(running), Context())
                if not has_succeeded:
                    jobs_finished.add_done_callback(lambda _: self._end_watch(watch, is_done=False))
                self._execution.track_overdue(jobs_finished, self.step.name)
            if has_succeeded or not running:
                self._end_watch(watch, is_done=has_succeeded)
        if self._keeps_result and (task := asyncio.current_task()) and task.cancelling():
            try:
                self.late_result = to_stored(result, "the result", self._returns)
            except NotStorable:
                self._execution.unusable_results.lost.add(self.step.id)
        return result

    def _take_snapshots(self) -> list[Snapshot]:
        """Snapshot everything that the function can reach, reusing the undo's snapshot if it is current."""
        saved, shared_objects = self._snapshot, SharedObjects(self._execution.function, self.function)
        reused = [saved] if saved is not None and (self._is_snapshot_current or not saved.changed()) else []
        self._is_snapshot_current = False
        values = [self.function, *(() if reused else self._arguments)]
        for each in reused:
            values += [
                *each.unrecorded.values(),
                *(large.unrecorded for large in each.large if large.unrecorded),
            ]
        snapshot = Snapshot(values, shared_objects, self._execution.snapshots, is_deep=True)
        self.opaque |= snapshot.unrecorded
        self.opaque_in_large |= dict.fromkeys(large for large in snapshot.large if large.unrecorded)
        return [*reused, snapshot]

    def _on_changes(self, snapshot: Snapshot, changed: dict[int, object], is_certain: bool) -> None:
        if not is_certain or self._execution.journal.is_closed:
            self.opaque |= changed
        elif not self._change and (local := self._filter_workflow_local(snapshot, {*changed})):
            kind = type(next(value for key, value in changed.items() if key in local))
            self._change = "a variable" if kind is CellType else f"an object ({kind.__name__})"

    def _filter_workflow_local(self, snapshot: Snapshot, changed: set[int]) -> set[int]:
        """Return the ids of the changed objects that a replay recreates."""
        workflow, steps = self._execution.function, [self.function]
        if arguments := changed.intersection(map(id, self._execution.arguments)):
            return arguments  # even if the step also stored them in shared state
        if local := changed - find_shared(changed, [workflow], steps, QUICK_SEARCH_VISITS_MAX):
            paths = snapshot.with_ancestors(local)  # the step may have moved them out of shared state
            local &= snapshot.reachable_via(paths - find_shared(paths, [workflow, other_roots()], steps))
        return local

    def _end_watch(self, watch: MutationWatch | None, *, is_done: bool) -> None:
        if watch is not None:
            watch.end()
        if self._change:
            unusable = self._execution.unusable_results
            unusable.changed.add(self.step.id)
            self._execution.halt(unusable.mutation_error(self.step, self._change, is_done=is_done))

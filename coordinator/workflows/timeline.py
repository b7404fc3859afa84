"""Presents the steps of a workflow as calls and attempts, the form in which all transactions are shown."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from coordinator.transaction import Attempt, Branch, Call, CallStatus, Result, Transaction
from coordinator.workflows.story import State, Step
from quorumlog._protocol.redaction import MASK


def with_steps(
    workflow: Transaction, steps: Sequence[Step], timeline: Sequence[Attempt], *, is_hidden: bool
) -> tuple[Transaction, list[Attempt]]:
    """Return a workflow as if the coordinator had called its steps, and its timeline with their attempts.

    A step that has neither ended nor failed is left out.
    """
    calls, attempts = dict(workflow.calls), [*timeline]
    urls: dict[str, dict[str, str]] = {}
    for step in steps:
        own = [*_attempts(step, is_hidden=is_hidden)]
        if own:
            ops = urls.setdefault(step.key.branch_id, {"compensate": step.undo} if step.undo else {})
            ops[step.key.op] = step.name or ("sleep" if step.type == "sleep" else "")
            calls[step.key] = _call(step, own[-1].result)
            attempts += own
    branches = [*workflow.branches, *(Branch(branch_id, urls[branch_id]) for branch_id in sorted(urls))]
    attempts.sort(key=lambda attempt: attempt.started_unix_ms)
    numbered = [replace(attempt, number=number) for number, attempt in enumerate(attempts, 1)]
    return replace(workflow, calls=calls, branches=branches), numbered


def _call(step: Step, last_result: Result) -> Call:
    attempts = max(step.attempt_count, 1)
    if step.state.is_open or step.state is State.CANCELLED:
        return Call(attempts=attempts, failures=step.failure_count, last_result=last_result)
    status = CallStatus.FAILED if step.state in (State.REFUSED, State.FAILED) else CallStatus.SUCCEED
    return Call(status, attempts, last_result=last_result, ended_unix_ms=step.ended)


def _attempts(step: Step, *, is_hidden: bool) -> Iterator[Attempt]:
    def attempt(worker: str, began: int, ended: int, result: Result, detail: str) -> Attempt:
        return Attempt(0, *step.key, worker, step.claim, began, max(ended - began, 0), result, detail=detail)

    for each in step.failures:
        detail = f"{each.error.rpartition(':')[2]}: {MASK if is_hidden else each.message}"
        failed = attempt(each.worker, each.began_unix_ms, each.ended_unix_ms, _result_of(each.error), detail)
        yield replace(failed, retry_unix_ms=each.retry_unix_ms)
    began, reason = step.last_began or step.began, MASK if is_hidden else step.reason
    if step.state in (State.DONE, State.TIMED_OUT):
        detail = step.type if step.state is State.DONE else f"the {step.type} did not come in time"
        yield attempt(step.worker, began, step.ended, Result.DONE, detail)
    elif step.state is State.REFUSED:
        yield attempt(step.worker, began, step.ended, Result.REFUSED, reason)
    elif step.state is State.FAILED and step.failure_count < step.attempts:  # a worker died in an attempt
        if not step.failures or step.failures[-1].began_unix_ms != began:
            yield attempt(step.worker, began, step.ended, _result_of(step.error), reason)


def _result_of(error: str) -> Result:
    return Result.TIMEOUT if error == "builtins:TimeoutError" else Result.BAD_ANSWER

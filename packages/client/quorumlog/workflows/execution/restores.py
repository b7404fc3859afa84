"""Checks a workflow that was restored from a backup against its barriers, and guards its rollback.

A barrier is the record of executed steps in a service's database. Those databases were not restored with the
cluster, so they show whether a step in the journal is still committed. Messages, cancellations and points of
no return that came after the backup are lost, so a rollback needs an operator's consent. `Held` halts the
workflow until an operator acts. The reasons are defined in `_protocol/holds.py`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from contextvars import Context
from functools import partial
from itertools import count
from typing import Final, Literal

from ..._protocol.backoff import backoff_s
from ..._protocol.entries import Entry
from ..._protocol.hints import tx_command
from ..._protocol.holds import CONTRADICTED, RESENT, UNCHECKED, resent_reason
from ..._protocol.refusals import Refusal
from ..._protocol.state import ROLLBACK
from ...errors import Refused
from ..introspection.tasks import start_task
from ..replay.identity import describe_step
from ..signals import Held
from .operator_actions import release_command, rollback_hold_error
from .state import ExecutionState

type _State = Literal["done", "undone", "missing"]

LOOKUP_TIMEOUT_S: Final = 30.0
FIRST_STEP_TIMEOUT_S: Final = 5.0
_FINDINGS: Final = {
    "done": "was undone, but its database has no record of the undo",
    "undone": "was undone after the backup",
    "missing": "was done, but its database has no record of it",
}


async def check_barriers(execution: ExecutionState, undone: Container[str]) -> None:
    """Verify each successful step against its barrier, and discover steps that the journal has lost.

    This has no side effects. Raises Held.
    """
    replay, unchecked = execution.replay, None
    # The first step may identify a database to query. A function in a thread may not have reached it yet.
    if RESENT in execution.holds:
        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_STEP_TIMEOUT_S):
                await execution.until(lambda: bool(replay.operations) or not execution.tasks)
    for operation in [*replay.operations.values()]:
        step = operation.twin or replay.outcomes.get(operation.id, (0, operation.entry))[1]
        if not (operation.work and operation.work.look_up):
            continue
        is_done = step.kind == "done" and (step.id, "action") not in execution.actions.completions
        if step.type == "post" and not step.has_barrier:  # querying it could repeat the effect
            unchecked = unchecked or (step if is_done and step.undo else None)
            continue
        call = partial(_call_barrier, operation.work.look_up, operation.context or Context())
        state = await _query(execution, step, partial(execution.lost_steps.look_up, operation, call))
        if not is_done:
            continue
        if step.id in undone:
            is_wrong = state == "done" and (step.id, "compensate") not in execution.actions.completions
        else:
            is_wrong = state == "missing" or (state == "undone" and not replay.has_rollback)
            if state == "undone":  # the original cluster was also rolling back
                execution.holds.discard(ROLLBACK)
        if is_wrong:
            raise _contradiction_error(execution, step, state)
    if unchecked and not replay.has_rollback:
        raise Held(
            f"{UNCHECKED}: {describe_step(unchecked)}, may have been undone after the backup, and its"
            " participant cannot be asked. If the step still stands, run"
            f" `{release_command(execution.gid)}`"
        )


def check_refusal(execution: ExecutionState, step: Entry, refusal: Refusal) -> None:
    """Raise Held if a barrier refuses a step because the original cluster undid it."""
    if step.type in ("transaction", "post") and refusal.is_compensated:
        check_rollback(execution, f"{describe_step(step)}, {_FINDINGS['undone']}, so its barrier refuses it")


def check_rollback(execution: ExecutionState, reason: str) -> None:
    """Raise Held if a rollback needs an operator's consent."""
    execution.lost_steps.check_rollback()
    if ROLLBACK in execution.holds:
        raise rollback_hold_error(execution.gid, f"The reason for the rollback: {reason}")


async def _query(execution: ExecutionState, step: Entry, look_up: Callable[[], Awaitable[object]]) -> _State:
    """Return a step's state according to its barrier. Failures are retried like the step's own."""
    for failures in count(1):
        try:
            await look_up()
            break
        except Exception as error:
            if isinstance(error, Refused):
                refusal = Refusal.parse(str(error))
                if refusal.is_compensated or refusal.has_no_record or step.kind != "done":
                    return "undone" if refusal.is_compensated else "missing"
            if failures >= execution.attempts_max:
                execution.health.flag(
                    UNCHECKED,
                    f"{UNCHECKED}: the barrier lookup for {describe_step(step)}, failed with"
                    f" {type(error).__name__}, and is being retried. To skip the check, run"
                    f" `{release_command(execution.gid)}`",
                )
        await asyncio.sleep(backoff_s(failures - 1, first_s=0.5, max_s=10))
    return "done"


async def _call_barrier(look_up: Callable[[], Awaitable[object]], context: Context) -> None:
    """Run one lookup in a separate task, since a call in a thread would swallow a cancellation."""

    async def call() -> None:
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            await look_up()

    task = start_task(call(), context.copy())
    task.add_done_callback(lambda _: task.cancelled() or task.exception())  # mark any error as retrieved
    try:
        await asyncio.wait([task])
    finally:
        task.cancel()
    task.result()


def resent_hold_error(execution: ExecutionState) -> Held:
    return Held(resent_reason(execution.gid, execution.lost_steps.describe()))


def _contradiction_error(execution: ExecutionState, step: Entry, state: _State) -> Held:
    """Return the error for a barrier that contradicts the journal.

    The message suggests a rollback only if the step was undone. Otherwise a rollback would compensate a step
    that is missing from its database, or skip a compensation that the database lost.
    """
    end = tx_command("rollback" if state == "undone" else "stop", execution.gid, options="--reason TEXT")
    return Held(
        f"{CONTRADICTED}: {describe_step(step)}, {_FINDINGS[state]}.{execution.lost_steps.describe()}"
        f" Run `{end}`. Or correct the data, and run `{release_command(execution.gid)}`"
    )

"""Explains a transaction to operators: its status, what comes next, who has to act, and what to do.

The web page and `quorumlog tx` only display the result, which is the OpenAPI schema `Explanation`.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import replace
from typing import Final, NamedTuple

from coordinator.clashes import Clash
from coordinator.coordinator import why_irreversible
from coordinator.models import MODELS
from coordinator.models.message import CHECK_BACKS
from coordinator.models.workflow import NEVER
from coordinator.participants.reports import Participant
from coordinator.participants.target import address_of
from coordinator.reasons import Reason
from coordinator.runtime import State
from coordinator.storage.workflows import RunState
from coordinator.transaction import (
    ROLLBACK_OPS,
    Attempt,
    Call,
    CallKey,
    CallStatus,
    Result,
    Status,
    Transaction,
)
from coordinator.workflows.responses import Location
from quorumlog._protocol.hints import tx_command
from quorumlog._protocol.holds import DIFFERS, REASONS_AFTER_RESTORE, SENT_AGAIN
from quorumlog._protocol.missing_records import ANSWERS, Question
from quorumlog._protocol.redaction import redact_url

_FOLLOW_UPS: Final = ("then", "instead")
_LISTED_CALLS_MAX: Final = 5
"""The maximum number of calls listed in one sentence."""
_RETRY_HINT: Final = "Once it works, a retry skips the backoff."
_ROLLBACK_SUMMARIES: Final = {
    "tcc": "every reservation was cancelled",
    "xa": "every database has rolled back",
    "msg": "its initiator aborted it, and nothing was sent",
}

SKIPPED: Final = "skipped"
DONE_BY_HAND: Final = "done by hand"
SKIPPED_OR_DONE: Final = "skipped or done by hand"
"""The state of a repaired call if the kind of repair is unknown. For some operations only the timeline
records which repair it was, and long timelines drop entries."""

_REPAIRS: Final = {"skip": SKIPPED, "done": DONE_BY_HAND}
_PHASE_ONE_STATES: Final = {"tcc": "reserved", "xa": "prepared, with its locks"}
"""The state of a branch before the decision."""


class Next(NamedTuple):
    """A sentence that describes the transaction's next event. If `unix_ms` is set, it is shown after the
    text."""

    text: str
    unix_ms: int = 0


class Advice(NamedTuple):
    """Who has to act on a transaction, and what they should do."""

    who_acts: str
    what_to_do: str = ""
    """Empty if no action is needed, or if the reason for attention already describes it."""


class Situation(NamedTuple):
    """A transaction, with the coordinator's runtime information about it."""

    transaction: Transaction
    attention: str
    reason: Reason
    """The stored reason for attention. There is none if it follows from failing calls."""
    participant: Participant | None
    """The participant that the transaction is waiting for."""
    location: Location | None
    obstacle: str | None
    now: int
    """The time of the coordinator's clock."""
    to_unix_ms: Callable[[int], int]

    def unix_ms(self, at: int) -> int:
        return self.to_unix_ms(at) if at < NEVER else 0


def obstacle(state: State) -> str | None:
    """Return the condition that blocks all transactions, or None."""
    if state.is_paused:
        return "the coordinator is paused after a restore, until `quorumlog tx resume`"
    if not state.executor[0] and state.unfinished:
        return "no node is executing transactions; one will take over when the cluster has a leader"
    return None


# --- what has happened --------------------------------------------------------------------------------------


def progress(situation: Situation, steps: Sequence[Step]) -> str:
    """Describe a transaction's progress. `steps` comes from `relevant_steps`."""
    transaction = situation.transaction
    skipped = {step.key.branch_id for step in steps if step.state == SKIPPED and not step.is_rollback}
    # The compensation of a skipped action was never due.
    states = Counter(step.state for step in steps if not (step.is_rollback and step.key.branch_id in skipped))
    if transaction.is_stopped:
        return "an operator stopped it, and its completed steps were not compensated"
    omitted = [
        f"{states[state]} call{'s were' if states[state] > 1 else ' was'} {state}"
        for state in (SKIPPED, SKIPPED_OR_DONE)
        if states[state]
    ]
    if not transaction.status.is_final:
        return "; ".join([_progress_so_far(situation, steps), *omitted])
    is_clean = transaction.status is Status.FAILED and not transaction.may_be_committed
    return "; ".join(omitted) or (_ROLLBACK_SUMMARIES.get(transaction.model, "") if is_clean else "")


def _progress_so_far(situation: Situation, steps: Sequence[Step]) -> str:
    transaction, location = situation.transaction, situation.location
    is_rollback = transaction.status is Status.ABORTING
    counted_steps = [step for step in steps if step.is_rollback == is_rollback and step.state != SKIPPED]
    counted_steps = [step for step in counted_steps if step.key.op not in (*_FOLLOW_UPS, "msg")]
    done = sum(step.call.status is CallStatus.SUCCEED for step in counted_steps)
    if is_rollback:
        undone = f"{done} of {len(counted_steps)} steps undone"
        return f"being rolled back, {undone}" if situation.attention else undone
    if transaction.model == "workflow":  # its number of steps is not known in advance
        state = f"{location.state}, " if location and location.state is not RunState.RUNNING else ""
        return f"{state}{done} step{'s' if done != 1 else ''} done"
    if transaction.status is Status.PREPARED:
        return "begun, and not decided yet"
    if transaction.is_decided:
        return "decided, and follow-up calls are in progress"
    return f"{done} of {len(counted_steps)} steps done"


def committed(transaction: Transaction, steps: Sequence[Step] = ()) -> str | None:
    """Describe the work that remains after a rollback or stop; None if neither happened. `steps` comes from
    `all_steps`."""
    if transaction.status not in (Status.ABORTING, Status.FAILED):
        return None
    if transaction.may_be_committed:
        names = [*_suspects(transaction, steps)]
        which = f", such as {_listed(names)}" if names else ""
        undone = {step.key.branch_id for step in steps if step.is_rollback and step.call.has_run}
        is_clean = all(step.key.branch_id in undone for step in steps)
        if steps and is_clean and transaction.model == "workflow":
            which = ", although the steps in its history are undone"
        return f"some work may be committed{which}: do not repeat it under a new id"
    return "nothing: it is safe to repeat the work under a new id"


def warnings(
    transaction: Transaction, timeline: Sequence[Attempt], of_steps: Iterable[tuple[str, Clash]]
) -> list[str]:
    """Describe the work done by hand that is, or may be, a duplicate."""
    clashes = [(str(key), call.clash) for key, call in transaction.calls.items() if call.clash]
    noted: dict[tuple[str, Clash] | None, None] = {}
    for entry in (entry for entry in timeline if not entry.branch_id):
        noted[Clash.from_note(entry.op)] = None
        noted.pop((entry.op.removeprefix("done "), Clash.TOO_EARLY), None)  # it was marked when it was due
    return [
        clash.describe(call) for call, clash in dict.fromkeys([*clashes, *of_steps, *filter(None, noted)])
    ]


def _suspects(transaction: Transaction, steps: Sequence[Step]) -> Iterator[str]:
    """Name the steps whose work may remain: those not compensated, even if an operator has skipped them."""
    uncompensated = {step.key for step, _ in uncompensated_steps(transaction, steps)}
    skipped = {step.key.branch_id for step in steps if step.state == SKIPPED}
    harmless = {branch.branch_id for branch in transaction.branches if branch.is_check}
    for step in steps:
        branch_id = step.key.branch_id
        was_skipped = branch_id in skipped and step.call.was_made and not step.is_rollback
        if (step.key in uncompensated or was_skipped) and branch_id not in harmless:
            name = f"{branch_id} {step.url}" if transaction.model == "workflow" else step.key
            yield f"{name} ({step.state})"


def _listed(calls: Sequence[str]) -> str:
    more = f" and {len(calls) - _LISTED_CALLS_MAX} more" if len(calls) > _LISTED_CALLS_MAX else ""
    return ", ".join(calls[:_LISTED_CALLS_MAX]) + more


def failing_call(transaction: Transaction, calls: Sequence[CallKey]) -> CallKey | None:
    """Return the call with the most consecutive failures; None if no call is failing."""
    failing = [key for key in calls if transaction.call(key).failures]
    return max(failing, key=lambda key: transaction.call(key).failures, default=None)


def why_no_rollback(situation: Situation) -> str | None:
    """Return why an operator cannot roll the transaction back, or None if a rollback is possible."""
    transaction, location = situation.transaction, situation.location
    if transaction.status.is_final:
        return "it has ended already"
    if transaction.status is Status.ABORTING:
        return "it is being rolled back already"
    why = "it is past its point of no return" if location and location.is_irreversible else None
    why = why or why_irreversible(transaction)
    return why and f"it cannot be rolled back: {why}"


# --- what comes next ----------------------------------------------------------------------------------------


def awaited_calls(transaction: Transaction, at: int) -> Sequence[CallKey]:
    """Return the calls that a transaction will be waiting for at time `at`, if no response arrives first."""
    if transaction.status.is_final:
        return ()
    return MODELS[transaction.model].next_calls(_project_state(transaction, at), at)


def next_attempts(situation: Situation, awaited: Sequence[CallKey]) -> dict[CallKey, int]:
    """Return the next attempt time of each awaited call, except calls in flight or preempted by a timeout."""
    transaction, timeout = situation.transaction, _timeout(situation)
    calls = {key: transaction.call(key) for key in awaited}
    return {
        key: call.retry_at for key, call in calls.items() if not call.is_running and call.retry_at < timeout
    }


def _project_state(transaction: Transaction, at: int) -> Transaction:
    """Return a copy of the transaction as the executor would see it at time `at`. The stored state may not
    yet reflect a timeout."""
    calls = {key: call if call.has_run else copy(call) for key, call in transaction.calls.items()}
    later = replace(transaction, calls=calls)
    MODELS[later.model].advance(later, at)
    return later


def _timeout(situation: Situation) -> int:
    """Return when a transaction will time out and roll back, or NEVER."""
    transaction = situation.transaction
    deadline = MODELS[transaction.model].deadline(transaction, situation.now)
    if deadline is None or deadline <= situation.now or transaction.status is Status.ABORTING:
        return NEVER
    is_rolled_back = _project_state(transaction, deadline).status in (Status.ABORTING, Status.FAILED)
    return deadline if is_rolled_back else NEVER


def next_event(situation: Situation, awaited: Sequence[CallKey]) -> Next:
    transaction, participant = situation.transaction, situation.participant
    if transaction.status.is_final:
        return Next("nothing: it has finished")
    if situation.obstacle:
        return Next(f"nothing: {situation.obstacle}")
    if situation.location:
        return Next(_next_workflow_event(situation, situation.location))
    if situation.reason.refusal.is_id_reused:
        return Next("waits for an operator")
    if running := [str(key) for key in transaction.running() if not transaction.call(key).is_write_ahead]:
        return Next(f"waits for a response from {_listed(running)}")
    if not awaited:
        return _next_without_call(situation)
    attempts = next_attempts(situation, awaited)
    if not attempts and (timeout := situation.unix_ms(_timeout(situation))):
        return Next("times out, and is rolled back", timeout)
    if participant and not any(at > situation.now for at in attempts.values()):
        if not participant.paused_until_unix_ms:
            return Next("continues when it leaves the queue")
        text = "continues when the participant recovers; its circuit breaker allows a probe"
        return Next(text, participant.paused_until_unix_ms)
    first = min(attempts or awaited, key=lambda key: transaction.call(key).retry_at)
    call = transaction.call(first)
    verb = "retries" if call.last_result else "calls"
    return Next(f"{verb} {first}", situation.unix_ms(call.retry_at or situation.now))


def _next_without_call(situation: Situation) -> Next:
    transaction = situation.transaction
    deadline = situation.unix_ms(MODELS[transaction.model].deadline(transaction, situation.now) or 0)
    if transaction.model == "workflow":  # run by a DTM client, since our workflows have a location
        return Next("runs in its service" + (", which is called back" if deadline else ""), deadline)
    if transaction.status is Status.PREPARED:
        on_timeout = "asks it" if transaction.model == "msg" else "times out"
        return Next(f"waits for its initiator to submit or abort, and {on_timeout}", deadline)
    if transaction.model == "msg" and deadline:
        return Next("is sent after its delay,", deadline)
    return Next("continues", situation.unix_ms(situation.now))


def _next_workflow_event(situation: Situation, location: Location) -> str:
    phrase = situation.reason.phrase
    if phrase in REASONS_AFTER_RESTORE:
        return "held after a restore, until an operator decides"
    if situation.transaction.questions():
        return "waits for `quorumlog tx answer`"
    command = "accept" if phrase in (DIFFERS, SENT_AGAIN) else "retry"
    match location.waits_for:
        case "operator":
            other = "stop" if why_no_rollback(situation) else "rollback"
            other = "release" if phrase == SENT_AGAIN else other
            return f"waits for `quorumlog tx {command}` or `tx {other}`"
        case "turn":
            return "queued behind the concurrency or rate limit of its function"
        case "lock":
            return f"waits for a lock, behind {', '.join(location.blocked_by)}"
        case "wait":
            return "suspended until its timer, event, message or child wakes it"
    if location.state is RunState.HALTED:
        return f"resumes when a fix is deployed, or after `quorumlog tx {command}`"
    if not location.process:
        return f"resumes when a worker of {location.service} can run it"
    return f"runs in worker {location.process} of {location.service}" + (
        location.host and f", on {location.host}"
    )


# --- who has to act -----------------------------------------------------------------------------------------


def advice(situation: Situation, awaited: Sequence[CallKey], expected: str) -> Advice:
    """Return who has to act, and how. `expected` names the event or message that a workflow is waiting for,
    if any, such as "event approval"."""
    transaction, participant = situation.transaction, situation.participant
    if transaction.status.is_final:
        return Advice("nobody")
    if situation.obstacle:
        return Advice("an operator of the cluster")
    if questions := transaction.questions():
        return _advice_for_question(transaction.gid, questions[0])
    if situation.location:
        return _advice_for_workflow(situation, situation.location, expected)
    failing = failing_call(transaction, awaited)
    if situation.attention:
        return _advice_for_calls(situation, failing or next(iter(awaited), None))
    if transaction.model == "workflow":
        return Advice("nobody: the service continues automatically")
    if transaction.status is Status.PREPARED:
        return Advice("its initiator, the application that began it")
    yet = " yet" if failing or (participant and participant.failing_since_unix_ms) else ""
    return Advice(f"nobody{yet}: the coordinator continues automatically")


def _advice_for_question(gid: str, question: Question) -> Advice:
    options = f"--question {question.id} --reason TEXT"
    run, skip = (
        tx_command("answer", gid, f"{question.step}/compensate", answer, options=options)
        for answer in ANSWERS
    )
    return Advice(
        "an operator, after checking the participant's data",
        f"If the work that it undoes is in effect: `{run}`. If there is nothing to undo: `{skip}`.",
    )


def _advice_for_calls(situation: Situation, blocking_call: CallKey | None) -> Advice:
    transaction, participant = situation.transaction, situation.participant
    refusal = situation.reason.refusal
    if refusal.is_conflict:
        return Advice("an operator: no retry can resolve the conflict")
    if refusal.is_id_reused:
        return Advice("an operator: no retry can make the participant do the work")
    if refusal.is_lost_branch:
        return Advice("whoever runs the participant's database: no retry can bring the branch back")
    if blocking_call is None:
        return Advice("an operator")
    url = transaction.url(blocking_call)
    if participant and participant.failing_since_unix_ms and not transaction.attention():
        url = participant.address
    address = address_of(url) or redact_url(url)
    if transaction.call(blocking_call).last_result is Result.FORBIDDEN:
        rule = f"Start all nodes with a --participant-allow rule for {address}."
        return Advice("an operator of the cluster", rule)
    return _repair_advice(address)


def _repair_advice(address: str) -> Advice:
    return Advice(f"whoever runs {address}", f"Repair {address}. {_RETRY_HINT}")


def _advice_for_workflow(situation: Situation, location: Location, expected: str) -> Advice:
    owner = f"whoever runs the service {location.service}"
    if situation.reason.phrase:
        return Advice("an operator: see the reason for attention")
    if location.waits_for == "operator":
        return Advice("an operator, after checking what the service has done")
    if location.state is RunState.HALTED and situation.reason.reads_lost_part:
        return Advice(
            owner, "If you correct the step, run `tx rerun` first. A deploy alone may roll it back."
        )
    if location.state is RunState.HALTED:
        return Advice(owner, f"Deploy a fix to {location.service}, which resumes it.")
    if not (situation.attention and location.process):
        if situation.attention or not (location.process or location.waits_for):
            return Advice("an operator" if location.waits_for == "lock" else owner)
        return Advice(
            f"whoever sends the {expected}" if expected else "nobody: the service continues automatically"
        )
    if (failing := situation.reason.failing_step) is None:
        return Advice(owner)
    step = failing.name
    if address := address_of(step.replace("***@", "")):
        return _repair_advice(address)
    return Advice(
        f"whoever can repair the step {step}",
        f"Find the cause in the errors of {step}: its code, or something that it calls. {_RETRY_HINT}",
    )


class Step(NamedTuple):
    """A call of a transaction, with its state in words."""

    key: CallKey
    url: str
    """Without credentials. For a workflow, it is the name of the step."""
    call: Call
    state: str

    @property
    def is_rollback(self) -> bool:
        return self.key.op in ROLLBACK_OPS


def all_steps(transaction: Transaction, timeline: Sequence[Attempt], due: Collection[CallKey]) -> list[Step]:
    """Return the forward calls, followed by the compensations in reverse order. A check-back is listed only
    if it was made or is `due`."""
    repairs = {entry.op for entry in timeline if not entry.branch_id}
    keys = [CallKey(branch.branch_id, op) for branch in transaction.branches for op in branch.urls]
    ordered = [
        *(key for key in CHECK_BACKS if key in transaction.calls or key in due),
        *(key for key in keys if key.op not in ROLLBACK_OPS),
        *(key for key in reversed(keys) if key.op in ROLLBACK_OPS),
    ]
    return [
        Step(
            key,
            redact_url(transaction.url(key)),
            transaction.call(key),
            _step_state(transaction, key, repairs),
        )
        for key in ordered
    ]


def _step_state(transaction: Transaction, key: CallKey, repairs: set[str]) -> str:
    """Describe the state of a call. `repairs` are the actions of operators in the timeline, such as "skip
    01/action"."""
    call = transaction.call(key)
    if call.status is CallStatus.SUCCEED:
        recorded = (state for how, state in _REPAIRS.items() if f"{how} {key}" in repairs)
        return _REPAIRS.get(call.repair) or next(recorded, "") or _completed_state(transaction, key)
    if call.status is CallStatus.FAILED and call.last_result is Result.REFUSED:
        return "refused"
    if call.is_running and not transaction.status.is_final:
        return "may have been called" if call.is_write_ahead else "called, no answer yet"
    if not call.attempts:
        return "never called" if transaction.status.is_final else "not called yet"
    result = call.last_result or "no answer"
    is_abandoned = transaction.status is Status.ABORTING and key.op not in ROLLBACK_OPS
    if call.status is CallStatus.FAILED or transaction.status.is_final or is_abandoned:
        return f"given up: {result}"
    return f"{result}, {call.failures} in a row" if call.failures else str(result)


def _completed_state(transaction: Transaction, key: CallKey) -> str:
    """Return the state of a completed call, inferring whether an operator repaired it."""
    call = transaction.call(key)
    if call.has_run:
        return "done"
    if not call.ended_unix_ms:
        return "nothing to call"
    if key.op == "action":
        undo = transaction.call(CallKey(key.branch_id, "compensate"))
        return SKIPPED if undo.ended_unix_ms == call.ended_unix_ms and not undo.has_run else DONE_BY_HAND
    if call.last_result is Result.REFUSED:  # a barrier detected id reuse
        return "refused"
    return SKIPPED if key.op in ROLLBACK_OPS else SKIPPED_OR_DONE


def relevant_steps(transaction: Transaction, steps: Sequence[Step]) -> list[Step]:
    """Omit calls that were not made and are not expected to be, and empty compensations."""
    is_rollback = transaction.status in (Status.ABORTING, Status.FAILED) and transaction.model != "msg"
    needed = uncompensated_steps(transaction, steps)
    branches = {step.key.branch_id for step, _ in needed}

    def is_relevant(step: Step) -> bool:
        if step.is_rollback and not step.url and transaction.model != "workflow":
            return False
        if step.call.attempts or step.call.status is not CallStatus.PREPARED:
            return True
        if not step.is_rollback:
            return not is_rollback
        action = transaction.call(CallKey(step.key.branch_id, "action"))
        is_refused = transaction.model == "saga" and action.status is CallStatus.FAILED
        return is_rollback and (step.key.branch_id in branches or is_refused)

    return [*filter(is_relevant, steps)]


def uncompensated_steps(transaction: Transaction, steps: Sequence[Step]) -> Iterator[tuple[Step, str]]:
    """Yield the steps that would stay uncompensated if the transaction ended now, each with its state."""
    compensations: Mapping[str, Step] = {
        step.key.branch_id: step
        for step in steps
        if step.is_rollback and step.url and step.call.status is CallStatus.SUCCEED
    }
    for step in steps:
        undo = compensations.get(step.key.branch_id)
        if step.is_rollback or step.state == SKIPPED or (undo and undo.call.has_run):
            continue
        if step.call.status is CallStatus.SUCCEED:
            yield step, step.state
        elif step.call.status is CallStatus.PREPARED and step.call.attempts:
            yield step, "called, perhaps done"
        elif transaction.model in _PHASE_ONE_STATES:
            yield step, _PHASE_ONE_STATES[transaction.model]


def pending_compensations(transaction: Transaction, steps: Sequence[Step]) -> list[Step]:
    """Return the compensations that a rollback has yet to call."""
    branches = {step.key.branch_id for step, _ in uncompensated_steps(transaction, steps)}
    return [
        step
        for step in steps
        if step.is_rollback and step.key.branch_id in branches and step.call.status is CallStatus.PREPARED
    ]

"""Renders transactions as JSON, in DTM's format and in our own.

Both formats list all calls in DTM's order, including calls not yet made. Ours lists a message's check-back
(the query whether its sender has committed) first, once it has been made.

Both mask credentials. No client needs them, since only the coordinator makes the calls.
"""

import json
from base64 import b64encode
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from coordinator.api import explanations, offers
from coordinator.api.explanations import Situation
from coordinator.clashes import Clash
from coordinator.coordinator import Coordinator, why_irreversible
from coordinator.models.message import CHECK_BACKS
from coordinator.models.workflow import NEVER
from coordinator.operations import repairs
from coordinator.participants.reports import Participant, by_service
from coordinator.reasons import Reason
from coordinator.runtime import State
from coordinator.scope import Scope
from coordinator.storage.topics import Topic
from coordinator.storage.workflows import Step
from coordinator.transaction import Attempt, Branch, Call, CallKey, CallStatus, Options, Status, Transaction
from quorumlog._protocol.payloads import Payload, as_bytes, as_text
from quorumlog._protocol.redaction import MASK, redact, redact_fields, redact_json, redact_url

type Json = dict[str, object]

VALUE_CHARACTERS_MAX: Final = 2_000
"""Values in a list of steps are truncated to this length. 1,000 full results could take 400 MB."""
HIDDEN_REASON: Final = "its last calls have failed"
"""Replaces a participant's last error, which may contain its response to another service."""


def rfc3339(unix_ms: int) -> str | None:
    """Format a time in UTC. Return None for 0."""
    if not unix_ms:
        return None
    seconds, ms = divmod(unix_ms, 1000)
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{ms:03d}Z"


class _Row(NamedTuple):
    key: CallKey
    url: str
    payload: Payload
    call: Call


def _rows(transaction: Transaction) -> Iterator[_Row]:
    for branch in transaction.branches:
        for op, url in branch.urls.items():
            key = CallKey(branch.branch_id, op)
            shown = redact_url(transaction.redirects.get(key, url))
            yield _Row(key, shown, branch.payload, transaction.call(key))


# --- DTM's format -------------------------------------------------------------------------------------------


def dtm_transaction(transaction: Transaction, due_unix_ms: int) -> Json:
    """Render a transaction in DTM's format, omitting empty fields."""
    finished = rfc3339(transaction.finished_unix_ms)
    pause_ms = 0 if transaction.status.is_final else due_unix_ms - transaction.updated_unix_ms
    fields = {
        "gid": transaction.gid,
        "trans_type": transaction.model,
        "status": transaction.status.value,
        "query_prepared": redact_url(transaction.query_prepared),
        "protocol": transaction.protocol or "http",
        "finish_time": finished if transaction.status is Status.SUCCEED else None,
        "rollback_time": finished if transaction.status is Status.FAILED else None,
        "rollback_reason": transaction.redact(transaction.rollback_reason),
        "stopped": transaction.is_stopped,
        "options": json.dumps(_dtm_options(transaction.options), separators=(",", ":")),
        "custom_data": transaction.custom_data,
        "next_cron_interval": pause_ms // 1000 if pause_ms > 0 else 0,
        "next_cron_time": rfc3339(due_unix_ms) if pause_ms > 0 else None,
    }
    return {
        "id": transaction.created_unix_ms,
        "create_time": rfc3339(transaction.created_unix_ms),
        "update_time": rfc3339(transaction.updated_unix_ms or transaction.created_unix_ms),
        **{name: value for name, value in fields.items() if value},
        "concurrent": transaction.options.concurrent,
        "may_be_committed": transaction.may_be_committed,
    }


def _dtm_options(options: Options) -> Json:
    fields = {
        "wait_result": options.wait_result,
        "timeout_to_fail": options.timeout_to_fail_s,
        "request_timeout": options.request_timeout_s,
        "retry_interval": options.retry_interval_s,
        "branch_headers": dict.fromkeys(options.branch_headers, MASK),
        "retry_limit": options.retry_limit,
    }
    return {**{name: value for name, value in fields.items() if value}, "concurrent": options.concurrent}


def dtm_branches(transaction: Transaction) -> list[Json]:
    return _dtm_branches(transaction, _rows(transaction))


def dtm_steps(workflow: Transaction, steps: Iterable[Step]) -> list[Json]:
    rows = (
        _Row(key, "", outcome.data, Call(outcome.status, ended_unix_ms=outcome.ended_unix_ms))
        for key, outcome, *_ in steps
    )
    return _dtm_branches(workflow, rows)


def _dtm_branches(transaction: Transaction, calls: Iterable[_Row]) -> list[Json]:
    rows: list[Json] = []
    for number, (key, url, payload, call) in enumerate(calls, 1):
        ended = rfc3339(call.ended_unix_ms)
        fields = {
            "url": url,
            "bin_data": b64encode(as_bytes(payload)).decode(),
            "finish_time": ended if call.status is CallStatus.SUCCEED else None,
            "rollback_time": ended if call.status is CallStatus.FAILED else None,
        }
        row: Json = {
            "id": number,
            "create_time": rfc3339(transaction.created_unix_ms),
            "update_time": rfc3339(call.ended_unix_ms or transaction.created_unix_ms),
            "gid": transaction.gid,
            "branch_id": key.branch_id,
            "op": key.op,
            "status": call.status.value,
        }
        rows.append(row | {name: value for name, value in fields.items() if value})
    return rows


def dtm_topic(topic: Topic) -> Json:
    subscribers = [{"url": redact_url(url), "remark": redact(remark)} for url, remark in topic.urls.items()]
    return {"cat": "topics", "k": topic.name, "v": json.dumps(subscribers), "version": topic.version}


# --- our own format -----------------------------------------------------------------------------------------


def summary(transaction: Transaction, context: Context) -> Json:
    situation = _situation(transaction, context)
    awaited = explanations.awaited_calls(transaction, situation.now)
    return _summary(situation, context) | {"explanation": _explanation(situation, awaited)}


def _situation(transaction: Transaction, context: Context) -> Situation:
    return Situation(
        transaction,
        context.attention(transaction),
        context.reason(transaction),
        context.waits_for(transaction),
        context.location(transaction),
        explanations.obstacle(context.state()),
        context.now(),
        context.unix_ms,
    )


def _summary(situation: Situation, context: Context) -> Json:
    transaction = situation.transaction
    has_due = not transaction.status.is_final and transaction.due < NEVER
    participant, location = situation.participant, situation.location
    return {
        "gid": transaction.gid,
        "type": transaction.model,
        "status": transaction.status.value,
        "stage": str(context.stage(transaction)),
        "attention": situation.attention,
        "is_held": situation.reason.is_held,
        "is_blocked": bool(situation.attention) and not transaction.attention(),
        "failing_step": failing_step(situation.reason),
        "waits_for": None if participant is None else _participant(participant),
        "runs_in": None if location is None else location._asdict(),
        "tags": list(transaction.tags),
        "trace_id": transaction.trace.trace_id if transaction.trace else None,
        "created": rfc3339(transaction.created_unix_ms),
        "updated": rfc3339(transaction.updated_unix_ms),
        "finished": rfc3339(transaction.finished_unix_ms),
        "rollback_reason": transaction.redact(transaction.rollback_reason),
        "stopped": transaction.is_stopped,
        "may_be_committed": transaction.may_be_committed,
        "irreversible": "" if transaction.status.is_final else why_irreversible(transaction) or "",
        "attempts": transaction.attempts,
        "next_attempt": rfc3339(context.unix_ms(transaction.due if has_due else 0)),
    }


def failing_step(reason: Reason) -> Json | None:
    return step._asdict() if (step := reason.failing_step) else None


def _explanation(situation: Situation, awaited: Sequence[CallKey], expected: str = "") -> Json:
    transaction, failure = situation.transaction, ""
    if key := explanations.failing_call(transaction, awaited):
        call = transaction.call(key)
        failure = f"{key}: {call.last_result}, {call.failures} in a row"
    event = explanations.next_event(situation, awaited)
    return {
        "status": transaction.shown_status(needs_attention=bool(situation.attention)).value,
        "failure": failure,
        "next": event.text,
        "next_time": rfc3339(event.unix_ms),
        **explanations.advice(situation, awaited, expected)._asdict(),
        "committed": explanations.committed(transaction) or "",
        "no_rollback": explanations.why_no_rollback(situation) or "",
    }


def _explained_steps(
    situation: Situation,
    with_calls: Transaction,
    timeline: Sequence[Attempt],
    repairable: Collection[CallKey],
) -> Json:
    """Return the progress and the steps of a transaction."""

    def view(step: explanations.Step, state: str = "") -> Json:
        return {
            "name": str(step.key),
            "state": state or step.state,
            "attempts": step.call.attempts,
            "url": step.url,
            "can_repair": step.key in repairable,
        }

    steps = explanations.all_steps(with_calls, timeline, repairable)
    relevant = explanations.relevant_steps(with_calls, steps)
    uncompensated = explanations.uncompensated_steps(with_calls, steps)
    return {
        "progress": explanations.progress(situation, relevant),
        "committed": explanations.committed(with_calls, steps) or "",
        "steps": [*map(view, relevant)],
        "compensations": [*map(view, explanations.pending_compensations(with_calls, steps))],
        "left_standing": [view(step, state) for step, state in uncompensated],
    }


def details(
    transaction: Transaction,
    timeline: list[Attempt],
    context: Context,
    *,
    with_payloads: bool,
    with_calls: Transaction | None = None,
    expected: str = "",
    clashes: Iterable[tuple[str, Clash]] = (),
    more_actions: Iterable[str] = (),
) -> Json:
    """Return the detailed view of a transaction: its summary, explanation, calls and timeline.

    For a workflow, `with_calls` is a copy whose steps are represented as calls, `expected` names the
    event or message that the workflow is waiting for, `clashes` are those of its steps, and `more_actions`
    are those that its journal allows.
    """
    situation = _situation(transaction, context)
    awaited = dict.fromkeys(explanations.awaited_calls(transaction, situation.now))
    attempts = explanations.next_attempts(situation, [*awaited])
    repairable = dict.fromkeys(repairs.repairable(transaction, situation.now))
    actions = [*offers.for_any_model(situation, [*repairable]), *more_actions]
    transaction = with_calls or transaction
    rows = list(_rows(transaction))
    for key in reversed(CHECK_BACKS):
        if check_back := transaction.calls.get(key):
            rows.insert(0, _Row(key, redact_url(transaction.url(key)), "", check_back))
    calls = []
    for key, url, payload, call in rows:
        row: Json = {
            "branch": key.branch_id,
            "op": key.op,
            "url": url,
            "status": call.status.value,
            "attempts": call.attempts,
            "failures": call.failures,
            "running": call.is_running and not call.is_write_ahead,
            "last_result": call.last_result.value if call.last_result else None,
            "next_attempt": rfc3339(context.unix_ms(attempts.get(key, 0))),
            "ended": rfc3339(call.ended_unix_ms),
        }
        if with_payloads:
            row |= {"payload": as_text(payload), "is_binary": isinstance(payload, bytes)}
        calls.append(row)
    secrets = transaction.secrets()
    fields: Json = {
        **_summary(situation, context),
        "explanation": _explanation(situation, [*awaited], expected)
        | _explained_steps(situation, transaction, timeline, repairable)
        | {"warnings": explanations.warnings(transaction, timeline, clashes)},
        "actions": [] if context.state().is_paused else actions,
        "calls": calls,
        "timeline": [_attempt(attempt, secrets) for attempt in timeline],
    }
    return fields | (_request(transaction) if with_payloads else {})


def shown_payloads(transaction: Transaction, *, is_hidden: bool) -> Json:
    """Return the payloads for people to read: masked and shortened, as the values of a workflow are."""
    secrets = transaction.secrets()

    def view(branch: Branch) -> Json:
        payload = branch.payload
        text = (
            f"{len(payload)} bytes" if isinstance(payload, bytes) else redact(redact_json(payload), secrets)
        )
        is_truncated = len(text) > VALUE_CHARACTERS_MAX
        return {"branch": branch.branch_id, "value": text[:VALUE_CHARACTERS_MAX], "truncated": is_truncated}

    listed = [view(branch) for branch in transaction.branches if branch.payload and not is_hidden]
    return {"payloads": listed, "values_hidden": is_hidden}


def has_failing_step(details: Mapping[str, Any]) -> bool:
    """Return whether the result of `details` has a call that has failed, and will be made again."""
    op = "compensate" if details["status"] == Status.ABORTING else "action"
    calls = (call for call in details["calls"] if details["runs_in"] and call["op"] == op)
    has_failed = any(call["failures"] and call["status"] == CallStatus.PREPARED for call in calls)
    return has_failed or bool(details["explanation"]["failure"])


def _request(transaction: Transaction) -> Json:
    """Return the fields of the initiator's request other than its calls."""
    return {
        "custom_data": transaction.custom_data,
        "concurrent": transaction.options.concurrent,
        "protocol": transaction.protocol or "http",
        "check_backs": [branch.branch_id for branch in transaction.branches if branch.check_back],
    }


def _attempt(attempt: Attempt, secrets: list[str]) -> Json:
    return {
        "number": attempt.number,
        "branch": attempt.branch_id,
        "op": attempt.op,
        "node": attempt.node,
        "epoch": attempt.epoch,
        "started": rfc3339(attempt.started_unix_ms),
        "duration_ms": attempt.duration_ms,
        "result": attempt.result.value,
        "status_code": attempt.status_code,
        "detail": redact_fields(attempt.detail, secrets),
        "next_attempt": rfc3339(attempt.retry_unix_ms),
    }


def state(state: State, version: str, unreadable: Mapping[str, str]) -> Json:
    """Return the coordinator's state as JSON. `unreadable` maps the keys of corrupt records to their
    problems."""
    name, epoch = state.executor
    return {
        "node": state.node,
        "version": version,
        "is_paused": state.is_paused,
        "obstacle": explanations.obstacle(state) or "",
        "executor": {"node": name, "epoch": epoch} if name else None,
        "executors": [*state.executors],
        "unfinished": state.unfinished,
        "attention": state.attention,
        "participants": [_participant(participant) for participant in by_service(state.participants)],
        "unreadable": [{"key": key, "problem": problem} for key, problem in unreadable.items()],
    }


def _participant(participant: Participant) -> Json:
    return {
        "address": participant.address,
        "is_open": participant.is_open,
        "running": participant.running,
        "limit": participant.limit,
        "failures": participant.failures,
        "waiting": participant.waiting,
        "reason": redact(participant.reason),
        "failing_since": rfc3339(participant.failing_since_unix_ms),
        "paused_until": rfc3339(participant.paused_until_unix_ms),
    }


class ServiceView:
    """The coordinator's shared state, filtered for a token that is bound to a service."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self.unix_ms = coordinator.unix_ms
        self.now = coordinator.now
        self.state = coordinator.state
        self.location = coordinator.location
        self.stage = coordinator.stage
        self.reason = coordinator.reason

    def waits_for(self, transaction: Transaction) -> Participant | None:
        participant = self._coordinator.waits_for(transaction)
        return (
            replace(participant, reason=HIDDEN_REASON) if participant and participant.reason else participant
        )

    def attention(self, transaction: Transaction) -> str:
        text, participant = self._coordinator.attention(transaction), self._coordinator.waits_for(transaction)
        return text.replace(participant.reason, HIDDEN_REASON) if participant and participant.reason else text

    async def scoped_state(self, scope: Scope) -> State:
        """Return the state with only a service's transactions, and the participants for which they wait.

        Suspended workflows are counted without being read, since there may be millions.
        """
        idle = {name: service.idle() for name, service in self._coordinator.workflows.index.services.items()}
        unfinished, attention, awaited = sum(len(idle[name]) for name in idle if scope.reaches(name)), 0, {}
        async for transaction in self._coordinator.unfinished(without=set().union(*idle.values())):
            if not scope.reaches(transaction.service):
                continue
            unfinished += 1
            attention += bool(self.attention(transaction))
            if participant := self.waits_for(transaction):
                awaited[participant.address] = participant
        state = self._coordinator.state()
        return replace(state, unfinished=unfinished, attention=attention, participants=(*awaited.values(),))


type Context = Coordinator | ServiceView
"""Supplies the information about a transaction that is not part of its stored state."""

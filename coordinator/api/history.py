"""The endpoint for a workflow's history (`coordinator.workflows.history`). See also the OpenAPI file."""

import re
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from coordinator.api.access import Role
from coordinator.api.answers import answer
from coordinator.api.messages import Request, Response
from coordinator.api.params import Params
from coordinator.api.routes import Route, Rule
from coordinator.api.views import VALUE_CHARACTERS_MAX, Json, rfc3339
from coordinator.coordinator import Coordinator
from coordinator.errors import NotFound
from coordinator.scope import Scope
from coordinator.storage.failures import Failure
from coordinator.transaction import CallKey
from coordinator.workflows.history import State, Step, open_steps
from coordinator.workflows.inspection import Inspection, inspect, peek
from coordinator.workflows.responses import Location
from quorumlog._protocol.entries import Entry
from quorumlog._protocol.redaction import redact, redact_fields, redact_json
from quorumlog._protocol.stored_text import split_stored

STEPS_DEFAULT: Final = 100
STEPS_MAX: Final = 1_000
LISTED_MAX: Final = 100
"""The limit on each list in a response: waits, children, and unreceived events and messages."""
_TIME_MS_MAX: Final = 253_402_300_799_000
"""The end of the year 9999."""
_FRAME: Final = re.compile(r'^[ |]*File "[^"\n]*", line [0-9]+, in \S+$', re.MULTILINE)


class HistoryRoutes:
    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    def routes(self) -> list[Route]:
        return [Route("GET", "/v1/transactions/{gid}/story", Role.READ, Rule.GID_IN_PATH, self.show)]

    async def show(self, request: Request) -> Response:
        params, gid = Params(request, ("limit", "offset", "step")), request.path_params["gid"]
        limit, step_id = params.limit(STEPS_DEFAULT, STEPS_MAX), params.text("step")
        transaction = await self._coordinator.get(gid)
        if transaction is None or transaction.model != "workflow":
            raise NotFound(f"there is no workflow {gid}")
        inspection = await inspect(self._coordinator.workflows, transaction)
        steps = [
            step for step in inspection.history.steps if step_id in ("", step.key.branch_id, str(step.key))
        ]
        steps = steps or [step for step in inspection.history.steps if redact(step.name) == step_id][-1:]
        if step_id and not steps:
            raise NotFound(f"workflow {gid} has no step {step_id}")
        offset = params.number("offset", max(len(steps) - limit, 0), largest=10**9)
        view, location = _View(inspection), self._coordinator.location(transaction)
        children = inspection.history.children
        running = [child for child in children if self._coordinator.workflows.index.find(child)]
        return answer(
            {
                **view.head(location),
                "waits": [*islice(view.waits(location, running), LISTED_MAX)],
                "parent": await self._link(inspection.parent, request.scope) if inspection.parent else None,
                "children": [await self._link(child, request.scope) for child in children[-LISTED_MAX:]],
                "children_total": len(children),
                "unreceived": [*map(view.delivery, inspection.history.unreceived[:LISTED_MAX])],
                "unreceived_total": len(inspection.history.unreceived),
                "steps": [view.step(step, in_full=bool(step_id)) for step in steps[offset : offset + limit]],
                "steps_offset": offset,
                "steps_total": len(steps),
            }
        )

    async def _link(self, gid: str, scope: Scope) -> Json:
        """Describe a parent or child. If it is outside the token's scope, reveal only its id."""
        other = await peek(self._coordinator.workflows, gid)
        if other is None or not scope.reaches(other.service):
            return {"gid": gid, "function": None, "status": None, "shown_status": None}
        shown = other.shown_status(needs_attention=bool(self._coordinator.attention(other)))
        return {
            "gid": gid,
            "function": next(iter(other.tags), None),
            "status": other.status.value,
            "shown_status": shown.value,
            "may_be_committed": other.may_be_committed,
        }


class _View:
    """Turns a workflow's history into JSON. Every value passes through `_value`, `_text` or `_traceback`."""

    def __init__(self, inspection: Inspection) -> None:
        self._inspection = inspection
        self._secrets = inspection.transaction.secrets()
        self._undone = {
            step.key.branch_id
            for step in inspection.history.steps
            if step.key.op == "compensate" and step.state is State.DONE
        }

    def head(self, location: Location | None) -> Json:
        inspection, transaction = self._inspection, self._inspection.transaction
        return {
            "gid": transaction.gid,
            "status": transaction.status.value,
            "service": transaction.service or None,
            "function": inspection.function or None,
            "worker": location.process if location and location.process else None,
            "host": location.host if location and location.host else None,
            "generation": inspection.generation,
            "values_hidden": inspection.is_hidden,
            "arguments": self._value(inspection.arguments),
            "progress": self._value(inspection.progress),
            "result": self._value(inspection.result, inspection.function),
            "failures": [*map(self._failure, inspection.history.failures)],
        }

    def waits(self, location: Location | None, running_children: Sequence[str]) -> Iterator[Json]:
        """Yield what an unfinished workflow is waiting for."""
        if location is None:
            return
        if location.waits_for == "operator":
            yield _wait("operator")
        elif location.waits_for == "turn":
            yield _wait("slot", self._inspection.function)
        elif not (location.process or location.waits_for):
            yield _wait("worker", self._inspection.function)
        steps = self._inspection.history.steps
        posts = {step.key.branch_id for step in steps if step.type == "post"}
        for step in open_steps(steps):
            if step.state is State.WAITING:
                kind = "timer" if step.type == "sleep" else step.type
                blocked_by = location.blocked_by if kind == "lock" else ()
                yield _wait(kind, step.name, step.key, step.until, blocked_by)
            elif step.failures:
                retry = _wait("retry", redact(step.name), step.key, step.failures[-1].retry_unix_ms)
                yield retry | {"may_wait_for_probe": bool(location.process) and step.key.branch_id in posts}
            # `as_finished` waits for its branches, which have steps of their own.
            elif step.type != "order" and step.child not in running_children:
                yield _wait("step", redact(step.name), step.key)
        yield from (_wait("child", child) for child in running_children)

    def step(self, step: Step, *, in_full: bool) -> Json:
        result, is_action = self._value(step.result, step.name), step.key.op == "action"
        is_truncated = not in_full and len(result or "") > VALUE_CHARACTERS_MAX
        return {
            "id": step.key.branch_id,
            "op": step.key.op,
            "type": step.type,
            "name": redact(step.name),
            "state": step.state.value,
            "started": _time(step.began),
            "last_started": _time(step.last_began),
            "ended": _time(step.ended),
            "by_hand": step.is_done_by_hand,
            "until": _time(step.until),
            "worker": step.worker or None,
            "attempts": step.attempt_count,
            "result": result[:VALUE_CHARACTERS_MAX] if result and is_truncated else result,
            "truncated": is_truncated,
            "reason": self._text(step.reason),
            "undo": redact(step.undo) or None,
            "undone": is_action and step.key.branch_id in self._undone,
            "child": step.child or None,
            "failures": [*map(self._failure, step.failures)],
            "failures_total": step.failure_count,
        }

    def delivery(self, entry: Entry) -> Json:
        value = self._value(entry.data or "null", entry.name)
        return {
            "type": entry.kind,
            "name": entry.name,
            "sent": _time(entry.at),
            "value": value and value[:VALUE_CHARACTERS_MAX],
            "truncated": len(value or "") > VALUE_CHARACTERS_MAX,
        }

    def _failure(self, failure: Failure) -> Json:
        return {
            "number": failure.number,
            "started": _time(failure.began_unix_ms),
            "ended": _time(failure.ended_unix_ms),
            "worker": failure.worker,
            "error": failure.error.rpartition(":")[2],
            "message": self._text(failure.message),
            "traceback": self._traceback(failure.traceback),
        }

    def _value(self, data: str | None, source: str = "") -> str | None:
        return None if self._inspection.is_hidden or not data else redact_json(split_stored(data)[0], source)

    def _text(self, text: str) -> str | None:
        return None if self._inspection.is_hidden or not text else redact_fields(text, self._secrets)

    def _traceback(self, text: str) -> str | None:
        """Return a redacted traceback. If values are hidden, keep only the file and line of each frame."""
        shown = "\n".join(_FRAME.findall(text)) if self._inspection.is_hidden else text
        return redact_fields(shown) or None


def _wait(
    kind: str, name: str = "", step: CallKey | None = None, until: int = 0, blocked_by: Sequence[str] = ()
) -> Json:
    return {
        "type": kind,
        "name": name or None,
        "step": step and step.branch_id,
        "op": step and step.op,
        "until": _time(until),
        "behind": [*blocked_by],
    }


def _time(unix_ms: int) -> str | None:
    return rfc3339(min(max(unix_ms, 0), _TIME_MS_MAX))

"""The endpoint that groups the transactions that need attention by cause (`coordinator.attention.causes`)."""

from typing import Final

from coordinator.api.access import Role
from coordinator.api.answers import answer
from coordinator.api.messages import Request, Response
from coordinator.api.params import Params
from coordinator.api.routes import Route, Rule
from coordinator.api.views import Json, ServiceView, failing_step, rfc3339
from coordinator.attention.causes import Kind
from coordinator.attention.groups import Group
from coordinator.coordinator import Coordinator
from coordinator.workflows.inspection import peek

CAUSES_DEFAULT: Final = 100
CAUSES_MAX: Final = 1_000

_NOUNS: Final = {
    "saga": "saga",
    "tcc": "TCC transaction",
    "xa": "XA transaction",
    "msg": "message",
    "workflow": "workflow",
}
_PREDICATES: Final = {
    Kind.PARTICIPANT: ("waits for", "wait for"),
    Kind.HOLD: ("waits for a decision:", "wait for a decision:"),
    Kind.ERROR: ("is stuck:", "are stuck:"),
}
"""In the singular and in the plural."""


def causes_route(coordinator: Coordinator) -> Route:
    async def view(group: Group, request: Request) -> Json:
        context = ServiceView(coordinator) if request.scope.service else coordinator
        example = await peek(coordinator.workflows, group.example)
        participant = example and context.waits_for(example)
        reason = participant.reason if participant and group.cause.kind is Kind.PARTICIPANT else ""
        return {
            "cause": group.cause.name,
            "kind": group.cause.kind.value,
            "count": sum(group.counts.values()),
            "since": rfc3339(group.cause.since_unix_ms),
            "summary": _summary(group),
            "example": group.example,
            "reason": example.redact(reason or context.attention(example)) if example else "",
            "failing_step": failing_step(context.reason(example)) if example else None,
        }

    async def show(request: Request) -> Response:
        limit = Params(request, ("limit",)).limit(CAUSES_DEFAULT, CAUSES_MAX)
        groups, is_complete = await coordinator.causes(request.scope)
        listed = [await view(group, request) for group in groups[:limit]]
        return answer({"causes": listed, "more": len(groups) > limit, "is_complete": is_complete})

    return Route("GET", "/v1/causes", Role.READ, Rule.IN_HANDLER, show)


def _summary(group: Group) -> str:
    """Return a sentence such as "19 sagas wait for http://pay:80"."""
    counts = sorted(group.counts.items(), key=lambda item: (-item[1], item[0]))
    subjects = " and ".join(f"{count:,} {_NOUNS[model]}{'s' * (count > 1)}" for model, count in counts)
    return f"{subjects} {_PREDICATES[group.cause.kind][sum(group.counts.values()) > 1]} {group.cause.name}"

"""The worker's protocol with the coordinator, which records each workflow's steps and tracks its owner.

`HttpJournal` talks to a real coordinator. Tests may substitute an in-memory `Journal`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple, Protocol, TypeAlias

from ..errors import Rejected
from ..nodes import Nodes, content_of, message_of


class Replaced(Exception):
    """The write was fenced: another worker owns the workflow now, or it has ended. Nothing was stored."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """The recorded outcome of a step."""

    branch: str
    """The step id, such as 02."""
    op: str
    """`action`, or `compensate` for its compensation."""
    kind: str
    """The kind of step, usually the method of `Run` that executed it."""
    name: str
    """The name of the function that it called, or its URL."""
    status: Literal["succeed", "failed"]
    data: str
    """The result as JSON, or the reason for the refusal."""
    is_unsure: bool = False
    """Refused, but an earlier attempt may have had an effect."""
    undo: str = ""
    """The name of its compensation, if any."""
    revision: int = 0
    """Increases in the order in which steps were recorded."""


class Times(NamedTuple):
    """A step's timing and number of attempts, for operators."""

    began_unix_ms: int
    ended_unix_ms: int
    attempts: int


class Limits(NamedTuple):
    """The concurrency and rate limits of one function, across all workers. 0 means no limit."""

    at_once: int = 0
    per_minute: int = 0


NO_LIMITS: Final = Limits()


class Schedule(NamedTuple):
    """When to start a workflow periodically. Pass it to `Workflow.schedule`.

    Attributes:
        cron: A cron expression such as `30 3 * * mon-fri`: minute, hour, day of the month, month and day of
            the week. Also `@hourly`, `@daily`, `@weekly`, `@monthly` or `@yearly`, or an interval such as
            `@every 10m`, which is due whenever Unix time is a multiple of it.
        zone: An IANA time zone, such as "Europe/Berlin". Defaults to "UTC". A time that daylight saving skips
            or repeats is due once.
        missed: The catch-up policy after no worker, or no cluster, ran for over a minute: start only the
            "last" missed run (the default), "all" of them, or "none".
    """

    cron: str
    zone: str = "UTC"
    missed: Literal["last", "all", "none"] = "last"


class Claim(NamedTuple):
    """A worker's right to run a workflow, with the history to replay. `number` is its fencing token."""

    gid: str
    number: int
    start: int
    """How many workers have run it, including this one."""
    function: str
    arguments: str
    steps: Sequence[Step]
    """What earlier workers have recorded, in order."""
    rollback_reason: str = ""
    is_aborting: bool = False
    """Whether it has to be rolled back."""
    due_unix_s: int = 0
    """The scheduled time of this run; 0 if no schedule started it."""


class Ended(NamedTuple):
    """The final outcome of a workflow."""

    succeeded: bool
    text: str
    """The result as JSON, or the reason for the rollback."""
    is_stopped: bool = False
    """Whether an operator stopped it without compensation."""


class Busy(NamedTuple):
    """The workflow cannot be claimed: another worker owns it, it is queued, or it is blocked."""

    trouble: str = ""
    """The last error, if the workflow is blocked until an operator intervenes."""


Found: TypeAlias = Claim | Ended | Busy


class News(NamedTuple):
    """The response to a heartbeat."""

    free: Sequence[str]
    """Workflows that this worker can take over."""
    events: Sequence[tuple[str, str]]
    """Events for this worker's workflows, as pairs of workflow id and event name."""
    ended: Sequence[str]
    """Awaited workflows that have ended, and this worker's own that it may have lost."""


Stop: TypeAlias = Literal["", "here", "everywhere"]
"""Where a workflow is blocked: on this worker only, or on all until an operator intervenes."""


class Journal(Protocol):
    """The coordinator, as a worker sees it.

    Every method may raise Unavailable or OutcomeUnknown. All are idempotent, so retry them.
    """

    async def begin(self, gid: str, function: str, arguments: str, limits: Limits = NO_LIMITS) -> Found:
        """Start a workflow, or claim it if it has no owner. It is `Busy` while queued. Raises Rejected."""

    async def schedule(
        self, name: str, when: Schedule, function: str, arguments: str, limits: Limits = NO_LIMITS
    ) -> None:
        """Create or update a schedule. Raises Rejected."""

    async def unschedule(self, name: str) -> None:
        """Remove a schedule. Raises Rejected."""

    async def claim(self, gid: str) -> Found:
        """Take over a workflow, unless it has a live owner or has ended."""

    async def store(self, claim: Claim, step: Step, times: Times) -> int:
        """Record the outcome of a step, and return its revision. Raises Replaced."""

    async def end(self, claim: Claim, status: Literal["succeed", "aborting", "failed"], text: str) -> None:
        """Record the outcome of the workflow, or that its rollback has begun. Raises Replaced."""

    async def report(self, claim: Claim, trouble: str, stop: Stop = "") -> None:
        """Flag the workflow for attention with its last error; "" clears the flag. Raises Replaced."""

    async def send(self, gid: str, event: str, data: str) -> None:
        """Send an event, whose value is JSON, to a workflow. Raises Rejected."""

    async def cancel(self, gid: str, reason: str) -> None:
        """Request the rollback of a workflow. Raises Rejected if it has succeeded."""

    async def event(self, claim: Claim, event: str) -> str | None:
        """Return the value of an event as JSON; None if it has not been sent, or was already received."""

    async def renew(self, waits: Iterable[str], own: Sequence[str] = (), *, wait: bool = True) -> News:
        """Send a heartbeat, and return what has changed. With `wait`, long-poll for about a second.

        `waits` are the workflows whose end this worker awaits, and `own` a sample of those that it runs.
        """

    async def leave(self) -> None:
        """Announce that this worker is shutting down, so that others can take over at once."""


class HttpJournal:
    """A `Journal` on the coordinator's HTTP API."""

    def __init__(self, nodes: Nodes, renewals: Nodes, service: str, process: str, patience_s: float) -> None:
        """Create the journal of one worker.

        `renewals` are the same nodes with separate connections, so that no other request delays a heartbeat.
        `process` is an id that is unique to this start of the worker, and `patience_s` its heartbeat timeout.
        """
        self._nodes = nodes
        self._renewals = renewals
        self._who = {"service": service, "process": process}
        self._patience_ms = round(patience_s * 1000)

    async def begin(self, gid: str, function: str, arguments: str, limits: Limits = NO_LIMITS) -> Found:
        body = {"gid": gid, "function": function, "arguments": arguments, **limits._asdict()}
        return _found(gid, await self._tell("begin", body))

    async def schedule(
        self, name: str, when: Schedule, function: str, arguments: str, limits: Limits = NO_LIMITS
    ) -> None:
        body = {"schedule": name, "function": function, "arguments": arguments}
        await self._tell("schedule", body | when._asdict() | limits._asdict())

    async def unschedule(self, name: str) -> None:
        await self._tell("unschedule", {"schedule": name})

    async def claim(self, gid: str) -> Found:
        return _found(gid, await self._tell("claim", {"gid": gid}))

    async def store(self, claim: Claim, step: Step, times: Times) -> int:
        body = {
            "branch": step.branch,
            "op": step.op,
            "kind": step.kind,
            "name": step.name,
            "status": step.status,
            "data": step.data,
            "unsure": step.is_unsure,
            "undo": step.undo,
            "began": times.began_unix_ms,
            "ended": times.ended_unix_ms,
            "attempts": times.attempts,
            "start": claim.start,
        }
        said = await self._tell("step", _of(claim) | body)
        return int(said["revision"])

    async def end(self, claim: Claim, status: Literal["succeed", "aborting", "failed"], text: str) -> None:
        await self._tell("end", _of(claim) | {"status": status, "data": text})

    async def report(self, claim: Claim, trouble: str, stop: Stop = "") -> None:
        await self._tell("report", _of(claim) | {"trouble": trouble, "stop": stop})

    async def send(self, gid: str, event: str, data: str) -> None:
        await self._tell("send", {"gid": gid, "event": event, "data": data})

    async def cancel(self, gid: str, reason: str) -> None:
        await self._tell("cancel", {"gid": gid, "data": reason})

    async def event(self, claim: Claim, event: str) -> str | None:
        data: str | None = (await self._tell("event", {"gid": claim.gid, "event": event}))["data"]
        return data

    async def renew(self, waits: Iterable[str], own: Sequence[str] = (), *, wait: bool = True) -> News:
        body = {"patience_ms": self._patience_ms, "waits": [*waits, *own], "own": len(own), "wait": wait}
        said = await self._tell("renew", body, self._renewals)
        return News(said["free"], [(gid, event) for gid, event in said["events"]], said["ended"])

    async def leave(self) -> None:
        await self._tell("leave", {})

    async def _tell(self, what: str, body: Mapping[str, Any], nodes: Nodes | None = None) -> dict[str, Any]:
        reply = await (nodes or self._nodes).post_native(f"/v1/workflows/{what}", {**self._who, **body})
        content = content_of(reply)
        if reply.status == 410:
            raise Replaced
        if reply.status != 200 or not isinstance(content, dict):
            raise Rejected(body.get("gid", ""), f"{reply.status}: {message_of(reply)}")
        return content


def _of(claim: Claim) -> dict[str, Any]:
    return {"gid": claim.gid, "claim": claim.number}


def _found(gid: str, said: Mapping[str, Any]) -> Found:
    status = said["status"]
    if status == "busy":
        return Busy(said["trouble"])
    if status in ("succeed", "failed"):
        text = said["result"] if status == "succeed" else said["rollback_reason"]
        return Ended(status == "succeed", text, said["stopped"])
    return Claim(
        gid,
        said["claim"],
        said["start"],
        said["function"],
        said["arguments"],
        [*map(_step, said["steps"])],
        said["rollback_reason"],
        status == "aborting",
        said.get("due", 0),
    )


def _step(said: Mapping[str, Any]) -> Step:
    return Step(
        branch=said["branch"],
        op=said["op"],
        kind=said["kind"],
        name=said["name"],
        status=said["status"],
        data=said["data"],
        is_unsure=said["unsure"],
        revision=said["revision"],
    )

# What workflows need of the coordinator: it keeps what they have done, and knows who runs them.
#
# `HttpJournal` asks a real one. Tests may pass another `Journal`, in memory.

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple, Protocol, TypeAlias

from ..errors import Rejected
from ..nodes import Nodes, content_of, message_of


class Replaced(Exception):
    """Another process runs the workflow now, or it has ended. What was to be stored is not."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    # How a step has ended.

    branch: str
    """Its place in the workflow, such as 02."""
    op: str
    """`action`; `compensate` if it undoes that."""
    kind: str
    """The method of `Run` that made it."""
    name: str
    """Of the function that it called, or its URL."""
    status: Literal["succeed", "failed"]
    data: str
    """The result as JSON; if it was refused, why."""
    is_unsure: bool = False
    """Refused, but an earlier attempt may have had an effect."""
    undo: str = ""
    """What will undo it, if anything does."""
    revision: int = 0
    """Steps were stored in this order."""


class Times(NamedTuple):
    # What people want to know of a step.

    began_unix_ms: int
    ended_unix_ms: int
    attempts: int


class Limits(NamedTuple):
    # Limits of one function, for all processes of the service together. 0 for none.

    at_once: int = 0
    per_minute: int = 0


NO_LIMITS: Final = Limits()


class Schedule(NamedTuple):
    """When a workflow begins by itself.

    `cron` is like `30 3 * * mon-fri`: minute, hour, day of the month, month, day of the week. It may also be
    `@hourly`, `@daily`, `@weekly`, `@monthly` or `@yearly`. `@every 10m` is due whenever Unix time is a
    multiple of that.

    `zone` is a time zone, such as Europe/Berlin. If its clocks skip or repeat a time, that is due once.

    `missed` says what begins late if no process of the service, or no cluster, ran for over a minute: the
    `last` time that was missed, `all` of them, or `none`.
    """

    cron: str
    zone: str = "UTC"
    missed: Literal["last", "all", "none"] = "last"


class Claim(NamedTuple):
    # The right to run a workflow.

    gid: str
    number: int
    start: int
    """How many processes have run it, this one included."""
    function: str
    arguments: str
    steps: Sequence[Step]
    """What earlier ones have stored, in this order."""
    rollback_reason: str = ""
    is_aborting: bool = False
    """Whether it has to be rolled back."""
    due_unix_s: int = 0
    """For which time a schedule has begun it; 0 if none has."""


class Ended(NamedTuple):
    # How a workflow has ended.

    succeeded: bool
    text: str
    """The result as JSON; if it was rolled back, why."""
    is_stopped: bool = False
    """Whether an operator ended it as it was."""


class Busy(NamedTuple):
    # Another process runs the workflow.

    trouble: str = ""
    """Why nobody can, until a person has acted."""


Found: TypeAlias = Claim | Ended | Busy


class News(NamedTuple):
    free: Sequence[str]
    """Workflows that this process can take over."""
    events: Sequence[tuple[str, str]]
    """Events for workflows of this process: the id, and the name of the event."""
    ended: Sequence[str]
    """Workflows for which it waits, and that have ended, and its own that another process may have."""


Stop: TypeAlias = Literal["", "here", "everywhere"]
"""Where a workflow stops: where its code is as here, or until a person has acted."""


class Journal(Protocol):
    # All methods raise Unavailable and OutcomeUnknown. Then repeat them: nothing is stored twice.

    # Begin a workflow, or continue it if nobody runs it. It is busy until its turn comes. Raises
    # Rejected.
    async def begin(self, gid: str, function: str, arguments: str, limits: Limits = NO_LIMITS) -> Found: ...

    # Begin workflows at certain times from now on. Raises Rejected.
    async def schedule(
        self, name: str, when: Schedule, function: str, arguments: str, limits: Limits = NO_LIMITS
    ) -> None: ...

    # Begin no more of them. Raises Rejected.
    async def unschedule(self, name: str) -> None: ...

    # Take over a workflow.
    async def claim(self, gid: str) -> Found: ...

    # Store how a step has ended, and return its revision. Raises Replaced.
    async def store(self, claim: Claim, step: Step, times: Times) -> int: ...

    # Store how the workflow has ended, or that it is being rolled back. Raises Replaced.
    async def end(
        self, claim: Claim, status: Literal["succeed", "aborting", "failed"], text: str
    ) -> None: ...

    # Say why a person is needed; "" if none is any more. Raises Replaced.
    async def report(self, claim: Claim, trouble: str, stop: Stop = "") -> None: ...

    # Tell a workflow something, as JSON. Raises Rejected.
    async def send(self, gid: str, event: str, data: str) -> None: ...

    # Have a workflow rolled back. Raises Rejected if it has succeeded.
    async def cancel(self, gid: str, reason: str) -> None: ...

    # Return what a workflow was told, as JSON; None if it has received that, or was not told yet.
    async def event(self, claim: Claim, event: str) -> str | None: ...

    # Say that this process lives, for which workflows it waits, and some of its `own`. Return the news. If
    # there are none, `wait` for some, for about a second.
    async def renew(self, waits: Iterable[str], own: Sequence[str] = (), *, wait: bool = True) -> News: ...

    # Say that this process ends.
    async def leave(self) -> None: ...


class HttpJournal:
    # Implements `Journal`.

    def __init__(self, nodes: Nodes, renewals: Nodes, service: str, process: str, patience_s: float) -> None:
        # `renewals`: the same nodes with connections of their own, so that no other request delays the news
        # that this process lives. `process`: an id that no other start of the program has. `patience_s`: how
        # long it may be silent before others take its workflows over.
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
        reply = await (nodes or self._nodes).tell(f"/v1/workflows/{what}", {**self._who, **body})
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

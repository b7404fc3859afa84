"""Processes of a service that run workflows, on virtual time and with a journal in memory.

Each step, and each request to the journal, has one event at its beginning, and one when it has taken effect
but nobody knows this yet. A test can end a process at any event.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from typing import Any

from quorumlog import Workflows
from quorumlog.errors import Rejected
from quorumlog.http import Reply
from quorumlog.workflows.journal import (
    NO_LIMITS,
    Busy,
    Claim,
    Ended,
    Found,
    Limits,
    News,
    Replaced,
    Step,
    Times,
)

PATIENCE_S = 5.0


@dataclass
class Flow:
    """What the coordinator knows of a workflow."""

    function: str
    arguments: str
    status: str = "submitted"
    text: str = ""
    trouble: str = ""
    process: Process | None = None
    claim: int = 0
    start: int = 0
    steps: list[Step] = field(default_factory=list)
    tried: set[Process] = field(default_factory=set)
    is_stopped: bool = False
    events: dict[str, str] = field(default_factory=dict)

    def release(self) -> None:
        """Take it away from its process, as operators do."""
        self.process, self.trouble, self.is_stopped = None, "", False
        self.tried.clear()
        self.claim += 1


class World:
    """The coordinator, and the events of all processes."""

    def __init__(self) -> None:
        self.flows: dict[str, Flow] = {}
        self.events: list[str] = []
        self.kill_at: int | str | None = None
        """The number of an event, or its name for its first occurrence."""
        self.answers: dict[str, list[Reply]] = {}
        """Those of other services, by URL. The last one is repeated."""
        self.posts: list[tuple[str, str, str, str]] = []

    def steps(self, gid: str) -> list[str]:
        """Return what the journal has, in its order."""
        return [f"{step.branch}/{step.op} {step.name} {step.status}" for step in self.flows[gid].steps]


class Process:
    """One start of a program. Implements `Journal` and the `World` of the engine."""

    def __init__(self, world: World, flows: Workflows) -> None:
        self._world = world
        self.flows = flows
        self.is_dead = False
        self._death = asyncio.Event()
        self.seen_s = 0.0

    async def __aenter__(self) -> Process:
        await self.flows.open(self, self)
        return self

    async def __aexit__(self, *_: object) -> None:
        if self.is_dead:
            await self.die()
        else:
            await self.flows.close()

    async def die(self) -> None:
        """End the process at once: whatever it does has no effect any more."""
        self.is_dead = True
        tasks = [task for task in (self.flows._renewal, *self.flows._tasks.values()) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def or_dies(self, work: Awaitable[Any]) -> Any:
        """Return the result of `work`; None if the process ends first."""
        task = asyncio.ensure_future(work)
        death = asyncio.create_task(self._death.wait())
        await asyncio.wait([task, death], return_when=asyncio.FIRST_COMPLETED)
        death.cancel()
        if not self.is_dead:
            return await task
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        return None

    async def _happens(self, event: str) -> None:
        world = self._world
        if not self.is_dead:
            world.events.append(event)
            if world.kill_at in (len(world.events) - 1, event):
                world.kill_at = None
                self.is_dead = True
                self._death.set()
        if self.is_dead:
            await asyncio.Event().wait()

    @property
    def _is_alive(self) -> bool:
        return asyncio.get_running_loop().time() - self.seen_s <= PATIENCE_S

    # The world of the engine

    def unix_ms(self) -> int:
        return 1_700_000_000_000 + round(asyncio.get_running_loop().time() * 1000)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def call(self, function: Callable[[], Any]) -> Any:
        await self._happens("call begins")
        result = function()
        result = await result if asyncio.iscoroutine(result) else result
        await self._happens("call is done")
        return result

    async def listen(self, thread: Future[Any]) -> Any:
        return thread.result()  # virtual time stands still until it is in a step

    async def post(self, url: str, params: Mapping[str, str], payload: str) -> Reply:
        await self._happens("call begins")
        self._world.posts.append((url, params["branch_id"], params["op"], payload))
        answers = self._world.answers.get(url, [Reply(200, "")])
        reply = answers.pop(0) if len(answers) > 1 else answers[0]
        await self._happens("call is done")
        return reply

    # The journal

    async def begin(self, gid: str, function: str, arguments: str, limits: Limits = NO_LIMITS) -> Found:
        await self._happens("begin")
        flow = self._world.flows.setdefault(gid, Flow(function, arguments))
        if (flow.function, flow.arguments) != (function, arguments):
            raise Rejected(gid, "another function, or other arguments")
        return await self.claim(gid)

    async def claim(self, gid: str) -> Found:
        await self._happens("claim")
        flow = self._world.flows[gid]
        if flow.status in ("succeed", "failed"):
            return Ended(flow.status == "succeed", flow.text)
        if flow.is_stopped or self in flow.tried:
            return Busy(flow.trouble)
        if flow.process is not self:
            if flow.process is not None and flow.process._is_alive:
                return Busy()
            flow.process, flow.claim, flow.start = self, flow.claim + 1, flow.start + 1
        found = Claim(
            gid,
            flow.claim,
            flow.start,
            flow.function,
            flow.arguments,
            [*flow.steps],
            flow.text,
            flow.status == "aborting",
        )
        await self._happens("claimed")
        return found

    def _flow(self, claim: Claim) -> Flow:
        flow = self._world.flows[claim.gid]
        if flow.claim != claim.number or flow.process is not self:
            raise Replaced
        return flow

    async def store(self, claim: Claim, step: Step, times: Times) -> int:
        await self._happens("store")
        flow = self._flow(claim)
        assert (step.branch, step.op) not in {(known.branch, known.op) for known in flow.steps}
        flow.steps.append(replace(step, revision=len(flow.steps) + 1))
        if step.kind == "event":
            flow.events.pop(step.name, None)  # it is delivered only once
        await self._happens("stored")
        return len(flow.steps)

    async def end(self, claim: Claim, status: str, text: str) -> None:
        await self._happens(status)
        flow = self._flow(claim)
        flow.status, flow.text, flow.trouble = status, text, ""
        if status != "aborting":
            flow.process = None
        await self._happens(f"{status} is stored")

    async def report(self, claim: Claim, trouble: str, stop: str = "") -> None:
        flow = self._flow(claim)
        flow.trouble = trouble
        if stop:
            flow.process, flow.is_stopped = None, stop == "everywhere"
            flow.tried.add(self)

    async def renew(self, waits: Iterable[str], own: Sequence[str] = (), *, wait: bool = True) -> News:
        if self.is_dead:
            await asyncio.Event().wait()
        self.seen_s = asyncio.get_running_loop().time()
        flows = {
            gid: flow for gid, flow in self._world.flows.items() if flow.status in ("submitted", "aborting")
        }
        closed = {gid for gid, flow in flows.items() if flow.is_stopped or self in flow.tried}
        free = [
            gid
            for gid, flow in flows.items()
            if gid not in closed and not (flow.process and flow.process._is_alive)
        ]
        ended = [gid for gid in (*waits, *own) if gid not in flows or gid in closed]
        ended += [gid for gid in own if gid in flows and flows[gid].process not in (None, self)]
        events = [(gid, name) for gid, flow in flows.items() if flow.process is self for name in flow.events]
        if wait and not (free or events or ended):
            await asyncio.sleep(1)
        return News(free, events, ended)

    async def send(self, gid: str, event: str, data: str) -> None:
        self._world.flows[gid].events[event] = data

    async def cancel(self, gid: str, reason: str) -> None:
        flow = self._world.flows[gid]
        flow.status, flow.text = "aborting", f"cancelled: {reason}"
        flow.release()

    async def event(self, claim: Claim, event: str) -> str | None:
        return self._flow(claim).events.get(event)

    async def leave(self) -> None:
        self.seen_s = -PATIENCE_S - 1

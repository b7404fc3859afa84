"""Begins workflows at the times of their schedules.

A schedule is a key with the time that is due next (`coordinator.storage.workflows`). The write that begins a
workflow also moves that on. Its id is the name of the schedule with the time. So there is one for each time,
however many nodes and processes try, and whenever they die.

    the service                    the time is      its workflow
    -----------------------------  ---------------  -------------------------------------------------------
    runs, or does within a minute  due              begins within about a second
    was away for longer            missed           begins late if the schedule says so
    runs, but an operator paused   passed over      never begins

Each process of a service asks every second for news (`Workflows.renew`). Then the node looks whether
something is due. So nothing begins for a service that does not run.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final, NamedTuple

from coordinator import cron
from coordinator.errors import BadRequest, Conflict, CoordinatorError, NotFound, TooMany, Unavailable
from coordinator.execution.calls import Tools
from coordinator.storage import keys, workflows
from coordinator.storage.kv import Change, Item, KVUnavailable, Write, prefix_end
from coordinator.storage.workflows import Run, Schedule, schedule_key
from coordinator.transaction import Transaction

SCHEDULES_MAX: Final = 1_000
"""Of one service. A node looks at all of them every second, for each process."""
BEGUN_MAX: Final = 20
"""Workflows of one schedule that begin together. After a long outage, others have their turn in between."""
BEGINNING_S_MAX: Final = 0.5
"""The rest follows when a process asks again. If it had to wait for seconds, it would seem silent, and lose
its workflows."""

logger = logging.getLogger(__name__)


class _Known(NamedTuple):
    """What every node remembers of a schedule."""

    service: str
    due: float
    """Unix time; infinite while it is paused."""


class Schedules:
    """Its methods raise CoordinatorError."""

    def __init__(
        self,
        tools: Tools,
        *,
        write: Callable[[Write], Awaitable[int | None]],
        create: Callable[[Transaction, str, Run, Write], Awaitable[object | None]],
    ) -> None:
        """`create` stores a new workflow of a service, together with another write. It returns None if
        neither is possible."""
        self._tools = tools
        self._write = write
        self._create = create
        self._known: dict[str, _Known] = {}
        self._late: set[str] = set()
        """Schedules for which this node could not begin what is due. The log says so once."""

    async def load(self) -> None:
        """Read everything again. `receive` keeps it up to date."""
        items = await self._tools.kv.range(workflows.SCHEDULES, prefix_end(workflows.SCHEDULES))
        self._known.clear()
        for item in items:
            self.receive(item)

    def receive(self, item: Item | Change) -> None:
        """Learn what has changed."""
        name = keys.unescape(item.key.removeprefix(workflows.SCHEDULES))
        self._known.pop(name, None)  # what has just begun something comes last
        if item.value is not None:
            schedule = workflows.schedule(item.value)
            self._known[name] = _Known(schedule.service, float("inf") if schedule.paused else schedule.due)

    # --- what services ask for ------------------------------------------------------------------------------

    async def put(self, name: str, schedule: Schedule) -> None:
        """Create a schedule, or change it. Each start of a program repeats this."""
        try:
            times = cron.parse(schedule.cron, schedule.zone)
        except ValueError as error:
            raise BadRequest(str(error)) from None
        key = schedule_key(name)
        while True:
            known, revision = await self._find(name)
            due = times.after(self._now())
            if known is None:
                if sum(each.service == schedule.service for each in self._known.values()) >= SCHEDULES_MAX:
                    raise TooMany(f"{schedule.service} has {SCHEDULES_MAX} schedules, the most that it may")
            elif known.service != schedule.service:
                raise Conflict(f"{known.service} has a schedule {name} already. Give this another name")
            elif (known.cron, known.zone) == (schedule.cron, schedule.zone):
                # What was missed stays due. Only a wrong clock has moved on further than now.
                due = min(due, known.due)
            wanted = replace(schedule, due=due, paused=known.paused if known else "")
            if wanted == known or await self._write(Write({key: revision}, {key: wanted.encode()})):
                return

    async def remove(self, name: str, service: str = "") -> None:
        """Remove a schedule, of this service if one is given. What it has begun goes on."""
        known, _ = await self._find(name)
        if service and known is not None and known.service != service:
            raise Conflict(f"the schedule {name} belongs to {known.service}")
        if known is None and not service:
            raise NotFound(f"there is no schedule {name}")
        await self._write(Write(deletes=[schedule_key(name)]))

    async def begin_due(self, service: str) -> None:
        """Begin what is due, or a part of it."""
        loop = asyncio.get_running_loop()
        now, until_s = self._now(), loop.time() + BEGINNING_S_MAX
        due = [name for name, known in self._known.items() if known.service == service and known.due <= now]
        for name in due:
            if loop.time() > until_s:
                return
            try:
                for _ in range(BEGUN_MAX):
                    if not await self._begin(name, now):
                        break
            except (CoordinatorError, ValueError) as error:  # perhaps another node knows its time zone
                if name not in self._late:
                    logger.warning("this node begins nothing for the schedule %s yet: %s", name, error)
                self._late.add(name)
            else:
                self._late.discard(name)

    async def _begin(self, name: str, now: int) -> bool:
        """Do what is due first. Return whether more may be."""
        schedule, revision = await self._find(name)
        if schedule is None or schedule.paused or schedule.due > now:
            return False
        times = cron.parse(schedule.cron, schedule.zone)
        turn = cron.turn(times, schedule.due, now, schedule.missed)
        key = schedule_key(name)
        moved = Write({key: revision}, {key: replace(schedule, due=turn.next).encode()})
        gid = f"{name}-{cron.text_of(turn.begins or 0)}"
        if turn.begins is None or await self._tools.kv.get(keys.state_key(gid)) is not None:
            return await self._write(moved) is not None
        transaction = workflows.new(gid, schedule.service, schedule.function, schedule.arguments)
        transaction.tags = (*transaction.tags, name)
        queue = schedule.function if schedule.at_once or schedule.per_minute else ""
        run = Run("", 0, (), False, queue, schedule.at_once, schedule.per_minute, turn.begins)
        return await self._create(transaction, schedule.service, run, moved) is not None

    # --- what operators ask for -----------------------------------------------------------------------------

    async def all(self) -> dict[str, Schedule]:
        """Return all schedules by their names."""
        items = await self._tools.kv.range(workflows.SCHEDULES, prefix_end(workflows.SCHEDULES))
        return {
            keys.unescape(item.key.removeprefix(workflows.SCHEDULES)): workflows.schedule(item.value)
            for item in items
        }

    async def pause(self, name: str, by: str) -> None:
        """Begin nothing until `resume`."""
        await self._change(
            name, lambda schedule: schedule if schedule.paused else replace(schedule, paused=by)
        )

    async def resume(self, name: str) -> None:
        """Go on with the next time. Those in between were not missed."""

        def change(schedule: Schedule) -> Schedule:
            if not schedule.paused:
                return schedule
            due = cron.parse(schedule.cron, schedule.zone).after(self._now())
            return replace(schedule, paused="", due=due)

        await self._change(name, change)

    async def _change(self, name: str, change: Callable[[Schedule], Schedule]) -> None:
        while True:
            schedule, revision = await self._find(name)
            if schedule is None:
                raise NotFound(f"there is no schedule {name}")
            key, changed = schedule_key(name), change(schedule)
            if changed == schedule or await self._write(Write({key: revision}, {key: changed.encode()})):
                return

    async def _find(self, name: str) -> tuple[Schedule | None, int]:
        """Return a schedule with its revision, as the latest write has left it."""
        try:
            await self._tools.kv.catch_up()
        except KVUnavailable as error:
            raise Unavailable(str(error), "no") from error
        item = await self._tools.kv.get(schedule_key(name))
        return (None, 0) if item is None else (workflows.schedule(item.value), item.revision)

    def _now(self) -> int:
        return self._tools.unix_ms() // 1000

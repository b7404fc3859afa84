"""The callers of workflows. They start them, send them events and messages, and cancel some."""

import asyncio
from contextlib import suppress

from quorumlog import NeedsAttention, OutcomeUnknown, Rejected, RolledBack, Unavailable
from tests.workflow_simulator.loop import now

SENDING_S = 1.5
"""Events, and the messages of one name, are sent within about this time."""


class Clients:
    def __init__(self, simulation, starts_s):
        self._simulation, self._starts_s = simulation, starts_s
        self._history = simulation.history
        self._random = simulation.random
        self._outbox = simulation.outbox
        self._from_web = self._random.choice((0.0, 0.5, 1.0))
        """The share of requests that come from a process without a worker."""

    def plan(self):
        """Make all requests. They are idempotent, so this is repeated after a restore."""
        later, random = self._simulation.later, self._random
        for gid, program in self._history.programs.items():
            if gid in self._outbox.gids:
                later(0, self._call, gid, self._outbox.start(gid))
            elif not program.parent:
                later(random.random() * self._starts_s, self._call, gid)
            for name in program.events:
                later(0, self._send, gid, name)
            for name, receives in program.receives.items():
                later(0, self._send_messages, gid, name, 2 * receives + 1)

    async def _request(self, gid, method, *arguments, **named):
        """Call a method of a workflow until the current cluster answers. Return its result or error."""
        simulation = self._simulation

        async def call(process):
            try:
                return await getattr(process.workflow(gid), method)(gid, *arguments, **named)
            except (RolledBack, Rejected, NeedsAttention, Unavailable, OutcomeUnknown) as error:
                return error
            except RuntimeError:
                if process.is_open:
                    raise
                return Unavailable("", "the worker has shut down")

        while True:
            workers = [each for each in simulation.workers if each.is_open]
            if processes := [simulation.web] if self._random.random() < self._from_web else workers:
                process, cluster = self._random.choice(processes), simulation.cluster
                task = process.spawn(call(process))
                await asyncio.wait([task, process.died], return_when=asyncio.FIRST_COMPLETED)
                if task.cancelled():
                    self._history.fail("error", f"{method} of {gid} raises CancelledError in {process.name}")
                elif task.done() and cluster is simulation.cluster and not cluster.is_replaced:
                    if not isinstance(task.result(), NeedsAttention | Unavailable | OutcomeUnknown):
                        return task.result()
            await asyncio.sleep(0.2)

    async def _call(self, gid, row_id=None):
        """`row_id` is that of the workflow's start, if that is in the outbox."""
        history, cluster = self._history, self._simulation.cluster
        if row_id:
            await self._outbox.until_sent(gid, row_id)
            outcome = await self._request(gid, "result")
        elif self._random.random() < 0.3:
            await self._request(gid, "start")
            outcome = await self._request(gid, "result")
        else:
            outcome = await self._request(gid, "run")
        history.note(f"the caller of {gid} gets {outcome!r}")
        if not cluster.is_replaced:
            history.outcomes[gid] = None if isinstance(outcome, RolledBack) else outcome
        if "Progress" in repr(history.programs[gid].body):
            history.progress[gid] = await self._request(gid, "progress")

    async def _exists(self, gid):
        """Wait until a workflow has begun. Return False if it never will."""
        records, parent = self._history.records, self._history.programs[gid].parent
        while not records[gid].status:
            if parent and (not await self._exists(parent) or records[parent].has_ended):
                entries = (entry for each in records[parent].generations for entry in each.journal)
                may_come_late = any(entry.get("name") == gid for entry in entries)  # from a cut-off node
                await asyncio.sleep(10 if may_come_late and not records[gid].status else 0.1)
                if not records[gid].status:
                    return False
            await asyncio.sleep(0.1)
        return True

    async def _pause(self, gid, seconds):
        """Sleep for up to this long, but often only until a request would race with a suspension."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds * self._random.random()):
                await (
                    self._history.suspending[gid] if self._random.random() < 0.5 else asyncio.Event()
                ).wait()

    async def _send(self, gid, name):
        await self._pause(gid, SENDING_S)
        if await self._exists(gid):
            self._history.sent.setdefault((gid, name), now())
            self._history.note(f"{name} is sent to {gid}")
            if self._is_accepted(gid, await self._request(gid, "send", name, name)):
                self._history.accepted.setdefault((gid, name), now())

    async def _send_messages(self, gid, name, count):
        """Send the numbers from 0 in order, and some of them again."""
        random, has_outbox = self._random, gid in self._outbox.gids
        for newest in range(count) if has_outbox or await self._exists(gid) else ():
            await self._pause(gid, random.choice((0, 0.1, 3 * SENDING_S / count)))
            for number in (newest, random.randint(0, newest))[: random.choice((1, 1, 2))]:
                self._history.note(f"{name}{number} is sent to {gid}")
                if has_outbox:
                    self._outbox.send_message(gid, name, number)
                    continue
                answer = await self._request(gid, "send_message", name, number, message_id=f"{name}{number}")
                if not self._is_accepted(gid, answer):
                    return
                self._history.accepted.setdefault((gid, name, number), now())

    async def cancel(self, gid):
        await self._pause(gid, self._random.choice((0, 0, 0.3)))
        if await self._exists(gid):
            self._history.note(f"{gid} is cancelled")
            if self._is_accepted(gid, await self._request(gid, "cancel")):
                self._history.cancelled.setdefault(gid, now())

    def _is_accepted(self, gid, answer):
        history, is_error = self._history, isinstance(answer, Exception)
        is_final = is_error and "point of no return" in str(answer)
        if (
            is_error
            and not is_final
            and history.records[gid].status == "submitted"
            and gid not in history.rewound
        ):
            history.fail("rejected", f"{gid} is running, and a request for it gets: {answer}")
        return not is_error

"""Waits for the ends of workflows, with long polls for those that run elsewhere.

A long poll names the workflows that were awaited when it was sent. So that a new one need not wait long for
the next, workflows are polled with a short timeout at first, and with a long one after that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from itertools import islice
from typing import Any, Final, TypeAlias

from ...errors import OutcomeUnknown, Rejected, TransactionError
from ..journal.connection import Connection
from ..replay.outcomes import Ended

WATCHED_MAX: Final = 1_000
"""Workflows in one request. With more, they take turns."""
RECENT_S: Final = 2.0
RECENT_POLL_S: Final = 0.05
POLL_S: Final = 1.0
PAUSE_S: Final = 0.002
"""The delay between two polls, which return as soon as a workflow has ended."""

Outcome: TypeAlias = Ended | Exception | None
"""How a workflow has ended in this process, or what has halted it. None means: ask the coordinator."""


class Results:
    def __init__(
        self,
        connection: Connection,
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
        runs_here: Callable[[str], bool],
    ) -> None:
        """Whoever runs a workflow here calls `wake` when that ends."""
        self._connection = connection
        self._spawn = spawn
        self._runs_here = runs_here
        self._waiters: dict[str, dict[asyncio.Future[Outcome], None]] = {}
        self._watched: dict[float, dict[str, float]] = {RECENT_POLL_S: {}, POLL_S: {}}
        """By the timeout of their polls: the workflows that run elsewhere, and since when each is awaited."""
        self._pollers: dict[float, asyncio.Task[None]] = {}

    async def wait(self, gid: str) -> Ended | None:
        """Return the outcome of a workflow that ends here, or raise what halts it. None means: ask again."""
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[Outcome] = loop.create_future()
        if gid not in self._waiters and not self._runs_here(gid):
            self._watch(RECENT_POLL_S, gid, loop.time())
        waiters = self._waiters.setdefault(gid, {})
        waiters[waiter] = None
        try:
            outcome = await waiter
        finally:
            del waiters[waiter]
            if not waiters and self._waiters.get(gid) is waiters:
                self.wake(gid, None)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def wake(self, gid: str, outcome: Outcome) -> None:
        for watched in self._watched.values():
            watched.pop(gid, None)
        for waiter in self._waiters.pop(gid, ()):
            if not waiter.done():
                waiter.set_result(outcome)

    def fail(self, problem: str) -> None:
        """Tell all callers that the outcome is unknown. Their workflows are stored, and go on."""
        for gid in [*self._waiters]:
            self.wake(gid, OutcomeUnknown(gid, problem))

    def close(self) -> None:
        for gid in [*self._waiters]:
            self.wake(gid, None)

    def _watch(self, poll_s: float, gid: str, since_s: float) -> None:
        self._watched[poll_s][gid] = since_s
        if poll_s not in self._pollers or self._pollers[poll_s].done():
            self._pollers[poll_s] = self._spawn(self._poll_all(poll_s))

    async def _poll_all(self, poll_s: float) -> None:
        watched, loop = self._watched[poll_s], asyncio.get_running_loop()
        while watched:
            gids = take_turns(watched)
            has_more = len(watched) > len(gids)
            ended = await self._poll(gids, 0 if has_more else poll_s)
            # Workflows from a queue may all have run here in the end. Then the next poll can wait as well.
            is_useless = bool(ended) and all(gid not in watched or self._runs_here(gid) for gid in ended)
            self._wake_all(ended)
            for gid in gids if poll_s == RECENT_POLL_S else ():
                if gid in watched and loop.time() > watched[gid] + RECENT_S:
                    self._watch(POLL_S, gid, watched.pop(gid))
            await asyncio.sleep(RECENT_POLL_S if has_more or is_useless else PAUSE_S)

    async def _poll(self, gids: list[str], wait_s: float) -> Sequence[str]:
        """Return the workflows to ask about."""
        try:
            answer = await self._connection.request(
                "await", {"awaited": gids, "wait_ms": round(wait_s * 1000)}
            )
        except TransactionError as error:  # callers wait through an outage, but learn of a refusal
            await asyncio.sleep(POLL_S)
            return gids if isinstance(error, Rejected) else ()
        ended: list[str] = answer["ended"]
        return ended

    def _wake_all(self, ended: Sequence[str]) -> None:
        for gid in ended:
            if not self._runs_here(gid):
                self.wake(gid, None)
            for watched in self._watched.values():
                watched.pop(gid, None)


def take_turns(items: dict[str, Any]) -> list[str]:
    """Return as many keys as fit into a request. If there are more, move those to the end."""
    first = [*islice(items, WATCHED_MAX)]
    if len(items) > WATCHED_MAX:
        for key in first:
            items[key] = items.pop(key)
    return first

"""Sagas, and the service that they call. Each must end with all of its steps done, or all undone."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from quorumlog import Coordinator, RolledBack, Saga, TransactionError, Unavailable
from tests.cluster_simulator.cluster import eventually
from tests.cluster_simulator.world.participant import Participant

STEPS = {"01", "02"}


class Sagas:
    def __init__(self, cluster):
        self._cluster, self.participant = cluster, Participant(cluster.world)
        self._is_stored = {}
        """By id: what the initiator was told, or None if it does not know."""

    def new(self, last_action="done"):
        saga, url = Saga(gid=f"saga-{len(self._is_stored)}", retry_interval_s=1), self.participant.url
        self._is_stored[saga.gid] = None
        for action in "done", last_action:
            saga.step(f"{url}/{action}", compensate=f"{url}/done")
        return saga

    async def keep_submitting(self):
        random = self._cluster.random
        while True:
            await asyncio.sleep(random.uniform(0, 2))
            saga = self.new(random.choice(("done", "flaky", "refused")))
            # With several URLs, the library would check their health in threads.
            async with Coordinator(self._cluster.pick().coordinator_url, timeout_s=5) as coordinator:
                try:
                    with suppress(RolledBack):
                        await coordinator.submit(saga)
                    self._is_stored[saga.gid] = True
                except TransactionError as error:
                    self._is_stored[saga.gid] = False if isinstance(error, Unavailable) else None

    async def check(self):
        for gid, status in (await eventually(self._outcomes, "all sagas end", (Exception,))).items():
            done, undone = (self.participant.steps[gid, op] for op in ("action", "compensate"))
            is_whole = {"succeed": done == STEPS and not undone, "failed": done <= undone, None: not done}[
                status
            ]
            assert is_whole, f"{gid} has the status {status}: done {sorted(done)}, undone {sorted(undone)}"
            told = self._is_stored[gid]
            assert told in (None, bool(status)), f"{gid} was {'lost' if told else 'refused, and has run'}"
            self._cluster.counts[f"sagas: {status or 'not stored'}"] += 1

    async def _outcomes(self):
        async with Coordinator(
            self._cluster.pick(await self._cluster.voters()).coordinator_url
        ) as coordinator:
            found = await asyncio.gather(*map(coordinator.find, self._is_stored))
        outcomes = {gid: each and each.status for gid, each in zip(self._is_stored, found, strict=True)}
        for gid, status in outcomes.items():
            assert status in ("succeed", "failed", None), f"{gid} is {status}"
        return outcomes

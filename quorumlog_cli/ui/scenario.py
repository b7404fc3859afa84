"""Prepares the cluster for a guided scenario, and cleans up after it.

The page runs the steps, but it may be gone at any moment. So this process owns the cleanup: it undoes all
faults, restores the ack policy, and stops an unfinished saga. One scenario runs at a time, under an id that
its page has chosen. It ends

* when the page says so: after the last step, a failed step, Close, or a reload;
* when the page no longer renews its lease, as after a crash of the browser;
* when another scenario begins, or this process is told to exit.

The cleanup waits for a command in flight, but not for the saga, and later steps are refused. A cleanup that
has failed is repeated before the next scenario, and at the exit. If this process is killed, there is none:
for that case it prints the command that restores the ack policy before it changes the policy.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import Final

from ngrpc.http_server.messages import HttpError
from quorumlog_cli.cluster import faults
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.console.exits import complain
from quorumlog_cli.ui import commands
from quorumlog_cli.ui.language import Text, in_chinese
from quorumlog_cli.ui.policy import TemporaryPolicy
from quorumlog_cli.ui.saga import GuidedSaga
from quorumlog_cli.ui.sampler import Sampler
from quorumlog_cli.ui.states import Json

RENEW_INTERVAL_S: Final = 0.5
LEASE_INTERVALS: Final = 30
"""The lease is counted in intervals, so that it does not run out while this process is suspended."""


class Scenario:
    def __init__(self, sampler: Sampler) -> None:
        self._sampler = sampler
        self._cluster = sampler.cluster
        self.policy = TemporaryPolicy(self._cluster)
        self.saga = GuidedSaga(self._cluster)
        self._lock = asyncio.Lock()
        self._id: str | None = None
        self._intervals_left = 0
        self._needs_cleanup = False

    async def begin(self, scenario_id: str) -> Json:
        """Return whether an ack policy was turned off for the scenario. Raises ClusterError."""
        self.saga.abandon()
        async with self._lock:
            self._id = None
            await self.undo_faults()
            await self._clean_up()
            self._id, self._intervals_left, self._needs_cleanup = scenario_id, LEASE_INTERVALS, True
            return {"had_policy": await self.policy.turn_off()}

    @asynccontextmanager
    async def step(self, scenario_id: str) -> AsyncIterator[None]:
        """Hold off the cleanup while the body runs. Raises HttpError if the scenario has ended."""
        async with self._lock:
            if scenario_id != self._id:
                text = Text("this scenario has ended: start it again", "这个场景已经结束，请重新开始")
                raise HttpError(HTTPStatus.CONFLICT, text)
            yield

    async def renew(self, scenario_id: str) -> Json:
        """Renew the lease, and answer when the next renewal is due: a hidden page has no reliable timers."""
        if scenario_id == self._id:
            self._intervals_left = LEASE_INTERVALS
            await asyncio.sleep(RENEW_INTERVAL_S)
        return {"is_running": scenario_id == self._id}

    async def end(self, scenario_id: str | None) -> Json:
        """Does nothing if another scenario has begun since. Raises ClusterError."""
        if scenario_id == self._id:
            self.saga.abandon()
        async with self._lock:
            if scenario_id == self._id:
                self._id = None
                await self._clean_up()
        return {}

    async def expire(self) -> None:
        """End each scenario whose lease runs out. Runs until it is cancelled."""
        while True:
            await asyncio.sleep(RENEW_INTERVAL_S)
            if self._id is not None and not self._lock.locked():
                self._intervals_left -= 1
                if self._intervals_left <= 0:
                    await self.close()

    async def close(self) -> None:
        """End the scenario, if there is one. A failure is printed."""
        try:
            await self.end(self._id)
        except ClusterError as error:
            complain(self._cluster.name, str(error))

    async def _clean_up(self) -> None:
        if not self._needs_cleanup:
            return
        try:
            self._sampler.follow_members()
            if self._sampler.is_same_cluster:
                try:
                    if any(node.state != "stopped" for node in self._cluster.nodes):  # not after `stop`
                        await self.undo_faults()
                finally:
                    await self.policy.restore()
        except ClusterError as error:
            text = Text(
                f"the scenario's changes were not all undone: {error}",
                f"场景的修改没有全部撤销：{in_chinese(error)}",
            )
            raise ClusterError(text) from None
        finally:
            await self.saga.close()
        self._needs_cleanup = False

    async def undo_faults(self) -> Json:
        """Raises ClusterError."""
        cluster = self._cluster
        if any(node.state == "paused" for node in cluster.nodes):
            await commands.run_checked(cluster, ["resume"])
        if set((await asyncio.to_thread(faults.active, cluster)).values()) - {"none"}:
            await commands.run_checked(cluster, ["heal"])
        if any(node.state == "stopped" for node in cluster.nodes):
            await commands.run_checked(cluster, ["start"])
        return {}

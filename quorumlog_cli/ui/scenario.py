"""Prepares the cluster for a guided scenario, and cleans up after it.

The page runs the steps, but may disappear at any moment, so this process owns the cleanup: it undoes all
faults, restores the ack policy, and stops an unfinished saga. One scenario runs at a time, under an id chosen
by its page. A scenario ends

* at the page's request: after the last step, a failed step, Close, or a reload;
* when the page stops renewing its lease, for example after a browser crash;
* when another scenario starts, or this process is interrupted.

The cleanup waits for a running command, but not for the saga. Any later steps are rejected, and the user's
own commands wait for it. A failed cleanup is retried before the next scenario and on exit. No cleanup runs if
this process is killed, so before it changes the ack policy, it prints the command that restores the old one.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from http import HTTPStatus
from itertools import chain
from typing import Final

from kvstore.client import AckSettings, Client, ClientError
from ngrpc.http_server.messages import HttpError
from quorumlog_cli.cluster import faults
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.console.exits import complain
from quorumlog_cli.ui import commands
from quorumlog_cli.ui.language import Text, in_chinese
from quorumlog_cli.ui.saga import GuidedSaga
from quorumlog_cli.ui.sampler import Sampler
from quorumlog_cli.ui.states import Json

WAIT_TIMEOUT_MS: Final = 1000
"""The ack timeout: long enough for a slowed node to respond, and short enough for a viewer to wait out."""
RECOVER_HOLD_MS: Final = 5000
READ_TIMEOUT_S: Final = 15.0
"""Long enough for an election."""

type Flags = dict[str, list[str]]
"""The flags of `ack set`, keyed by setting name."""
RENEW_INTERVAL_S: Final = 0.5
LEASE_INTERVALS: Final = 30
"""The lease duration, counted in intervals so that it cannot expire while this process is suspended."""


class TemporaryPolicy:
    """Changes the ack policy for a scenario, and restores it afterwards. Methods raise ClusterError."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._original: Flags = {}
        self._changes: list[Flags] = []
        """Every attempted change, since even a failed command may have taken effect."""

    async def turn_off(self) -> bool:
        """Remember the policy and turn it off. Return whether it was on."""
        settings = await self._read()
        self._original = _flags(settings)
        if settings.is_on:
            await self.require(0)
        return settings.is_on

    def expect(self, change: Flags) -> None:
        """Record a change that is about to be made. If a scenario runs, its cleanup undoes the change."""
        if not self._original or change in self._changes:
            return
        if not self._changes:
            line = commands.command_line(self._cluster, _command(self._original))
            complain(
                self._cluster.name,
                f"a scenario changes the ack policy until it ends. If it is not restored, run: {line}",
            )
        self._changes.append(change)

    async def require(self, replicas: int) -> Json:
        """Require acks from `replicas` replicas, degrading on timeout. Return the command's result."""
        requested = _flags(
            AckSettings(
                replicas,
                on_timeout="degrade",
                wait_timeout_ms=WAIT_TIMEOUT_MS,
                recover_hold_ms=RECOVER_HOLD_MS,
            )
        )
        self.expect(requested)
        return await commands.run_checked(self._cluster, _command(requested))

    async def restore(self) -> None:
        """Restore the settings that no other program has changed since. Safe to retry after a failure."""
        current = _flags(await self._read()) if self._changes else self._original
        undo = {
            name: flags
            for name, flags in self._original.items()
            if current[name] != flags and any(current[name] == change.get(name) for change in self._changes)
        }
        if undo:
            await commands.run_checked(self._cluster, _command(undo))
        self._original, self._changes = {}, []

    async def _read(self) -> AckSettings:
        login = self._cluster.login
        node = next((node for node in self._cluster.nodes if node.state == "running"), None)
        if node is None:
            raise ClusterError(
                Text("cannot read the ack policy: no node is running", "无法读取确认策略：没有节点在运行")
            )
        try:
            async with Client(node.client_url, user=login.user, password=login.password) as client:
                # After a linearizable read, the node has applied every committed change.
                await client.range("any", count_only=True, timeout_s=READ_TIMEOUT_S)
                return (await client.ack_status(client.endpoints[0])).settings
        except ClientError as error:
            text = Text(f"cannot read the ack policy: {error}", f"无法读取确认策略：{error}")
            raise ClusterError(text) from None


def _flags(settings: AckSettings) -> Flags:
    """Return the settings that scenarios change."""
    return {
        "replicas": [f"--replicas={settings.replicas}"],
        "rules": [f"--require={rule}" for rule in settings.rules or ()] or ["--no-require"],
        "on_timeout": [f"--on-timeout={settings.on_timeout}"],
        "wait_timeout": [f"--wait-timeout={settings.wait_timeout_ms}ms"],
        "recover_hold": [f"--recover-hold={settings.recover_hold_ms}ms"],
    }


def _command(flags: Flags) -> list[str]:
    return ["ctl", "ack", "set", *chain.from_iterable(flags.values())]


class Scenario:
    """The guided scenario in progress, if any, with its lease and its cleanup."""

    def __init__(self, sampler: Sampler) -> None:
        self._sampler = sampler
        self._cluster = sampler.cluster
        self.policy = TemporaryPolicy(self._cluster)
        self.saga = GuidedSaga(self._cluster)
        self._lock = asyncio.Lock()
        self._id: str | None = None
        self._intervals_left = 0
        self._needs_cleanup = False
        self._cleanups = 0

    @property
    def is_cleaning_up(self) -> bool:
        return self._cleanups > 0

    async def wait_for_cleanup(self) -> None:
        """Return once no cleanup is pending, so that none undoes what the user does next."""
        while self.is_cleaning_up:
            async with self._lock:  # which is fair, so this waits behind the cleanup
                pass

    async def begin(self, scenario_id: str) -> Json:
        """Start a scenario, and return whether an ack policy was turned off for it. Raises ClusterError."""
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
        """Renew the lease, and respond when the next renewal is due: timers are unreliable in hidden tabs."""
        if scenario_id == self._id:
            self._intervals_left = LEASE_INTERVALS
            await asyncio.sleep(RENEW_INTERVAL_S)
        return {"is_running": scenario_id == self._id}

    async def end(self, scenario_id: str | None) -> Json:
        """End the scenario and clean up, unless another scenario has started. Raises ClusterError."""
        if scenario_id == self._id:
            self.saga.abandon()
        self._cleanups += 1
        try:
            async with self._lock:
                if self._id in (scenario_id, None):  # with None, this retries a cleanup that has failed
                    self._id = None
                    await self._clean_up()
        finally:
            self._cleanups -= 1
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
        """End the current scenario, if any. Print errors instead of raising them."""
        try:
            await self.end(self._id)
        except ClusterError as error:
            complain(self._cluster.name, str(error))

    async def _clean_up(self) -> None:
        if not self._needs_cleanup:
            return
        try:
            self._sampler.refresh_members()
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
        """Resume, heal and restart the nodes as needed. Raises ClusterError."""
        cluster = self._cluster
        if any(node.state == "paused" for node in cluster.nodes):
            await commands.run_checked(cluster, ["resume"])
        if set((await asyncio.to_thread(faults.active, cluster)).values()) - {"none"}:
            await commands.run_checked(cluster, ["heal"])
        if any(node.state == "stopped" for node in cluster.nodes):
            await commands.run_checked(cluster, ["start"])
        return {}

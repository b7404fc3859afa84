"""Keeps this node on the roll while there is work, and strikes off executors that are silent.

`coordinator.execution.executor_registry` has the theory.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, Protocol

from coordinator.execution import model_index
from coordinator.execution.calls import Tools
from coordinator.execution.executor_registry import HEARTBEAT_TIMEOUT_S, HEARTBEATS_MISSED, ExecutorRegistry
from coordinator.execution.timer_queue import TimerQueue
from coordinator.storage import encoding, keys
from coordinator.storage.kv import Change, Item, KVUnavailable, Write

logger = logging.getLogger(__name__)

HEARTBEAT_INTERVAL_S: Final = 0.4
"""Pause between two signs of life."""
IDLE_AFTER_S: Final = 3.0
"""Executors still show themselves for this long after the last work. Otherwise, if transactions come one by
one, nobody would notice that an executor is gone."""
TAKEOVER_MS: Final = 5_000
"""After this long without a renewal of the clock, an executor of an earlier version is replaced."""
JOIN_POLL_S: Final = 0.1
"""How often a waiting node checks whether it may join, while there is work."""
CLOCK_STOP_MS: Final = 1_000
"""After a longer halt of the coordinator's clock, all transactions get a look. Delays go on meanwhile."""


class Leadership(Protocol):
    """Tells whether this member leads the log."""

    def is_held(self) -> bool: ...


@dataclass(slots=True)
class HeldEpoch:
    """Implements `coordinator.execution.calls.Epoch`."""

    owner: int
    registry: ExecutorRegistry
    is_lost: bool = False
    is_ending: bool = False
    is_primary: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when this node is the keeper, which it stays until the epoch is lost."""

    @property
    def number(self) -> int:
        return self.registry.epoch

    @property
    def revision(self) -> int:
        return self.registry.revision

    def is_registered(self, owner: int) -> bool:
        return owner in self.registry.executors

    def receive(self, registry: ExecutorRegistry) -> None:
        if self.owner in registry.executors:
            self.registry = registry
            if registry.primary == self.owner:
                self.is_primary.set()
        else:
            self.is_lost = True


@dataclass(slots=True)
class _Heartbeat:
    """The latest sign of life of another executor."""

    revision: int
    seen_s: float
    missed: int = 0
    """How many signs the store has taken from this node since then."""


class Membership:
    def __init__(self, timers: TimerQueue, tools: Tools, leadership: Leadership) -> None:
        self.registry = ExecutorRegistry()
        self.is_paused = False
        """True while nothing may be done without the consent of an operator."""
        self.report: Callable[[], bytes] = lambda: b"{}"
        """Returns what this node tells others with its signs of life."""
        self._timers = timers
        self._tools = tools
        self._leadership = leadership
        self.epoch: HeldEpoch | None = None
        """The latest epoch of this node."""
        self._heartbeats: dict[int, _Heartbeat] = {}
        timers.is_mine = self._is_mine

    @property
    def held(self) -> HeldEpoch | None:
        """The epoch in which this node executes transactions now, if it does."""
        epoch = self.epoch
        return epoch if epoch is not None and not (epoch.is_lost or epoch.is_ending) else None

    def _is_mine(self, gid: str, owner: int) -> bool:
        return self.epoch is not None and self.registry.owner(gid, owner) == self.epoch.owner

    def receive(self, item: Item | Change) -> None:
        """Learn who is on the roll."""
        self.registry = ExecutorRegistry.read(item)
        self._heartbeats = {
            number: heartbeat
            for number, heartbeat in self._heartbeats.items()
            if number in self.registry.executors
        }
        if self.epoch is not None:
            self.epoch.receive(self.registry)
        self._timers.reassign()

    def receive_heartbeat(self, change: Item | Change) -> None:
        """Learn that an executor lives."""
        if change.value is not None:
            number = int(change.key.removeprefix(keys.HEARTBEAT))
            self._heartbeats[number] = _Heartbeat(change.revision, _now_s())

    # --- joining and leaving --------------------------------------------------------------------------------

    async def join(self) -> HeldEpoch:
        """Wait until this node should execute transactions. Return its epoch."""
        while True:
            await self._wait_until_needed()
            number = self.registry.next_epoch(self._tools.unix_ms())
            left = self.epoch.owner if self.epoch else 0
            others = {each: name for each, name in self.registry.executors.items() if each != left}
            try:
                await self._change({**others, number: self._tools.node}, number, [left] if left else [])
            except KVUnavailable as error:
                logger.info("this member cannot execute transactions yet: %s", error)
                await asyncio.sleep(JOIN_POLL_S)
            if number in self.registry.executors and self.registry.executors[number] == self._tools.node:
                self.epoch = HeldEpoch(number, self.registry)
                self.epoch.receive(self.registry)
                self._timers.reassign()
                return self.epoch

    async def _wait_until_needed(self) -> None:
        clock, timers = self._tools.clock, self._timers
        waited_ms = 0
        while True:
            if not timers or self.is_paused:
                waited_ms = 0
                timers.changed.clear()
                await timers.changed.wait()
            elif self.registry.is_open or self._leadership.is_held():
                return
            elif min(waited_ms, clock.silence_ms()) >= TAKEOVER_MS:
                return
            else:
                await asyncio.sleep(JOIN_POLL_S)
                waited_ms += int(JOIN_POLL_S * 1000)

    async def leave(self, epoch: HeldEpoch) -> None:
        """Let others continue at once."""
        try:
            while not epoch.is_lost:
                await self._fence([epoch.owner])
        except KVUnavailable as error:
            logger.info("the other executors have to find out that this one ends: %s", error)

    async def _fence(self, numbers: Iterable[int], conditions: Mapping[str, int] | None = None) -> None:
        gone = {*numbers}
        left = {number: name for number, name in self.registry.executors.items() if number not in gone}
        await self._change(left, self.registry.next_epoch(self._tools.unix_ms()), gone, conditions)

    async def _change(
        self,
        executors: Mapping[int, str],
        epoch: int,
        gone: Iterable[int],
        conditions: Mapping[str, int] | None = None,
    ) -> None:
        """Write another roll, unless somebody else was faster."""
        registry, kv = self.registry, self._tools.kv
        puts = {keys.REGISTRY: registry.value(epoch, executors)}
        if epoch in executors:
            puts[keys.heartbeat_key(epoch)] = self.report()
        puts |= await model_index.inherit(kv, registry.epoch, epoch)
        deletes = [keys.heartbeat_key(number) for number in gone]
        await kv.write(Write({keys.REGISTRY: registry.revision, **(conditions or {})}, puts, deletes))

    # --- signs of life --------------------------------------------------------------------------------------

    async def send_heartbeats(self, epoch: HeldEpoch) -> None:
        """Show while there is work that this node lives, and strike off those that do not, until the epoch is
        lost. The keeper also writes the time."""
        ahead_ms = await self._wall_clock_ahead_ms()
        reported, updates, idle_at = b"", 0, 0.0
        while not epoch.is_lost:
            if self._timers or self._timers.updates != updates:
                updates, idle_at = self._timers.updates, _now_s() + IDLE_AFTER_S
            now, unix_ms, report = self._tools.clock.now(), self._tools.unix_ms(), self.report()
            stopped_ms = unix_ms - now - ahead_ms
            if stopped_ms > CLOCK_STOP_MS:
                self._timers.bring_forward(stopped_ms)
            if abs(stopped_ms) > CLOCK_STOP_MS:  # if it is negative, the wall clock was corrected
                ahead_ms += stopped_ms
            if _now_s() < idle_at or report != reported:
                try:
                    if await self._send_heartbeat(epoch, now, unix_ms, report):
                        reported = report
                        await self._fence_silent(epoch)
                except KVUnavailable as error:
                    logger.info("the store takes no signs of life: %s", error)
            else:  # then nobody shows anything
                for heartbeat in self._heartbeats.values():
                    heartbeat.seen_s, heartbeat.missed = _now_s(), 0
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)

    async def _send_heartbeat(self, epoch: HeldEpoch, now: int, unix_ms: int, report: bytes) -> bool:
        puts = {keys.heartbeat_key(epoch.owner): report}
        if epoch.is_primary.is_set():
            puts |= {keys.CLOCK: encoding.encode(now), keys.CLOCK_UNIX: encoding.encode(unix_ms)}
        while not epoch.is_lost:
            heartbeat = Write({keys.REGISTRY: epoch.revision}, puts, is_periodic=True)
            if await self._tools.kv.write(heartbeat) is not None:
                return True
        return False

    async def _fence_silent(self, epoch: HeldEpoch) -> None:
        """Strike off executors that have been silent while the store took signs of this one."""
        silent = {}
        for number in self.registry.executors.keys() - {epoch.owner}:
            heartbeat = self._heartbeats.setdefault(number, _Heartbeat(0, _now_s()))
            heartbeat.missed += 1
            if heartbeat.missed >= HEARTBEATS_MISSED and _now_s() - heartbeat.seen_s >= HEARTBEAT_TIMEOUT_S:
                silent[number] = heartbeat.revision
        if silent:
            names = ", ".join(self.registry.executors[number] for number in silent)
            unchanged = {keys.heartbeat_key(number): revision for number, revision in silent.items()}
            await self._fence(silent, unchanged)
            if self.registry.executors.keys().isdisjoint(silent):  # else a late sign has come first
                logger.warning("%s executes no transactions any more; others continue them", names)

    async def _wall_clock_ahead_ms(self) -> int:
        """Return how far the wall clock was ahead of the coordinator's at the last renewal."""
        tools = self._tools
        clock, unix = await tools.kv.get(keys.CLOCK), await tools.kv.get(keys.CLOCK_UNIX)
        if clock is None or unix is None or clock.revision != unix.revision:
            return tools.unix_ms() - tools.clock.now()
        return int(unix.value) - int(clock.value)


def _now_s() -> float:
    return asyncio.get_running_loop().time()

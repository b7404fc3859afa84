"""Keeps this node on the roll while there is work, and strikes off executors that are silent.

`coordinator.execution.roll` has the theory.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, Protocol

from coordinator.execution import model_index
from coordinator.execution.calls import Tools
from coordinator.execution.roll import SIGNS_MISSED, SILENT_S, Roll
from coordinator.execution.timer_queue import TimerQueue
from coordinator.storage import records
from coordinator.storage.kv import Change, Item, KVUnavailable, Write

logger = logging.getLogger(__name__)

SIGN_S: Final = 0.4
"""Pause between two signs of life."""
REST_S: Final = 3.0
"""Executors still show themselves for this long after the last work. Otherwise, if transactions come one by
one, nobody would notice that an executor is gone."""
TAKEOVER_MS: Final = 5_000
"""After this long without a renewal of the clock, an executor of an earlier version is replaced."""
LOOK_S: Final = 0.1
"""How often a waiting node checks whether it may join, while there is work."""
HALT_MS: Final = 1_000
"""After a longer halt of the coordinator's clock, all transactions get a look. Delays go on meanwhile."""


class Leadership(Protocol):
    """Tells whether this member leads the log."""

    def is_held(self) -> bool: ...


@dataclass(slots=True)
class HeldEpoch:
    """Implements `coordinator.execution.calls.Epoch`."""

    owner: int
    roll: Roll
    is_lost: bool = False
    is_ending: bool = False
    is_keeper: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when this node is the keeper, which it stays until the epoch is lost."""

    @property
    def number(self) -> int:
        return self.roll.epoch

    @property
    def revision(self) -> int:
        return self.roll.revision

    def is_at_work(self, owner: int) -> bool:
        return owner in self.roll.executors

    def receive(self, roll: Roll) -> None:
        if self.owner in roll.executors:
            self.roll = roll
            if roll.keeper == self.owner:
                self.is_keeper.set()
        else:
            self.is_lost = True


@dataclass(slots=True)
class _Sign:
    """The latest sign of life of another executor."""

    revision: int
    seen_s: float
    missed: int = 0
    """How many signs the store has taken from this node since then."""


class Membership:
    def __init__(self, timers: TimerQueue, tools: Tools, leadership: Leadership) -> None:
        self.roll = Roll()
        self.is_paused = False
        """True while nothing may be done without the consent of an operator."""
        self.report: Callable[[], bytes] = lambda: b"{}"
        """Returns what this node tells others with its signs of life."""
        self._timers = timers
        self._tools = tools
        self._leadership = leadership
        self.epoch: HeldEpoch | None = None
        """The latest epoch of this node."""
        self._signs: dict[int, _Sign] = {}
        timers.is_mine = self._is_mine

    @property
    def held(self) -> HeldEpoch | None:
        """The epoch in which this node executes transactions now, if it does."""
        epoch = self.epoch
        return epoch if epoch is not None and not (epoch.is_lost or epoch.is_ending) else None

    def _is_mine(self, gid: str, owner: int) -> bool:
        return self.epoch is not None and self.roll.owner(gid, owner) == self.epoch.owner

    def receive(self, item: Item | Change) -> None:
        """Learn who is on the roll."""
        self.roll = Roll.read(item)
        self._signs = {number: sign for number, sign in self._signs.items() if number in self.roll.executors}
        if self.epoch is not None:
            self.epoch.receive(self.roll)
        self._timers.reassign()

    def receive_sign(self, change: Item | Change) -> None:
        """Learn that an executor lives."""
        if change.value is not None:
            number = int(change.key.removeprefix(records.SIGN))
            self._signs[number] = _Sign(change.revision, _now_s())

    # --- joining and leaving --------------------------------------------------------------------------------

    async def join(self) -> HeldEpoch:
        """Wait until this node should execute transactions. Return its epoch."""
        while True:
            await self._until_wanted()
            number = self.roll.next_epoch(self._tools.unix_ms())
            left = self.epoch.owner if self.epoch else 0
            others = {each: name for each, name in self.roll.executors.items() if each != left}
            try:
                await self._change({**others, number: self._tools.node}, number, [left] if left else [])
            except KVUnavailable as error:
                logger.info("this member cannot execute transactions yet: %s", error)
                await asyncio.sleep(LOOK_S)
            if number in self.roll.executors and self.roll.executors[number] == self._tools.node:
                self.epoch = HeldEpoch(number, self.roll)
                self.epoch.receive(self.roll)
                self._timers.reassign()
                return self.epoch

    async def _until_wanted(self) -> None:
        clock, timers = self._tools.clock, self._timers
        waited_ms = 0
        while True:
            if not timers or self.is_paused:
                waited_ms = 0
                timers.changed.clear()
                await timers.changed.wait()
            elif self.roll.is_open or self._leadership.is_held():
                return
            elif min(waited_ms, clock.silence_ms()) >= TAKEOVER_MS:
                return
            else:
                await asyncio.sleep(LOOK_S)
                waited_ms += int(LOOK_S * 1000)

    async def leave(self, epoch: HeldEpoch) -> None:
        """Let others continue at once."""
        try:
            while not epoch.is_lost:
                await self._strike_off([epoch.owner])
        except KVUnavailable as error:
            logger.info("the other executors have to find out that this one ends: %s", error)

    async def _strike_off(self, numbers: Iterable[int], conditions: Mapping[str, int] | None = None) -> None:
        gone = {*numbers}
        left = {number: name for number, name in self.roll.executors.items() if number not in gone}
        await self._change(left, self.roll.next_epoch(self._tools.unix_ms()), gone, conditions)

    async def _change(
        self,
        executors: Mapping[int, str],
        epoch: int,
        gone: Iterable[int],
        conditions: Mapping[str, int] | None = None,
    ) -> None:
        """Write another roll, unless somebody else was faster."""
        roll, kv = self.roll, self._tools.kv
        puts = {records.EXECUTOR: roll.value(epoch, executors)}
        if epoch in executors:
            puts[records.sign_key(epoch)] = self.report()
        puts |= await model_index.inherit(kv, roll.epoch, epoch)
        deletes = [records.sign_key(number) for number in gone]
        if not roll.executors:
            deletes.append(records.PARTICIPANTS)  # of an earlier version
        await kv.write(Write({records.EXECUTOR: roll.revision, **(conditions or {})}, puts, deletes))

    # --- signs of life --------------------------------------------------------------------------------------

    async def stay(self, epoch: HeldEpoch) -> None:
        """Show while there is work that this node lives, and strike off those that do not, until the epoch is
        lost. The keeper also writes the time."""
        ahead_ms = await self._wall_clock_ahead_ms()
        told, updates, rest_at = b"", 0, 0.0
        while not epoch.is_lost:
            if self._timers or self._timers.updates != updates:
                updates, rest_at = self._timers.updates, _now_s() + REST_S
            now, unix_ms, report = self._tools.clock.now(), self._tools.unix_ms(), self.report()
            halt_ms = unix_ms - now - ahead_ms
            if halt_ms > HALT_MS:
                self._timers.bring_forward(halt_ms)
            if abs(halt_ms) > HALT_MS:  # if it is negative, the wall clock was corrected
                ahead_ms += halt_ms
            if _now_s() < rest_at or report != told:
                try:
                    if await self._show(epoch, now, unix_ms, report):
                        told = report
                        await self._replace_silent(epoch)
                except KVUnavailable as error:
                    logger.info("the store takes no signs of life: %s", error)
            else:  # then nobody shows anything
                for sign in self._signs.values():
                    sign.seen_s, sign.missed = _now_s(), 0
            await asyncio.sleep(SIGN_S)

    async def _show(self, epoch: HeldEpoch, now: int, unix_ms: int, report: bytes) -> bool:
        puts = {records.sign_key(epoch.owner): report}
        if epoch.is_keeper.is_set():
            puts |= {records.CLOCK: records.encode(now), records.CLOCK_UNIX: records.encode(unix_ms)}
        while not epoch.is_lost:
            sign = Write({records.EXECUTOR: epoch.revision}, puts, is_periodic=True)
            if await self._tools.kv.write(sign) is not None:
                return True
        return False

    async def _replace_silent(self, epoch: HeldEpoch) -> None:
        """Strike off executors that have been silent while the store took signs of this one."""
        silent = {}
        for number in self.roll.executors.keys() - {epoch.owner}:
            sign = self._signs.setdefault(number, _Sign(0, _now_s()))
            sign.missed += 1
            if sign.missed >= SIGNS_MISSED and _now_s() - sign.seen_s >= SILENT_S:
                silent[number] = sign.revision
        if silent:
            names = ", ".join(self.roll.executors[number] for number in silent)
            unchanged = {records.sign_key(number): revision for number, revision in silent.items()}
            await self._strike_off(silent, unchanged)
            if self.roll.executors.keys().isdisjoint(silent):  # else a late sign has come first
                logger.warning("%s executes no transactions any more; others continue them", names)

    async def _wall_clock_ahead_ms(self) -> int:
        """Return how far the wall clock was ahead of the coordinator's at the last renewal."""
        tools = self._tools
        clock, unix = await tools.kv.get(records.CLOCK), await tools.kv.get(records.CLOCK_UNIX)
        if clock is None or unix is None or clock.revision != unix.revision:
            return tools.unix_ms() - tools.clock.now()
        return int(unix.value) - int(clock.value)


def _now_s() -> float:
    return asyncio.get_running_loop().time()

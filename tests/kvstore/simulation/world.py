"""One seed: members that crash, pause, stop and are cut off, compactions, and clients that write, watch, hold
leases and take locks.

The simulator makes the faults, and checks the log underneath. When the faults are over, all leases must end
and each watch must have everything. Then the judge of the long runs compares all that clients were told with
what happened.

Nothing depends on real time: work that would pause because it takes long does not do so here. So a seed is
always the same run.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import sys
import tempfile
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final
from unittest import mock

from kvstore import lock_leases, slices
from kvstore.client import AckSettings, Client, ClientError, Put, Txn, prefix_range, sessions
from kvstore.storage import sweeper
from raft.core.types import Entry
from raft.testing import TICK, AnswerChecker, CoreSettings, NetworkFaults, Profile, Violation
from raft.testing.check import MEMORY_FILE_SYSTEM
from raft.testing.faults.profile import SnapshotSettings
from raft.testing.runtime.simulation import RuntimeSimulation
from raft.testing.simulator import Result
from raft.testing.world.event_loop import TICK_S, VirtualLoop
from tests.kvstore.simulation.members import Member, Stores
from tests.soak.watch_and_lock_clients import Holder, Locker, Watch, Writer
from tests.soak.watch_and_lock_judge import DATA, LEASED, Judge, Told, compare
from tests.support.kvstore.channel import Server, connecting_to

logger = logging.getLogger("kvstore")

ALL: Final = b"\0"
STEPS: Final = 3000
POLL_S: Final = 0.5


class _Watch(Watch):
    """Leaves often, and comes back late: often enough that a compaction overtakes it."""

    stays = (1, 3, 10, 30)
    rests = 0.02
    away_s_max = 4.0


class _Holder(Holder):
    """Often renews its lease when a leader is just about to end it."""

    def pause_s(self, ttl_s: int) -> float:
        return ttl_s + self.random.uniform(0.5, 1.5) if self.random.random() < 0.7 else super().pause_s(ttl_s)


CLIENTS: Final = (Writer, Writer, _Holder, _Holder, _Holder, Locker, Locker)


def draw_profile(random_: random.Random) -> Profile:
    """Draw which faults strike, and how often. Clocks run at the same speed: leases depend on that."""

    def rate(share: float, low: float, high: float) -> float:
        return random_.uniform(low, high) if random_.random() < share else 0.0

    return Profile(
        voters=3,
        core=CoreSettings(election_timeout_ticks=random_.choice((4, 6))),
        network=NetworkFaults(delay_max=random_.choice((50, 300)), drop=random_.choice((0.0, 0.02))),
        codec=True,
        batching=random_.choice((0.0, 0.3)),
        clock_skew=0.0,
        write_delay_max=TICK // 20,
        apply_delay_max=TICK // 50,
        crash_ticks=rate(0.6, 10, 40),
        crash_all=0.1,
        crash_in_write=0.2,
        crash_at_moment=0.0,
        cut_at_moment=0.0,
        down_ticks_max=random_.choice((4.0, 20.0)),
        keep_state=1.0,
        partition_ticks=rate(0.6, 10, 40),
        partition_length_ticks=20.0,
        pause_ticks=rate(0.6, 10, 40),
        pause_length_ticks=20.0,
        slow_disk_ticks=rate(0.3, 10, 40),
        disk_error_ticks=0.0,
        campaign_ticks=rate(0.3, 10, 40),
        clients=len(CLIENTS),
        keys=1,
        think_ticks_max=1.0,
        timeout_ticks=1.0,
        read_share=0.0,
        compare_share=0.0,
        padding_bytes_max=0,
        snapshots=SnapshotSettings(
            compacts=True,
            segment_bytes=2048,
            log_bytes_max=random_.choice((0, 0, 1 << 20)),
            flush_share=0.5,
        ),
    )


class _Worker:
    """Fits the simulator's Client."""

    def __init__(self, world: StoreSimulation, number: int) -> None:
        self._world = world
        self.worker = CLIENTS[number](world.endpoints, world.told, f"{world.seed}/{number}")
        self.is_done = False

    def think(self) -> None:
        self._world.begin(self._run())

    async def _run(self) -> None:
        await self.worker.run()
        self.is_done = True

    def stop(self) -> None:
        self.worker.is_stopping = True


class _NoAnswers(AnswerChecker):
    """Leaves all answers to the judge."""

    def committed(self, entries: Iterable[Entry]) -> None:
        pass


class StoreSimulation(RuntimeSimulation):
    node_type = Member
    probes_members = False

    def __init__(self, seed: int, root: Path, *, steps: int = STEPS, trace: Any = None) -> None:
        profile = draw_profile(random.Random(seed))
        self._stores = Stores(root)
        self.told = Told()
        self.judge = Judge()
        self.endpoints = [f"member:{node_id}" for node_id in range(1, profile.voters + 1)]
        super().__init__(seed, steps=steps, profile=profile, trace=trace)
        self._loop = VirtualLoop(self.clock, round_delay=lambda: 0)
        """Of all clients."""
        spans = [(ALL, ALL), prefix_range(DATA), prefix_range(LEASED), (DATA + b"00", b"")]
        self._watches = [
            (_Watch if number else Watch)(self.endpoints, self.told, f"{seed}/watch/{number}", *span)
            for number, span in enumerate(spans)
        ]
        self._is_over = False

    def now_s(self) -> float:
        return self.clock.now * TICK_S / TICK

    def begin(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` among the clients. If it fails, the run ends."""

        async def checked() -> None:
            try:
                await work
            except Exception as error:
                self._loop.add_finding(error)

        self._loop.post(lambda: self._loop.create_task(checked()))

    def close(self) -> None:
        """Let go of what clients and members still have open."""
        self._loop.kill()
        self._loop.release()
        self._stores.close()

    def _make_answer_checker(self) -> AnswerChecker:
        return _NoAnswers()

    def _make_application(self, ignored: frozenset[str]) -> Stores:
        return self._stores

    def _make_client(self, number: int) -> Any:
        return _Worker(self, number)

    def _safety_phase(self) -> None:
        for watch in self._watches:
            self.begin(watch.run())
        self.begin(self._compact())
        super()._safety_phase()

    async def _compact(self) -> None:
        """Compact again and again, but never what the first watch still needs."""
        random_ = self.split_random()
        async with Client(self.endpoints) as client:
            while not self._is_over:
                await asyncio.sleep(random_.uniform(0.2, 3))
                revision = self._watches[0].needed - 1 - random_.choice((0, random_.randrange(20)))
                if revision > 1:
                    with suppress(ClientError):  # an earlier one went further, or nobody leads
                        await client.compact(revision)
                        self.told.counts["compactions"] += 1

    def _step(self) -> None:
        super()._step()
        self.counts["writes_acknowledged"] = self.told.counts["writes acknowledged"]

    def _check_final_states(self) -> None:
        self._stop_clients()
        self.begin(self._settle())
        while not self._is_over:
            self._step()
        super()._check_final_states()

    async def _settle(self) -> None:
        """Wait until all leases have ended and all watches have everything, and compare."""
        await _until(lambda: all(client.is_done for client in self._clients))
        async with Client(self.endpoints) as client:
            while await client.lease_list():  # noqa: ASYNC110 # the clock is virtual
                await asyncio.sleep(POLL_S)
            last = Txn().then(*(Put(key) for key in (DATA + b"00", LEASED + b"end")))
            revision = (await client.txn(last)).header.revision
            await _until(lambda: all(watch.needed > revision for watch in self._watches))
            found = await client.range(ALL, ALL, revision=revision)
        for problem in compare(self.judge, self.told, self._watches, revision, found):
            raise Violation("told_as_it_happened", problem)
        self._is_over = True


class SemiSyncSimulation(StoreSimulation):
    """The same with a distant member, and an operator who changes the ack policy and moves the leader. The
    faults then leave the policy unmet, degraded or flapping."""

    def _safety_phase(self) -> None:
        delay, far = self.network._delay, self.profile.voters
        self.network._delay = lambda message: (
            delay(message) + TICK // 10 * (far in (message.sender, message.to))
        )
        self.begin(self._operate())
        super()._safety_phase()

    async def _operate(self) -> None:
        random_ = self.split_random()
        async with Client(self.endpoints) as client:
            while not self.faults_stopped:
                settings = AckSettings(
                    replicas=self.profile.voters - 1,
                    wait_point=random_.choice(("after_apply", "before_apply")),
                    on_timeout=random_.choice(("fail", "degrade")),
                    wait_timeout_ms=random_.choice((500, 2000)),
                    recover_hold_ms=random_.choice((500, 2000)),
                )
                await asyncio.sleep(POLL_S)
                with suppress(ClientError):
                    await client.ack_set(settings)
                    self.told.counts["policies"] += 1
                    await asyncio.sleep(random_.uniform(1, 20))
                    await client.move_leader(
                        random_.choice(self.endpoints), random_.choice(sorted(self.nodes))
                    )


async def _until(is_true: Callable[[], bool]) -> None:
    while not is_true():  # noqa: ASYNC110 # the clock is virtual
        await asyncio.sleep(POLL_S)


@contextmanager
def _virtual(world: StoreSimulation) -> Iterator[None]:
    """Let the client library connect to the members of `world`, and nothing depend on real time or chance."""

    def server_at(endpoint: str) -> Server | None:
        return world.nodes[int(endpoint.rpartition(":")[2])].server

    before = random.getstate(), sys.get_asyncgen_hooks(), logger.level
    random.seed(world.seed)
    # In a process that was killed no `finally` runs, and nobody reads its log.
    sys.set_asyncgen_hooks(finalizer=lambda _: None)
    logger.setLevel(logging.CRITICAL + 1)
    try:
        with ExitStack() as stack:
            for module in (slices, sweeper):
                stack.enter_context(mock.patch.object(module, "perf_counter", lambda: 0.0))
            stack.enter_context(connecting_to(server_at))
            stack.enter_context(mock.patch.object(lock_leases, "secrets", random))
            stack.enter_context(
                mock.patch.object(sessions, "token_hex", lambda size: random.randbytes(size).hex())
            )
            yield
    finally:
        random.setstate(before[0])
        sys.set_asyncgen_hooks(*before[1])
        logger.setLevel(before[2])


def run_store_seed(seed: int, *, steps: int = STEPS, trace: Any = None, semi_sync: bool = False) -> Result:
    """Run one seed to its end. Its counts include those of the clients."""
    where = MEMORY_FILE_SYSTEM if os.access(MEMORY_FILE_SYSTEM, os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="store-simulation-", dir=where) as root:
        world = (SemiSyncSimulation if semi_sync else StoreSimulation)(
            seed, Path(root), steps=steps, trace=trace
        )
        with _virtual(world):
            try:
                result = world.run()
            finally:
                world.close()
        result.counts.update({f"clients: {name}": count for name, count in world.told.counts.items()})
        return result

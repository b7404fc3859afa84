"""One seeded run.

In half of the seeds only one voter, the canary, ever runs a faulty program. The other voters must then never
diverge. In the other seeds any voter may get any program, also all at once after a crash. In the end all run
a program that accepts every command, and must serve equal states. Where they ask for it, an operator helps.
"""

import asyncio
import re
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random

import raft
from raft.core.messages import Message, StateReport
from raft.runtime.factories import NodeFactories
from raft.transport.memory_network import DROP
from tests.mixed_programs import programs
from tests.mixed_programs.ledger import Ledger, Violation
from tests.support.raft.cluster import Cluster, steady, url
from tests.support.virtual_loop import run_virtually

CALL_TIMEOUT_S = 3.0
RECOVERY_S = 120.0
SETTLE_S = 5.0
FAULTY = (programs.lenient, programs.crashing, programs.upgraded)
LEARNER_ID = 9
HAS_NO_STATE = "waiting for another member's|fetch(es)? a voter's state"


class Killed(raft.RaftError):
    applied = "unknown"


class Disk:
    """The workers of one process. Their jobs take time, and those that have not begun die with it."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._generation = 0
        self._free_s = 0.0

    def kill(self) -> None:
        self._generation += 1

    def submit(self, job: Callable, done: Callable) -> None:
        loop = asyncio.get_running_loop()
        self._free_s = max(self._free_s, loop.time()) + self._random.choice((0.0001, 0.002, 0.02))
        loop.call_at(self._free_s, self._run, job, done, self._generation)

    def _run(self, job: Callable, done: Callable, generation: int) -> None:
        try:
            if generation != self._generation:
                raise Killed("the process was killed")
            result = job()
        except Exception as error:
            done(None, error)
        else:
            done(result, None)

    async def stop(self) -> None:
        await asyncio.sleep(max(self._free_s - asyncio.get_running_loop().time(), 0) + 0.0001)


class Simulation(Cluster):
    canary_share = 0.5
    fault_count = 12
    has_rows = False

    def __init__(self, seed: int, path: Path) -> None:
        self.random = random = Random(seed)
        has_canary = random.random() < self.canary_share
        size = random.choice((3, 3, 5) if has_canary else (1, 2, 3, 3, 4))
        log_bytes = random.choice((4096, 1 << 16))
        super().__init__(
            path, size, tick_interval_s=0.1, log_segment_bytes=log_bytes, log_bytes_max=2 * log_bytes
        )
        self.canary = random.randint(1, size) if has_canary else 0
        self.has_version = random.random() < 0.5
        self.programs: dict[int, Callable] = dict.fromkeys(self.members, programs.correct)
        self._removed: set[int] = set()
        self.ledger = Ledger()
        self.counts: Counter[str] = Counter()
        self._disks: dict[int, Disk] = {}
        self._numbers = count(1)
        self._was_learner_idle = False
        self._arrivals_s: dict[tuple[int, int], float] = {}
        self.network.fault = self._delay_s

    def run(self) -> Counter[str]:
        """Return how often each situation occurred. Raises Violation."""
        run_virtually(self._run())
        return self.counts

    async def _run(self) -> None:
        async with self:
            await self._add_learner()
            clients = [asyncio.create_task(self._client()) for _ in range(3)]
            for _ in range(self.fault_count):
                await asyncio.sleep(self.random.choice((0.05, 0.5, 2.0)))
                await self._fault()
            for client in clients:
                client.cancel()
            for result in await asyncio.gather(*clients, return_exceptions=True):
                if isinstance(result, Exception):
                    raise result
            await self._recover()

    async def _add_learner(self) -> None:
        await self.nodes[1].read_barrier(timeout_s=60)
        await self.nodes[1].add_member(LEARNER_ID, [url(LEARNER_ID)], is_learner=True, timeout_s=60)
        path = str(self.directory / f"n{LEARNER_ID}")
        raft.DataDirectory.open(
            path, cluster_id=77, node_id=LEARNER_ID, members=self.members, is_joining=True
        ).close()
        self.programs[LEARNER_ID] = self.random.choice((programs.idle, programs.correct, *FAULTY))
        await self.start(LEARNER_ID)

    async def start(self, node_id: int) -> raft.Node:
        machine = programs.machine(
            self.programs[node_id], has_version=self.has_version, has_rows=self.has_rows
        )
        self._was_learner_idle |= self.programs[node_id] is programs.idle
        disk = self._disks[node_id] = Disk(self.random)
        node = await raft.Node.start(
            self.config(node_id, **({"peer_urls": (url(node_id),)} if node_id == LEARNER_ID else {})),
            machine,
            transport=self.network.transport(node_id),
            make_worker=lambda _: disk,
            factories=NodeFactories(
                random_bits=self.random.getrandbits, clock_s=asyncio.get_running_loop().time
            ),
        )
        self.nodes[node_id], self.machines[node_id] = steady(node), machine
        return node

    def _delay_s(self, message: Message) -> float:
        if isinstance(message, StateReport) and self.random.random() < 0.02:
            return DROP
        now_s, link = asyncio.get_running_loop().time(), (message.sender, message.to)
        arrival_s = now_s + self.random.choice((0.001, 0.001, 0.03))
        self._arrivals_s[link] = arrival_s = max(arrival_s, self._arrivals_s.get(link, 0.0) + 1e-5)
        return arrival_s - now_s

    # Callers

    async def _client(self) -> None:
        while True:
            await asyncio.sleep(self.random.choice((0.001, 0.02, 0.3)))
            if self.nodes:
                node_id = self.random.choice(sorted(self.nodes))
                await (self._write if self.random.random() < 0.7 else self._read)(node_id)

    async def _write(self, node_id: int) -> None:
        number = next(self._numbers)
        try:
            await self._propose(node_id, [self.random.choice(programs.KINDS), number])
        except (raft.RaftError, KeyError) as error:
            self._note_error(node_id, error)
            if getattr(error, "applied", "no") == "no":
                self.ledger.refused.add(number)
        else:
            self.counts["acknowledged"] += 1
            self.ledger.acknowledged.add(number)

    async def _propose(self, node_id: int, command: list) -> None:
        await self.nodes[node_id].propose(command, timeout_s=CALL_TIMEOUT_S)

    async def _read(self, node_id: int, timeout_s: float = CALL_TIMEOUT_S) -> list | None:
        ledger, machine = self.ledger.copy(), self.machines[node_id]
        try:
            await self.nodes[node_id].read_barrier(timeout_s=timeout_s)
        except raft.RaftError as error:
            self._note_error(node_id, error)
            return None
        if node_id != LEARNER_ID or not self._was_learner_idle:  # only a digest shows that nothing was done
            self.counts["reads"] += 1
            ledger.check(programs.numbers_of(machine), node_id)
        return programs.numbers_of(machine)

    def _note_error(self, node_id: int, error: Exception) -> None:
        self.counts[type(error).__name__] += 1
        is_healthy = self.canary and node_id not in (self.canary, LEARNER_ID)
        # With a version, the others leave a newer command to the canary.
        if is_healthy and not self.has_version and isinstance(error, raft.StateDiverged):
            if not self.counts["faults_beside_the_canary"]:
                raise Violation(f"the canary has stopped member {node_id}: {error}")

    # Faults

    async def _fault(self) -> None:
        random, voters = self.random, sorted(self.members)
        kind = random.choice(("deploy", "deploy", "deploy", "crash of all", "cut", "heal", "learner"))
        if kind == "deploy":
            node_id = self.canary or random.choice(voters)
            await self._end(node_id)
            await self._deploy(node_id, random.choice((programs.correct, *FAULTY)))
        elif kind == "learner":
            await self._end(LEARNER_ID)
            await self._deploy(LEARNER_ID, random.choice((programs.idle, programs.correct, *FAULTY)))
        elif kind == "heal":
            self.network.heal()
        elif kind == "cut":
            node_id = random.choice(voters)
            self.counts["faults_beside_the_canary"] += node_id != self.canary
            self.network.heal()
            self.network.isolate(node_id, [other for other in self.programs if other != node_id])
        else:
            self.counts["crashes_of_all"] += 1
            await asyncio.gather(*(self._end(node_id, kills=True) for node_id in voters))
            program = random.choice((programs.correct, *FAULTY))
            for node_id in voters:
                await self._deploy(node_id, self.programs[node_id] if self.canary else program)

    async def _end(self, node_id: int, *, kills: bool = False) -> None:
        node = self.nodes.pop(node_id, None)
        if node is None:
            return
        if node._shutdown.fatal is not None:
            raise Violation(f"member {node_id} has stopped by itself: {node._shutdown.fatal!r}")
        if kills or self.random.random() < 0.5:
            self._disks[node_id].kill()
            node._driver.on_fatal(Killed("the process was killed"))
        self.counts["snapshots"] += node.stats.snapshots_installed
        await node.stop()

    async def _deploy(self, node_id: int, program: Callable) -> None:
        self.programs[node_id] = program
        with suppress(raft.UpgradeRequired):  # its state is too new for this program
            await self.start(node_id)

    async def _discard_kept_states(self) -> None:
        """Follow the advice of the members that contradict a decision, and that no majority overrules."""
        for node_id, node in list(self.nodes.items()):
            if "so it is kept" in node.status().state_problem:
                self.counts["operator_choices"] += 1
                await self._end(node_id)
                name = "rows" if self.has_rows else "state.json"
                (self.directory / f"n{node_id}/state" / name).rename(
                    self.directory / f"{next(self._numbers)}"
                )
                await self.start(node_id)

    def _voters(self) -> list[int]:
        return [node_id for node_id in self.members if node_id not in self._removed]

    async def _break_tie(self) -> bool:
        """Follow the advice of voters whose outcomes tie, while the one that could decide has no state:
        remove that voter. Return whether there was such a tie."""
        problems = {node_id: self.nodes[node_id].status().state_problem for node_id in self._voters()}
        tied = [node_id for node_id, text in problems.items() if "neither has a majority" in text]
        empty = [node_id for node_id, text in problems.items() if re.search(HAS_NO_STATE, text)]
        if not (tied and empty):
            return False
        self.counts["operator_choices"] += 1
        await self._end(empty[0])
        await self.nodes[tied[0]].remove_member(empty[0], timeout_s=RECOVERY_S)
        self._removed.add(empty[0])
        return True

    async def _recover(self) -> None:
        self.network.heal()
        may_tie = not self.canary  # one faulty voter must never cause a tie
        if self.canary:
            await asyncio.sleep(SETTLE_S)  # or two correct voters could judge one command with two programs
        self.canary = 0  # the majority changes its program too
        for node_id in self.programs:
            await self._end(node_id)
            await self._deploy(node_id, programs.lenient)
        loop = asyncio.get_running_loop()
        end_s = loop.time() + RECOVERY_S
        while None in (states := [await self._read(node_id) for node_id in self._voters()]):
            if loop.time() > end_s and may_tie and await self._break_tie():
                end_s = loop.time() + RECOVERY_S
            if loop.time() > end_s:
                problems = {node_id: node.status().state_problem for node_id, node in self.nodes.items()}
                raise Violation(f"the voters do not serve again: {problems}")
            await self._discard_kept_states()
            await asyncio.sleep(1)
        if any(state != states[0] for state in states):
            raise Violation(f"the voters differ: {states}")
        self.counts["states_set_aside"] += len(list(self.directory.glob("*/state/diverged-*")))

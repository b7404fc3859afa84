"""Simulates a cluster beside which copies of its members' disks are started (raft/transport/copies.py).

Disks are copied while their members run. The copies start at other addresses, at once or later, and a
supervisor restarts them. Some never check whether they are copies, so that the others must. Meanwhile
one member at a time restarts, moves or pauses. Clients write at members and at copies. These properties are
checked:

    member_stays            a member never stops, and serves soon after it has restarted or moved
    copy_serves_nothing     a write succeeds at a copy only if its member has just been down, and never once
                            the copy has been told what it is
    one_history             all processes apply the same commands, and the members have every acknowledged one
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from copy import deepcopy
from functools import partial
from random import Random
from typing import Final

from raft.core.errors import RaftError
from raft.storage.memory_disk import MemoryDisk
from raft.testing.checkers.invariants import Violation
from raft.testing.nodes.settings import initial_members
from raft.testing.world.clock import Time, VirtualClock
from raft.testing.world.event_loop import VirtualLoop
from tests.raft_simulator.hosts.copied_host import KEEPALIVE_S, SECOND, Host, Process

FAULTS: Final = 14
RETURN_S_MAX: Final = 15
"""For a member to serve again: its stale streams time out, it is dialled, and there may be an election."""


class CopySimulation:
    """Runs one seed."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.clock = VirtualClock()
        self.listed = initial_members(frozenset(range(1, self.random.choice((3, 3, 5)) + 1)))
        self.loops: list[VirtualLoop] = []
        self.history: dict[int, bytes] = {}
        self.counts: Counter[str] = Counter()
        self._members = [Host(self, i, f"n{i}:2380", MemoryDisk()) for i in self.listed]
        self._copies: list[Host] = []
        self._backups: list[tuple[int, MemoryDisk]] = []
        self._down: Host | None = None
        """The member that has been down, until it serves again."""
        self._acknowledged: set[bytes] = set()

    def run(self) -> Counter[str]:
        """Return what has happened, and how often. Raises Violation."""
        faults = (self._copy, self._copy, self._restart, self._restart, self._move, self._pause)
        try:
            for host in self._members:
                host.start()
            self._wait_until_all_serve()
            for _ in range(FAULTS):
                self.random.choice(faults)()
                self._wait_until_all_serve()
            self._check_histories()
            return self.counts
        finally:
            for loop in self.loops:
                loop.kill()
                loop.release()

    # For the hosts

    def delay(self) -> Time:
        return self.random.randrange(SECOND // 50)

    def process_at(self, address: str) -> Process | None:
        return next((host.process for host in self._members + self._copies if host.address == address), None)

    # Faults

    def _copy(self) -> None:
        """Copy some disks, and start these copies or older ones."""
        chosen = self.random.sample(self._members, self.random.choice((1, len(self._members))))
        self._backups += [(host.node_id, deepcopy(host.disk)) for host in chosen]
        for _ in chosen:
            self._start_copy(*self.random.choice(self._backups))
        self._advance(2 * SECOND)

    def _start_copy(self, node_id: int, disk: MemoryDisk) -> None:
        self.counts["copies"] += 1
        copy = Host(self, node_id, f"copy{self.counts['copies']}:2380", deepcopy(disk), is_copy=True)
        copy.checks_itself = self.random.random() < 0.7
        copy.start()
        self._copies.append(copy)
        if len(self._copies) > len(self._members):
            self._copies.pop(0).switch_off()

    def _restart(self) -> None:
        """Restart a member. A copy of it may start meanwhile."""
        self._down = host = self.random.choice(self._members)
        host.crash(is_noticed=self.random.random() < 0.7)
        if self.random.random() < 0.5:
            older = [disk for node_id, disk in self._backups if node_id == host.node_id]
            self._start_copy(host.node_id, self.random.choice([host.disk, *older]))
        self._advance(self.random.randrange(8 * SECOND))
        host.start()
        self.counts["restarts"] += 1

    def _move(self) -> None:
        """Move a member. Only its new address tells it from a copy, so its copies are switched off first."""
        self._down = host = self.random.choice(self._members)
        for copy in self._copies:
            if copy.node_id == host.node_id:
                copy.switch_off()
        host.crash(is_noticed=self.random.random() < 0.7)
        self.counts["moves"] += 1
        host.address = f"moved{self.counts['moves']}:2380"
        host.start()
        self._wait_until_all_serve()
        self._wait_until(host, lambda process: process.node.update_member(host.node_id, [host.url]))

    def _pause(self) -> None:
        """Pause a member for so long that it misses a probe, but keeps its streams. A copy of it starts."""
        host = self.random.choice(self._members)
        assert host.process is not None
        host.process.loop.hold()
        self._start_copy(host.node_id, host.disk)
        self._advance(int((KEEPALIVE_S - 0.5) * SECOND))
        host.process.loop.resume()
        self.counts["pauses"] += 1

    # Clients

    def _advance(self, time: Time) -> None:
        """Let time pass, while clients write everywhere."""
        end = self.clock.now + time
        while self.clock.now < end:
            for host in self._members + self._copies:
                if host.process is not None and host.process.is_up and self.random.random() < 0.5:
                    host.process.loop.create_task(self._try_write(host.process))
            step_end = min(end, self.clock.now + SECOND // 2)
            self.clock.call_later(step_end - self.clock.now, lambda: None)
            while self.clock.now < step_end:
                self.clock.step()

    async def _try_write(self, process: Process) -> None:
        with suppress(RaftError):
            await self._write(process)

    async def _write(self, process: Process) -> None:
        host, command = process.host, self.random.randbytes(8)
        await process.node.propose(command, timeout_s=1)
        self._acknowledged.add(command)
        self.counts["writes_at_copies" if host.is_copy else "writes"] += 1
        may_pass = self._down is not None and self._down.node_id == host.node_id and not host.was_told
        if host.is_copy and not may_pass:
            process.loop.add_finding(Violation("copy_serves_nothing", f"a write succeeded at {host.address}"))

    def _wait_until(self, host: Host, call: Callable[[Process], Awaitable[object]]) -> None:
        """Repeat a call at a member until it succeeds."""
        succeeded = False

        async def attempt(process: Process) -> None:
            nonlocal succeeded
            with suppress(RaftError):
                await call(process)
                succeeded = not process.node.status().is_recovering

        for _ in range(2 * RETURN_S_MAX):
            if host.process is not None and host.process.is_up:
                host.process.loop.create_task(attempt(host.process))
            self._advance(SECOND // 2)
            if succeeded:
                return
        raise Violation("member_stays", f"{host.address} does not serve")

    def _wait_until_all_serve(self) -> None:
        for host in self._members:
            self._wait_until(host, self._write)
        self._advance(2 * SECOND)  # for the last peer to dial it
        self._down = None

    def _check_histories(self) -> None:
        async def check(acknowledged: set[bytes], process: Process) -> None:
            await process.node.read_barrier(timeout_s=1)
            if not acknowledged <= set(process.machine.commands):
                process.loop.add_finding(Violation("one_history", f"{process.host.address} lacks a write"))

        for host in self._members:
            self._wait_until(host, partial(check, set(self._acknowledged)))

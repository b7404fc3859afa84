"""A run with a canary that forgets commands, while voters stop, restart and need snapshots.

The canary's state may spread to them, so reads prove nothing. But however many copies it has, no voter may
give up a state that it has computed itself with the correct program.
"""

import asyncio
from contextlib import suppress
from pathlib import Path

import raft
from tests.mixed_programs import programs
from tests.mixed_programs.ledger import Violation
from tests.mixed_programs.simulation import CALL_TIMEOUT_S, Simulation

COMPARISON_S = 6.0


class SilentCanary(Simulation):
    canary_share = 1.0

    def __init__(self, seed: int, path: Path) -> None:
        super().__init__(seed, path)
        self.has_version, self.fault_count = True, self.random.choice((1, 1, 4))
        self.programs[self.canary] = programs.forgetful
        self._right = set(self.members) - {self.canary}

    async def _add_learner(self) -> None:
        """There is none. Instead, as many voters stop as can, so that no majority overrules the canary."""
        for node in self.nodes.values():
            await node.read_barrier(timeout_s=60)
        for node_id in self.random.sample(sorted(self._right), len(self.members) // 2):
            await self._end(node_id)

    async def _read(self, node_id: int, timeout_s: float = CALL_TIMEOUT_S) -> None:
        pass

    async def _fault(self) -> None:
        """Let a voter take the place of another, and roll the canary back or forward."""
        absent = sorted(self.members.keys() - self.nodes.keys())
        await self._end(self.random.choice(sorted(self.nodes.keys() - {self.canary})))
        for node in list(self.nodes.values()):
            with suppress(raft.RaftError, TimeoutError):
                await node.compact_log(timeout_s=1)
        await self._end(self.canary)
        await self._deploy(self.canary, self.random.choice((programs.correct, programs.forgetful)))
        await self.start(self.random.choice(absent))
        await asyncio.sleep(self.random.choice((0, 4, 4)))

    async def _end(self, node_id: int, *, kills: bool = False) -> None:
        node = self.nodes[node_id]
        if node.stats.snapshots_installed or node._components.snapshots.installer.is_busy:
            self._right.discard(node_id)
        if node_id in self._right and self.machines[node_id].is_lost:
            raise Violation(f"member {node_id} has given up a right state")
        await super()._end(node_id, kills=True)

    async def _recover(self) -> None:
        for node_id in sorted(self.members.keys() - self.nodes.keys()):
            await self.start(node_id)
        await asyncio.sleep(COMPARISON_S)
        for node_id in self.members:
            await self._end(node_id)

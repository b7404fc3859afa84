"""A cluster of JsonMachines with a list of jobs, and two versions of their program."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import raft
from tests.support.raft.cluster import Cluster, until


def old(jobs: list, command: list) -> None:
    match command:
        case ["add", job]:
            jobs.append(job)
        case ["first", job] if "fire" not in jobs:
            jobs.append(job)
        case _:
            raise raft.Refused("not possible")


def new(jobs: list, command: list) -> None:
    if command[0] == "urgent":
        jobs.insert(0, command[1])
    else:
        old(jobs, command)


class Jobs(Cluster):
    def __init__(self, path: Path, size: int = 3, version: int | None = None, **settings: Any) -> None:
        super().__init__(path, size, snapshot_retry_s=0.05, **settings)
        self.make_machine = lambda _: raft.JsonMachine(old, [], version=version)

    async def restart(self, node_id: int, apply: Callable, **options: Any) -> None:
        if node_id in self.nodes:
            await self.stop(node_id)
        self.make_machine = lambda _: raft.JsonMachine(apply, [], **options)
        await self.start(node_id)

    async def write(self, node_id: int, *command: object) -> None:
        await self.nodes[node_id].read_barrier(timeout_s=60)
        await self.nodes[node_id].propose(command, timeout_s=60)

    async def read(self, node_id: int) -> list:
        await self.nodes[node_id].read_barrier(timeout_s=60)
        return self.machines[node_id].state

    async def problem(self, node_id: int) -> str:
        return await until(lambda: self.nodes[node_id].status().state_problem, "a problem is reported")

    async def lead(self, node_id: int) -> None:
        while (leader := await self.leader()) != node_id:
            with suppress(raft.TransferFailed, raft.NotLeader):
                await self.nodes[leader].transfer_leadership(node_id)

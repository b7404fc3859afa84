"""A cluster whose members die at failpoints under load, each in a role that reaches the failpoint."""

import os
import random
import sys
from pathlib import Path
from typing import Any, Literal, NamedTuple

import grpc.aio

from kvstore.pb import rpc_pb2
from quorumlog_cli.history.rpc import Rpc
from raft import Verdict, inspect_directory
from tests.support.cluster.changing_members import ChangingCluster
from tests.support.cluster.cluster import Kind, Member, wait_until
from tests.support.cluster.failpoints import ARMED, FIFO_VARIABLE, POINTS, VARIABLE
from tests.support.cluster.lagging_member import LOST, SMALL_LOG, Output, wait_cut
from tests.support.cluster.workload import Workload

FAILPOINTS = Path(__file__).with_name("failpoints.py")
KILLED = -9

Role = Literal["leader", "follower"]


class Strike(NamedTuple):
    """Which member dies, and at which failpoint."""

    role: Role
    point: str

    def __str__(self) -> str:
        return f"{self.role} {self.point}"


def roles_of(point: str) -> tuple[Role, ...]:
    """Return the roles in which a member can reach `point`."""
    step = point.partition("-")[2]
    if step in ("snapshot-build", "snapshot-read"):
        return ("leader",)
    if step.startswith("snapshot-"):
        return ("follower",)
    return ("leader", "follower")


ALL = tuple(Strike(role, point) for point in POINTS for role in roles_of(point))


class FailingCluster(ChangingCluster):
    """Each member runs in failpoints.py, and a line in its FIFO sets a failpoint."""

    def __init__(
        self, directory: Path, *, kind: Kind = "quorumlog", election_ms: int = 400, **options: Any
    ) -> None:
        super().__init__(
            directory, kind=kind, heartbeat_ms=50, election_ms=election_ms, extra_args=SMALL_LOG, **options
        )
        self._rng_victim = random.Random(1)

    def command(self, index: int, *, armed: str = "", **changed: str) -> list[str]:
        fifo = self._fifo(index)
        if not fifo.exists():
            os.mkfifo(fifo)
        return [
            *("/usr/bin/env", f"{VARIABLE}={armed}", f"{FIFO_VARIABLE}={fifo}"),
            *(sys.executable, str(FAILPOINTS), *super().command(index, **changed)[1:]),
        ]

    def _fifo(self, index: int) -> Path:
        return self.directory / f"{self.members[index].name}.failpoints"

    async def arm(self, index: int, words: str) -> None:
        """Set a failpoint. Returns when it is active, so the next such step certainly reaches it."""
        said = Output(self.members[index])
        self._fifo(index).write_text(words)

        async def is_armed() -> bool:
            # Or it has already died: under load, it may reach the failpoint before its answer is written.
            return said.count(f"{ARMED} {words}") > 0 or not self.members[index].is_running

        await wait_until(is_armed, f"{self.members[index].name} has armed {words}")

    async def die(self, strike: Strike, load: Workload) -> int:
        """Let a member in the given role die at the failpoint while the others continue. Return its
        index; it stays down."""
        step = strike.point.partition("-")[2]
        if step.startswith("snapshot-"):
            return await self._die_at_a_snapshot(strike, load)
        leader = await self.leader()
        others = [index for index in range(3) if index != leader]
        victim = leader if strike.role == "leader" else self._rng_victim.choice(others)
        if step == "vote":
            # A leader voted for itself earlier, while it was a candidate.
            heir = self._rng_victim.choice(others)
            victim = heir if strike.role == "leader" else next(one for one in others if one != heir)
            await self.arm(victim, f"{strike.point}=kill")
            await self._hand_over(leader, heir)
        else:
            await self.arm(victim, f"{strike.point}=kill")
        if step.startswith("membership-"):
            # Add a member and remove it before it runs: two changes that leave the cluster as before.
            await self.remove(await self.add(is_learner=True))
            self.members.pop()
        await self._is_killed(victim, strike)
        await load.wait_acknowledged(10)
        return victim

    async def _hand_over(self, leader: int, heir: int) -> None:
        request = rpc_pb2.MoveLeaderRequest(targetID=self.ids[heir])
        async with Rpc(self.members[leader].endpoint) as rpc:
            try:
                reply = rpc_pb2.MoveLeaderResponse.FromString
                await rpc.start("Maintenance/MoveLeader", request, reply, 3.0)
            except grpc.aio.AioRpcError:
                return  # the successor died or was not elected, which is the purpose of this test

    async def _die_at_a_snapshot(self, strike: Strike, load: Workload) -> int:
        leader = await self.leader()
        away = self._rng_victim.choice([index for index in range(3) if index != leader])
        self.kill(away)
        await wait_cut([member for index, member in enumerate(self.members) if index != away])
        if strike.role == "follower":
            self.start(away, armed=f"{strike.point}=kill")
            await self._is_killed(away, strike)
            return away
        leader = await self.leader()
        await self.arm(leader, f"{strike.point}=kill")
        said = Output(self.members[away])
        self.start(away)
        await self._is_killed(leader, strike)
        await self.wait_healthy([away])
        assert said.count("by a snapshot"), "the one that was left behind came back without a snapshot"
        return leader

    async def _is_killed(self, victim: int, strike: Strike) -> None:
        try:
            status = await self.wait_exit(victim)
        except AssertionError as error:
            raise AssertionError(f"{strike}: it did not die there: {error}") from None
        assert status == KILLED, f"{strike}: it ended by {status}"

    async def come_back(self, victim: int) -> None:
        """Start the killed member again. A kill loses nothing durable: the log continues where the state
        ends, without a snapshot."""
        said = Output(self.members[victim])
        self.start(victim)
        await self.wait_healthy([victim])
        assert not said.count(LOST), said.text()


def left_by(member: Member) -> Verdict:
    """Check the files of a killed member as `quorumlog wal verify` does: nothing is damaged."""
    found = inspect_directory(str(member.data_dir))
    assert found.verdict in (Verdict.SOUND, Verdict.TORN), f"{member.name} left {found.findings}"
    return found.verdict

"""Kills all members at the same time (SIGKILL), round after round, at a chosen or random moment.

The logs are so small that members constantly shorten them, flush their states, and send and install
snapshots. Meanwhile, clients write unique values. After each round, all answers are checked against the
order of the revisions. Each acknowledged write must exist, a write with an unknown outcome must exist at
most once, and the data of earlier rounds must not have changed. All members must have the same hash.

The kill waits for one of these moments: `flush` (LevelDB writes a table), `cut` (a log has just lost a
segment), `transfer` (a part of a snapshot has arrived), `install` (a snapshot is being installed) or
`any`. Sometimes a second kill follows while the members start again. Afterwards, the files show what the
kill really interrupted.

    python -m tests.soak.kill_rounds --rounds 200 --seed 1

The seed decides the actions, and the machine their timing. Exit status 1 at the first violation. The data
and the history of that round are then kept.
"""

import argparse
import asyncio
import os
import random
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from quorumlog_cli.history.rpc import Rpc
from tests.soak import common
from tests.support.cluster.cluster import LocalCluster, Member, started, wait_until
from tests.support.cluster.judge import Judge
from tests.support.cluster.lagging_member import (
    SMALL_LOG,
    active_slot,
    incoming_bytes,
    leftovers,
    segments,
    wait_cut,
)
from tests.support.cluster.workload import BulkyLoad

COMPACT_EVERY: Final = 4
LOOK_S: Final = 0.0005
"""The pause between two checks of the files. The awaited steps take some milliseconds."""
MOMENT_S_MAX: Final = 6.0
"""After this time the kill happens anyway."""

INSTALL_S: Final = 0.03
"""An installation takes about this long. Half of the kills happen at a random moment in it."""

MOMENTS: Final = ("any", "flush", "cut", "transfer", "install")


class Strike:
    """Watches the files in a separate thread, and kills all members when `is_now` is true."""

    def __init__(
        self, members: list[Member], is_now: Callable[[], bool], deadline_s: float, delay_s: float = 0.0
    ) -> None:
        """`delay_s`: the time from that moment to the kill."""
        self._pids = [member.pid for member in members if member.process is not None]
        self._is_now = is_now
        self._deadline_s = deadline_s
        self._delay_s = delay_s
        self._thread = threading.Thread(target=self._watch)
        self._thread.start()

    def _watch(self) -> None:
        while time.monotonic() < self._deadline_s:
            with suppress(OSError, ValueError):  # files may disappear during the check
                if self._is_now():
                    break
            time.sleep(LOOK_S)
        time.sleep(self._delay_s)
        for pid in self._pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    async def wait(self) -> None:
        await asyncio.get_running_loop().run_in_executor(None, self._thread.join)


class Rounds:
    def __init__(self, cluster: LocalCluster, seed: int) -> None:
        self._cluster = cluster
        self._seed = seed
        self.judge = Judge(cluster)
        self.hits: Counter[str] = Counter()
        self.tried: Counter[str] = Counter()
        self.snapshots = 0

    async def run(self, number: int, _: float = 0.0) -> str:
        """Run one round and return a line about it. Raises AssertionError."""
        cluster = self._cluster
        rng = random.Random(f"{self._seed}/{number}")
        history = self.judge.history
        load = BulkyLoad(cluster, clients=6, seed=rng.getrandbits(32), timeout_s=1.5, history=history)
        moment = rng.choice(MOMENTS)
        self.tried[moment] += 1
        said = self._said()
        async with load:
            hit = await self._strike(rng, moment)
            await self._gone()
        hit += self._look()
        if rng.random() < 0.25:
            cluster.start()
            strike = Strike(cluster.members, lambda: False, time.monotonic() + rng.uniform(0.3, 1.5))
            await strike.wait()
            await self._gone()
            hit += [f"{one} (at the start)" for one in self._look()]
        await started(cluster)
        await self._check()
        if number % COMPACT_EVERY == 0:
            async with Rpc(cluster.endpoints[rng.randrange(3)]) as rpc:
                await common.compact(rpc, self.judge.revision)
        snapshots = self._said() - said
        self.snapshots += snapshots
        self.hits.update(hit)
        acknowledged = history.count("ok")
        return f"{moment}: {acknowledged} answers, {snapshots} snapshots, hit: {', '.join(hit) or 'nothing'}"

    async def _strike(self, rng: random.Random, moment: str) -> list[str]:
        """Kill all members at the chosen moment."""
        members = self._cluster.members
        if moment in ("transfer", "install"):
            away = await self._leave_one_behind(rng)
            member = members[away]
            share = rng.random() ** 2 * 4_000_000
            is_now = {
                "transfer": lambda: incoming_bytes(member) > share,
                "install": lambda: is_installing(member),
            }[moment]
            self._cluster.start(away)
        else:
            await asyncio.sleep(rng.uniform(0.1, 0.8))
            oldest = {member.name: min(segments(member)) for member in members}
            is_now = {
                "any": lambda: True,
                "flush": lambda: any(is_flushing(member) for member in members),
                "cut": lambda: any(min(segments(one)) > oldest[one.name] for one in members),
            }[moment]
        delay_s = rng.choice((0.0, rng.uniform(0.0, INSTALL_S)))
        strike = Strike(members, is_now, time.monotonic() + MOMENT_S_MAX, delay_s)
        await strike.wait()
        return ["a log cut just before"] if moment == "cut" and is_now() else []

    async def _leave_one_behind(self, rng: random.Random) -> int:
        cluster = self._cluster
        away = rng.randrange(3)
        cluster.kill(away)
        await wait_cut([member for index, member in enumerate(cluster.members) if index != away])
        return away

    async def _gone(self) -> None:
        """Record that all members are dead."""
        for member in self._cluster.members:
            assert member.process is not None
            process = member.process

            async def ended(process: Any = process) -> bool:
                return process.poll() is not None

            await wait_until(ended, f"{member.name} is dead")
            assert process.returncode == -signal.SIGKILL, (
                f"{member.name} ended by itself:\n{member.log_tail()}"
            )
            member.process = None

    def _look(self) -> list[str]:
        """Return what the kill interrupted, as far as the files show it."""
        hit = []
        for member in self._cluster.members:
            with suppress(OSError):
                if is_installing(member):
                    hit.append(f"an install {'before' if incoming_bytes(member) else 'after'} the switch")
                elif incoming_bytes(member):
                    hit.append("a transfer")
                elif leftovers(member):
                    hit.append("a removal of the old state")
                if is_flushing(member):
                    hit.append("a flush")
                if list((member.data_dir / "log").glob("*.segment.new")):
                    hit.append("a half-filled segment")
        return hit

    def _said(self) -> int:
        return sum(one.log_path.read_bytes().count(b"by a snapshot") for one in self._cluster.members)

    async def _check(self) -> None:
        await self.judge.check()
        for member in self._cluster.members:

            async def tidy(member: Member = member) -> bool:
                return not leftovers(member)

            await wait_until(tidy, f"{member.name} removes what it needs no more")


def is_flushing(member: Member) -> bool:
    """Whether LevelDB is writing a table. Until it has finished, the old log file exists beside the new
    one."""
    return len(list(active_slot(member).glob("*.log"))) > 1


def is_installing(member: Member) -> bool:
    return (member.data_dir / "installing.json").exists()


async def soak(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    flags = [*SMALL_LOG, "--snapshot-bytes-per-second", "6000000"]
    with LocalCluster(directory, heartbeat_ms=50, election_ms=300, extra_args=flags) as cluster:
        rounds = Rounds(cluster, arguments.seed)
        await started(cluster)
        return {
            **await common.in_parts("kill_rounds", arguments, rounds.run, rounds.judge),
            "snapshots_put_in_place": rounds.snapshots,
            **{f"struck_at_{moment}": rounds.tried[moment] for moment in MOMENTS},
            **{f"hit_{what.replace(' ', '_')}": count for what, count in sorted(rounds.hits.items())},
        }


def main() -> int:
    parser = common.parser_of("kill_rounds", __doc__)
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    return common.run(arguments, "kill-rounds", lambda directory: soak(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())

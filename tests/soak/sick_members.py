"""Gives one member after the other a trouble, while others are killed, paused or cut off, for an hour.

The troubles are those of tests/support/cluster/troubles.py. The cluster has three voters and a learner, TLS
and an ack policy. So a sick member and another fault often leave no majority, and the automatic repairs must
wait. No command repairs anything, except that a member that has moved gets its `member update`.

The run has parts of one minute. After each, all members must be back, no acknowledged write may be lost, the
history must be linearizable, and all members must have the same data.

    python -m tests.soak.sick_members                       an hour
    python -m tests.soak.sick_members --minutes 3 --seed 2
    python -m tests.soak.sick_members --minutes 1 --troubles hung_sync evicted_voter

The seed decides the actions, and the machine their timing. Exit status 1 at the first violation. The members'
logs and the history of that part are then kept. Needs root or unprivileged user namespaces.
"""

import argparse
import asyncio
import random
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any, Final

from quorumlog_cli.history.rpc import Rpc
from tests.soak import common
from tests.support.cluster import faults
from tests.support.cluster.judge import Judge
from tests.support.cluster.troubles import LEARNER, TROUBLES, VOTERS, VOTERS_ONLY, TroubledCluster
from tests.support.cluster.workload import BulkyLoad

FAULTS: Final = (faults.kill, faults.pause, faults.cut_off)
FAULT_S: Final = (0.2, 5.0)
BETWEEN_FAULTS_S: Final = (0.0, 10.0)
TROUBLE_S: Final = (0.0, 8.0)
"""How long a trouble lasts once the member has noticed it."""
LEADER_SHARE: Final = 0.3
WRITES_BETWEEN: Final = 50
DISK_BYTES: Final = 1 << 30
"""In memory. A member that sets its directory aside needs room for two."""


class SickMembers:
    def __init__(self, cluster: TroubledCluster, seed: int, troubles: list[str]) -> None:
        cluster.is_judged = True
        self._cluster = cluster
        self._seed = seed
        self._troubles = troubles
        self._due: list[str] = []
        """Every trouble occurs once before any is repeated."""
        self.judge = Judge(cluster)
        self.counts: Counter[str] = Counter()

    async def part(self, number: int, lasts_s: float) -> str:
        cluster, before = self._cluster, Counter(self.counts)
        rng = random.Random(f"{self._seed}/{number}")
        load = BulkyLoad(cluster, clients=4, seed=number, members=VOTERS, history=self.judge.history)
        async with load:
            end_s = time.monotonic() + lasts_s
            while time.monotonic() < end_s:
                await load.wait_acknowledged(WRITES_BETWEEN)
                await self._trouble(rng)
                await cluster.wait_whole()
        await self.judge.check(VOTERS, [LEARNER])
        async with Rpc(cluster.members[rng.choice(VOTERS)].endpoint) as rpc:
            await common.compact(rpc, self.judge.revision)
        what = ", ".join(f"{count} {name}" for name, count in sorted((self.counts - before).items()))
        return f"{load.acknowledged} writes: {what}"

    async def _trouble(self, rng: random.Random) -> None:
        self._due = self._due or rng.sample(self._troubles, len(self._troubles))
        cluster, name = self._cluster, self._due.pop()
        candidates = VOTERS if name in VOTERS_ONLY else (*VOTERS, LEARNER)
        sick = await cluster.leader() if rng.random() < LEADER_SHARE else rng.choice(candidates)
        common.say(f"  {name} at {cluster.members[sick].name}")
        self.counts[f"trouble:_{name}"] += 1
        strike = partial(self._fault, random.Random(rng.random()), cluster.others(sick))
        async with common.going_on(strike), TROUBLES[name](cluster, sick):
            await asyncio.sleep(rng.uniform(*TROUBLE_S))

    async def _fault(self, rng: random.Random, members: list[int]) -> None:
        fault = rng.choice(FAULTS)
        self.counts[f"fault:_{fault.__name__}"] += 1
        await fault(self._cluster, rng.choice(members), rng.uniform(*FAULT_S))
        await asyncio.sleep(rng.uniform(*BETWEEN_FAULTS_S))


async def soak(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    with TroubledCluster(directory) as cluster:
        async with cluster.serving(DISK_BYTES):
            run = SickMembers(cluster, arguments.seed, arguments.troubles)
            figures = await common.in_parts("sick_members", arguments, run.part, run.judge)
            return figures | dict(sorted(run.counts.items()))


def main() -> int:
    parser = common.parser_of("sick_members", __doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--troubles", nargs="+", choices=TROUBLES, default=sorted(TROUBLES))
    arguments = parser.parse_args()
    return common.run(arguments, "sick_members", lambda directory: soak(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())

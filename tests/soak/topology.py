"""The option --distant: three voters with unequal delays and one-way cuts, besides a run's own faults.

Only with three voters may a follower commit before the leader, and equal delays hide the bugs of that.
"""

import argparse
import asyncio
import random
from collections import Counter
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from itertools import permutations
from typing import Final

from quorumlog_server.faults.client import AskError
from tests.soak.common import going_on
from tests.support.cluster import links
from tests.support.cluster.cluster import ClusterError, LocalCluster
from tests.support.cluster.cuts import Link

DELAYS_MS: Final = (0, 1, 5, 15, 40, 100)
STEP_S: Final = (0.2, 3.0)
"""How long the links stay as they are. So some cuts end before an election, and some after it."""
CUT_SHARE: Final = 0.25


class Topology:
    def __init__(self, arguments: argparse.Namespace) -> None:
        self.is_distant: bool = arguments.distant
        self.size = 3 if self.is_distant else 5
        self.flags = links.FAULT_INJECTION if self.is_distant else ()
        self.counts: Counter[str] = Counter()
        self._rng = random.Random(arguments.seed)

    @staticmethod
    def add_option(parser: argparse.ArgumentParser) -> None:
        parser.add_argument(
            "--distant", action="store_true", help="three voters, with unequal delays and one-way cuts"
        )

    def changing_links(self, cluster: LocalCluster) -> AbstractAsyncContextManager[None]:
        """Keep changing the links during the block. Afterwards only the delays remain."""
        return going_on(lambda: self._step(cluster)) if self.is_distant else nullcontext()

    async def _step(self, cluster: LocalCluster) -> None:
        rng, pairs = self._rng, list(permutations(cluster.running(), 2))
        delays = [_change(cluster, link, delay_ms=rng.choice(DELAYS_MS)) for link in pairs]
        self.counts["delays_set"] += sum(await asyncio.gather(*delays))
        cut = rng.choice(pairs) if pairs and rng.random() < CUT_SHARE else None
        if cut:
            self.counts["one-way_cuts"] += await _change(cluster, cut, cut=True)
        await asyncio.sleep(rng.uniform(*STEP_S))
        if cut:
            await _change(cluster, cut, cut=False)


async def _change(cluster: LocalCluster, link: Link, **rule: object) -> bool:
    """Return False if the sender is down, or does not know the receiver: members come and go."""
    with suppress(AskError, ClusterError):
        await links.change(cluster, link, **rule)
        return True
    return False

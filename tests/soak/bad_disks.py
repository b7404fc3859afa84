"""Makes the disks of leaders and followers fail under load, in every way, one after the other.

A round injects each fault of tests/support/cluster/bad_disk.py, a write that is cut short, and a disk that
hangs for a while or forever, each on the leader and on a follower. The member must end as it should or
recover, and the others must continue. Then the member starts again. Finally, a member gets the signal to stop
while the disk of its state hangs. At the end, the answers to all clients are checked, and all members must
have the same hash.

    python -m tests.soak.bad_disks               one round, a minute or two
"""

import argparse
import os
import random
import signal
import sys
import time
from pathlib import Path
from typing import Any, Final

from tests.soak import common
from tests.soak.common import say
from tests.support.cluster.bad_disk import (
    FATAL,
    FAULTS,
    Fault,
    Injection,
    cut_short,
    hang,
    log_files,
    state_logs,
    strike,
)
from tests.support.cluster.cluster import LocalCluster, started, wait_until
from tests.support.cluster.judge import verify
from tests.support.cluster.workload import Workload

LOAD: Final = 40
CUT_SHORT: Final = "a write is cut short"
HANGS: Final = "the disk hangs and comes back"
STANDS: Final = "the state's disk hangs, and with it the event loop"


async def befall(cluster: LocalCluster, load: Workload, index: int, fault: Fault | str) -> None:
    """Inject one fault into a member, and return when the member runs and serves again."""
    if fault == HANGS:
        await _hang(cluster, load, index)
    elif fault == STANDS:
        await hang(cluster, index, "write", state_logs(cluster.members[index]), "has been blocked for")
        cluster.start(index)
    else:
        await (strike(cluster, index, fault) if isinstance(fault, Fault) else cut_short(cluster, index))
        await load.wait_acknowledged(LOAD)
        cluster.start(index)
    await cluster.wait_healthy([index])
    await load.wait_acknowledged(LOAD)


async def _hang(cluster: LocalCluster, load: Workload, index: int) -> None:
    member = cluster.members[index]
    since = member.log_path.stat().st_size
    others = [i for i in range(len(cluster.members)) if i != index]
    async with Injection(cluster, member, "fdatasync:delay_enter=5s:when=1", log_files(member)):
        assert await cluster.leader(among=others) != index
        await load.wait_acknowledged(LOAD)

        async def is_well() -> bool:
            return b"disk is responding again" in member.log_path.read_bytes()[since:]

        await wait_until(is_well, "the disk answers again")


async def _stop_hanging(cluster: LocalCluster, index: int) -> None:
    """The disk of the state hangs while the member gets the signal to stop. It must end without waiting
    for the disk, and report an unclean stop."""
    member = cluster.members[index]
    manifests = sorted((member.data_dir / "state").glob("slot-*/MANIFEST-*"))
    async with Injection(cluster, member, "fdatasync:delay_enter=600s:when=1+", manifests):
        os.kill(member.pid, signal.SIGTERM)

        async def has_given_up() -> bool:
            return b"shutdown timed out" in member.log_path.read_bytes()

        await wait_until(has_given_up, "it gives the stop up", 30.0)
    status = await cluster.wait_exit(index)
    assert status == FATAL, f"status {status}"


async def run_round(directory: Path, number: int, seed: int) -> int:
    """Inject all faults, and return their number."""
    chance = random.Random(seed * 1000 + number)
    turns = [
        (fault, is_leader) for fault in (*FAULTS, CUT_SHORT, HANGS, STANDS) for is_leader in (True, False)
    ]
    chance.shuffle(turns)
    with LocalCluster(directory / f"round{number}", extra_args=["--log-stall-exit", "12"]) as cluster:
        await started(cluster)
        async with Workload(cluster, seed=number) as load:
            await load.wait_acknowledged(LOAD)
            for fault, is_leader in turns:
                leader = await cluster.leader()
                index = leader if is_leader else (leader + chance.choice((1, 2))) % 3
                begin_s = time.monotonic()
                name = fault.name if isinstance(fault, Fault) else fault
                try:
                    await befall(cluster, load, index, fault)
                except AssertionError as error:
                    where = "leader" if is_leader else "follower"
                    raise AssertionError(f"{name}, at the {where}: {error}") from error
                say(f"{name}, {'leader' if is_leader else 'follower'}: {time.monotonic() - begin_s:.1f} s")
            index = await cluster.leader()
            await _stop_hanging(cluster, index)
            cluster.start(index)
            await cluster.wait_healthy([index])
        await verify(cluster, load.history)
    cluster.remove_data()
    return len(turns) + 1


async def soak(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    begin_s = time.monotonic()
    faults = 0
    for number in range(1, arguments.rounds + 1):
        faults += await run_round(directory, number, arguments.seed)
    return {"rounds": arguments.rounds, "faults": faults, "seconds": round(time.monotonic() - begin_s, 1)}


def main() -> int:
    parser = common.parser_of("bad_disks", __doc__)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    return common.run(arguments, "bad_disks", lambda directory: soak(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())

"""Check that a workflow costs a node no more after many others than after a few.

    python -m tests.soak.ageing_workflows --workflows 100000

Each workflow waits in a queue, takes a lock, sleeps and executes a step. Finished ones are removed after a
second, and history is compacted. So the node keeps deleting single keys of its queues, timers and indexes.
The cost is the CPU time of the node's event loop, and so excludes LevelDB's background work. Exit status 1 if
it has grown by more than `--factor`.
"""

import argparse
import asyncio
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from quorumlog import Run, Workflows
from tests.soak.common import parser_of, run, say
from tests.support.cluster.coordinators import Coordinators

ROUND = 5000
"""The number of workflows in one measurement."""
IN_FLIGHT = 128
LOCKS = 64
FLAGS = ("--coordinator-retention=1s", "--auto-compaction-retention=10s")


async def nothing() -> None:
    pass


async def order(run: Run, number: int) -> None:
    await run.lock(f"account/{number % LOCKS}")
    await run.sleep(0.001)
    await run.step(nothing)


def event_loop_cpu_s(pid: int) -> float:
    """Return the CPU time of the main thread of a process."""
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9


async def soak(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    costs_us = []
    with Coordinators(directory, size=1, extra_args=FLAGS) as cluster:
        cluster.start()
        await cluster.finish(60)
        flows = Workflows("ageing", cluster.urls)
        workflow = flows.workflow(at_once=IN_FLIGHT // 2)(order)

        async def run_all(numbers: Iterator[int]) -> None:
            for number in numbers:
                await workflow.run(f"order-{number}", number)

        async with flows:
            for first in range(0, arguments.workflows, ROUND):
                began_s, numbers = event_loop_cpu_s(cluster.members[0].pid), iter(range(first, first + ROUND))
                await asyncio.gather(*(run_all(numbers) for _ in range(IN_FLIGHT)))
                costs_us.append((event_loop_cpu_s(cluster.members[0].pid) - began_s) / ROUND * 1e6)
                say(f"after {first:,} workflows: {costs_us[-1]:,.0f} us each")
    young_us, old_us = costs_us[1], costs_us[-1]  # removals begin in the first round
    assert old_us <= arguments.factor * young_us, f"the cost grew from {young_us:,.0f} to {old_us:,.0f} us"
    return {"us for a workflow in the second round": round(young_us), "us in the last round": round(old_us)}


def main() -> int:
    parser = parser_of("ageing_workflows", __doc__)
    parser.add_argument("--workflows", type=int, default=100_000, help="(%(default)s)")
    parser.add_argument("--factor", type=float, default=1.5, help="the growth that counts as a failure")
    arguments = parser.parse_args()
    if arguments.workflows < 3 * ROUND:
        parser.error(f"--workflows must be at least {3 * ROUND}")
    return run(arguments, "ageing-workflows", lambda directory: soak(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())

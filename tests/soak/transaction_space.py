"""Measures the space that a transaction takes in a member's state, for docs/reference/limits.md.

It runs transactions on a cluster of one, and reads the size of the state after a compaction and a
defragmentation: while they are finished, and after retention has removed them. The ids are UUIDs, and the
payloads random hex digits, which compress to about half.

    python -m tests.soak.transaction_space                       5,000 sagas of three steps
    python -m tests.soak.transaction_space --model workflow --payload-bytes 1000
"""

import argparse
import asyncio
import sys
import time
from pathlib import Path
from typing import Any

from coordinator.storage import keys
from coordinator.storage.kv import prefix_end
from kvstore.client import Client
from tests.soak.common import parser_of, run
from tests.soak.etcd_space import run_sagas, run_workflows
from tests.soak.in_flight import FINISH_S_MAX
from tests.support.cluster.cluster import HANG_S, wait_until
from tests.support.cluster.coordinators import Coordinators

DEFRAGMENTATION_S = 5.0


async def count(client: Client, prefix: str) -> int:
    return (await client.range(prefix, prefix_end(prefix), count_only=True)).count


async def used(client: Client) -> tuple[int, int]:
    """Return the coordinator's keys, and the bytes of the state."""
    (endpoint,) = client.endpoints
    await client.compact((await client.put("tick")).header.revision, physical=True)
    sizes: list[int] = []
    while len(sizes) < 2 or sizes[-1] != sizes[-2]:  # a member defragments in the background
        await client.defragment(endpoint)
        await asyncio.sleep(DEFRAGMENTATION_S)
        sizes.append((await client.status(endpoint)).db_size_bytes // 50_000)
    return await count(client, keys.PREFIX), (await client.status(endpoint)).db_size_bytes


async def measure(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    number, load = arguments.transactions, run_sagas if arguments.model == "saga" else run_workflows
    with Coordinators(directory, size=1) as cluster:
        cluster.start()
        await cluster.finish(FINISH_S_MAX)
        async with Client(cluster.endpoints, timeout_s=HANG_S) as client:

            async def are_removed() -> bool:
                return not await count(client, keys.STATUS)

            empty, began_s = await used(client), time.monotonic()
            await load(cluster, number, arguments.steps, arguments.payload_bytes)
            running_s, kept = time.monotonic() - began_s, await used(client)
            await cluster.stop(0)
            cluster.start(coordinator_retention="1s")
            await cluster.finish(FINISH_S_MAX)
            began_s = time.monotonic()
            await load(cluster, 1, 1, 0)  # only an executor removes, and a node becomes one for work
            await wait_until(are_removed, "all are removed", FINISH_S_MAX, poll_s=0.1)
            removing_s, left = time.monotonic() - began_s, await used(client)
    return {
        "keys_of_a_finished_transaction": round((kept[0] - empty[0]) / number, 3),
        "bytes_of_a_finished_transaction": (kept[1] - empty[1]) // number,
        "keys_of_a_remembered_id": round((left[0] - empty[0]) / number, 3),
        "bytes_of_a_remembered_id": (left[1] - empty[1]) // number,
        "run_per_second": round(number / running_s),
        "removed_per_second": round(number / removing_s),
    }


def main() -> int:
    parser = parser_of("transaction_space", __doc__)
    parser.add_argument("--transactions", type=int, default=5_000)
    parser.add_argument("--model", choices=("saga", "workflow"), default="saga")
    parser.add_argument("--steps", type=int, default=3)
    parser.add_argument(
        "--payload-bytes", type=int, default=100, help="of each step; in a workflow, its result"
    )
    arguments = parser.parse_args()
    return run(arguments, "transaction-space", lambda directory: measure(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())

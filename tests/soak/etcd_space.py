"""Measures the space that a transaction takes in etcd, and the memory that loading the records takes.

It runs transactions on one member of etcd, and reads the space in use (`dbSizeInUse`): before a compaction,
after it, and after retention has replaced them by tombstones. It does not defragment. The ids are UUIDs, and
the payloads random hex digits, which compress to about half.

    python -m tests.soak.etcd_space                       5,000 sagas of one step
    python -m tests.soak.etcd_space --model workflow --steps 3
    python -m tests.soak.etcd_space --transactions 1500 --payload-bytes 100000
"""

import argparse
import asyncio
import re
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from secrets import token_hex
from typing import Any
from uuid import uuid4

from coordinator.storage import keys
from coordinator.storage.kv import prefix_end
from kvstore.client import Client
from quorumlog import Coordinator, Run, Saga, Workflows
from tests.soak.common import MB, parser_of, run
from tests.soak.in_flight import FINISH_S_MAX, Participant
from tests.support.cluster.cluster import HANG_S, LocalCluster, etcd_version, wait_until
from tests.support.cluster.coordinators import Coordinators, CoordinatorsOnEtcd

SUBMITTERS = 16


async def repeat(start: Callable[[], Awaitable[object]], count: int) -> None:
    numbers = iter(range(count))

    async def some() -> None:
        for _ in numbers:
            await start()

    await asyncio.gather(*(some() for _ in range(SUBMITTERS)))


async def run_sagas(cluster: Coordinators, count: int, steps: int, payload_bytes: int) -> None:
    participant = Participant()
    url = f"http://127.0.0.1:{participant.port}/"

    async def start() -> None:
        saga = Saga(gid=str(uuid4()))
        for _ in range(steps):
            saga = saga.step(url, compensate=f"{url}undo", payload=token_hex(payload_bytes // 2))
        await coordinator.submit(saga)

    async with participant.listening(), Coordinator(cluster.urls[0]) as coordinator:
        await repeat(start, count)
        await cluster.finish(FINISH_S_MAX)


async def run_workflows(cluster: Coordinators, count: int, steps: int, payload_bytes: int) -> None:
    flows = Workflows("shop", cluster.urls)

    async def work() -> str:
        return token_hex(payload_bytes // 2)

    @flows.workflow
    async def order(run: Run) -> None:
        for _ in range(steps):
            await run.step(work)

    async with flows:
        await repeat(lambda: order.run(str(uuid4())), count)


async def used_bytes(client: Client, *, compact: bool) -> int:
    """etcd counts pages as free only after some further commits, each of which a compaction forces."""
    for _ in range(3 if compact else 0):
        await client.compact((await client.put("tick")).header.revision, physical=True)
    return (await client.status(client.endpoints[0])).db_size_in_use_bytes


async def restart(cluster: CoordinatorsOnEtcd, **flags: str) -> int:
    """Return the peak memory of the new process when it is ready, in MB."""
    if cluster.members[0].is_running:
        await cluster.stop(0)
    cluster.start(**flags)
    await cluster.wait_healthy()
    (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{cluster.members[0].pid}/status").read_text())
    return int(peak_kib) * 1024 // MB


async def measure(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    count, load = arguments.transactions, run_sagas if arguments.model == "saga" else run_workflows
    etcd = LocalCluster(directory / "etcd", kind="etcd", size=1, extra_args=["--unsafe-no-fsync"])
    with CoordinatorsOnEtcd(directory / "coordinator", etcd, size=1) as cluster:
        etcd.start()
        empty_mb = await restart(cluster)
        async with Client(etcd.endpoints, timeout_s=HANG_S) as client:

            async def are_removed() -> bool:
                return not (await client.range(keys.STATUS, prefix_end(keys.STATUS), count_only=True)).count

            empty = await used_bytes(client, compact=True)
            await load(cluster, count, arguments.steps, arguments.payload_bytes)
            written, kept = await used_bytes(client, compact=False), await used_bytes(client, compact=True)
            loaded_mb = await restart(cluster, coordinator_retention="1s")
            await load(cluster, 1, 1, 0)  # only an executor removes, and a process becomes one for work
            await wait_until(are_removed, "all are removed", FINISH_S_MAX, poll_s=0.5)
            removed, left = await used_bytes(client, compact=False), await used_bytes(client, compact=True)
    return {
        "etcd": etcd_version(),
        "bytes_of_a_finished_transaction": (kept - empty) // count,
        "bytes_of_its_tombstone": (left - empty) // count,
        "bytes_of_both_with_their_history": (written - empty + removed - kept) // count,
        "mb_of_all_records": (kept - empty) // MB,
        "mb_of_a_process_without_records": empty_mb,
        "mb_of_a_process_that_has_loaded_them": loaded_mb,
    }


def main() -> int:
    parser = parser_of("etcd_space", __doc__)
    parser.add_argument("--transactions", type=int, default=5_000)
    parser.add_argument("--model", choices=("saga", "workflow"), default="saga")
    parser.add_argument("--steps", type=int, default=1)
    parser.add_argument(
        "--payload-bytes", type=int, default=100, help="of each step; in a workflow, its result"
    )
    arguments = parser.parse_args()
    return run(arguments, "etcd-space", lambda directory: measure(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())

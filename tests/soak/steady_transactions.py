"""Check that CPU time, memory and disk space stay level under a steady load of transactions.

    python -m tests.soak.steady_transactions --minutes 30 --rate 20

Sagas and workflows of three steps with 1 KB of data take turns. Transactions, their ids, the history and the
Raft log are each kept for a thirtieth of the run. The first third is a warm-up, and the medians of the last
third are compared with those of the second. Exit status 1 if a transaction fails, or a figure has grown by
more than `--factor`.

The warm-up needs about 10,000 transactions. Until then a member's caches fill, above all the 64 MiB of the
newest log entries, so a much shorter run fails with growing memory.
"""

import argparse
import asyncio
import json
import secrets
import sys
import time
from contextlib import suppress
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any

import aiohttp
import psutil

from bench.transaction_systems import idle_participant
from quorumlog import Run, Workflows
from quorumlog_cli.bench.cpu import cpu_s
from tests.soak.common import parser_of, run, say
from tests.support.cluster.coordinators import Coordinators

SAMPLES = 60
STEPS = 3
IN_FLIGHT_MAX = 1_000
TRANSACTION_BYTES = 10_000
"""About what a transaction adds to the Raft log, which by default would grow for the whole run."""
CPU, MEMORY, STATE, LOG = "CPU ms for a transaction", "memory MB", "state MB", "log MB"
JUDGED = (CPU, MEMORY, STATE, LOG)


async def echo(data: str) -> str:
    return data[:32]


async def order(run: Run, data: str) -> None:
    for _ in range(STEPS):
        await run.step(echo, data)


class Load:
    """Begins transactions at a fixed rate, whether or not the earlier ones have ended."""

    def __init__(self, cluster: Coordinators, participant_port: int) -> None:
        self.finished = 0
        self._urls = cluster.urls
        self._participant = f"http://127.0.0.1:{participant_port}"
        self._flows = Workflows("steady", cluster.urls)
        self._order = self._flows.workflow(order)

    async def run(self, rate: float, seconds: float) -> None:
        async with self._flows, aiohttp.ClientSession() as session, asyncio.TaskGroup() as tasks:
            began_s = time.monotonic()
            for number in range(int(rate * seconds)):
                await asyncio.sleep(began_s + number / rate - time.monotonic())
                assert number - self.finished < IN_FLIGHT_MAX, "the cluster does not keep up"
                tasks.create_task(self._one(session, number))

    async def _one(self, session: aiohttp.ClientSession, number: int) -> None:
        gid, data = secrets.token_hex(12), secrets.token_hex(512)
        if number % 2:
            await self._order.run(gid, data)
        else:
            await self._saga(session, gid, data, number // 2)
        self.finished += 1

    async def _saga(self, session: aiohttp.ClientSession, gid: str, data: str, node: int) -> None:
        step = {"action": f"{self._participant}/do", "compensate": f"{self._participant}/undo"}
        body = {"gid": gid, "trans_type": "saga", "steps": [step] * STEPS, "wait_result": True}
        body["payloads"] = [json.dumps(data)] * STEPS
        for index in count(node):
            url = f"{self._urls[index % len(self._urls)]}/api/dtmsvr/submit"
            async with session.post(url, json=body) as response:
                if response.status == 200:
                    return
                assert response.status in (425, 503), await response.text()  # still running, or an election
            await asyncio.sleep(0.2)


def sizes_mb(data_dir: Path) -> dict[str, float]:
    """Return the space that a member's files take, for its write-ahead log and for the rest."""
    sizes = {STATE: 0.0, LOG: 0.0}
    for path in data_dir.rglob("*"):
        with suppress(FileNotFoundError):
            if path.name != "reserve":
                is_log = path.relative_to(data_dir).parts[0] == "log"
                sizes[LOG if is_log else STATE] += path.stat().st_blocks * 512 / 1e6
    return sizes


async def sample(cluster: Coordinators, load: Load, seconds: float) -> list[dict[str, float]]:
    """Return the CPU time of all members together, and the other figures of the largest."""
    samples, pids = [], [member.pid for member in cluster.members]
    began_s, used_s, finished = time.monotonic(), sum(map(cpu_s, pids)), 0
    for number in range(1, SAMPLES + 1):
        await asyncio.sleep(began_s + seconds * number / SAMPLES - time.monotonic())
        before_s, used_s = used_s, sum(map(cpu_s, pids))
        figures = {CPU: (used_s - before_s) * 1000 / max(load.finished - finished, 1)}
        finished = load.finished
        memories = [psutil.Process(pid).memory_info() for pid in pids]
        figures[MEMORY] = max(each.rss - each.shared for each in memories) / 1e6  # without mapped files
        sizes = [sizes_mb(member.data_dir) for member in cluster.members]
        samples.append(figures | {name: max(each[name] for each in sizes) for name in (STATE, LOG)})
        if number % 3 == 0:
            say(f"{finished:,} finished: " + ", ".join(f"{name} {n:.1f}" for name, n in samples[-1].items()))
    return samples


def trends(samples: list[dict[str, float]]) -> dict[str, tuple[float, float]]:
    """Return the median of each figure in the second and in the last third of the run."""
    third = len(samples) // 3
    parts = samples[third:-third], samples[-third:]
    return {
        name: (median(each[name] for each in parts[0]), median(each[name] for each in parts[1]))
        for name in JUDGED
    }


async def soak(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    seconds = arguments.minutes * 60
    keep_s = max(round(seconds / 30), 1)
    flags = [f"--{name}-retention={keep_s}s" for name in ("coordinator", "coordinator-id", "auto-compaction")]
    log_bytes = max(round(keep_s * arguments.rate * TRANSACTION_BYTES), 1 << 20)
    flags += [f"--log-bytes-max={log_bytes}", f"--log-segment-bytes={log_bytes // 8}"]
    with (
        idle_participant() as participant,
        Coordinators(directory, size=arguments.nodes, extra_args=flags) as cluster,
    ):
        cluster.start()
        await cluster.finish(60)
        load = Load(cluster, participant.port)
        samples, _ = await asyncio.gather(sample(cluster, load, seconds), load.run(arguments.rate, seconds))
    found = trends(samples)
    figures = {name: f"{earlier:.1f}, then {later:.1f}" for name, (earlier, later) in found.items()}
    grown = [name for name, (earlier, later) in found.items() if later > arguments.factor * earlier]
    assert not grown, f"{', '.join(grown)} has grown: {figures}"
    return {"transactions": load.finished, "retention s": keep_s, **figures}


def main() -> int:
    parser = parser_of("steady_transactions", __doc__)
    parser.add_argument("--minutes", type=float, default=30, help="(%(default)s)")
    parser.add_argument("--rate", type=float, default=20, help="transactions a second (%(default)s)")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=3, help="(%(default)s)")
    parser.add_argument("--factor", type=float, default=1.15, help="the growth that counts as a failure")
    arguments = parser.parse_args()
    if min(arguments.minutes, arguments.rate) <= 0:
        parser.error("--minutes and --rate must be above 0")
    return run(arguments, "steady-transactions", lambda directory: soak(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())

"""Measure the continuous backup under steady load: the data lost when all members die, the impact on writes,
the replay speed, and the archiver's memory. docs/benchmarks.md describes the method.

Exit status: as for `python -m bench.workloads.steady`.
"""

import asyncio
import json
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from bench import runner
from bench.memory import rss_mib
from bench.reports import Report
from bench.workloads import OURS, program, samples
from bench.workloads.catalog import Clients, Keys, LoadSpec
from bench.workloads.steady import Phase
from bench.workloads.systems import System, fresh_system
from kvstore.client import Client, ClientError
from kvstore.snapshots.backup import SnapshotReader
from quorumlog_cli.bench.cpu import cpu_s
from quorumlog_cli.bench.driver import DriverError
from quorumlog_server.archive import replay
from quorumlog_server.archive.files import list_files
from quorumlog_server.archive.survey import Survey
from tests.support.cluster.cluster import LocalCluster, command_of

SCHEMA = "quorumlog-bench-archive/1"
WARMUP_PHASE = Phase("the first compaction", 10, 20)
CATCH_UP_S = 2.0
"""The time allowed for a resumed archiver to catch up, before the next phase is measured."""
LAST_PHASE_S = 5.0
PROBE_PAUSE_S = 0.005

_TEXT = """\
when all members die: the archive lacks at most the writes of the last {lost_s:.3f} s
median write latency, ratio with/without the archiver: {ratio:.2f} (from {low:.2f} to {high:.2f})
  {with_ms:.2f} ms with it, {without_ms:.2f} ms without, and {base_ms:.2f} ms during a base backup
replay: {speed:.1f} times as fast as the load
  {replay_s:.1f} s ({replay_cpu_s:.1f} s of CPU time) for {load_s:.0f} s; the whole save takes {save_s:.1f} s
the archiver: at most {archiver_mib:.0f} MiB with a base of {base_mib:.0f} MiB, {archiver_cores:.2f} cores"""


def main(argv: Sequence[str] | None = None) -> int:
    parser = program.new_parser("bench.workloads.archive", __doc__, keys=140_000, rounds=4)
    parser.add_argument("--rate", type=runner.positive_int, default=1000, help="requests/s (default 1000)")
    parser.add_argument("--seconds", type=runner.positive_int, default=8, help="phase length (default 8)")
    arguments = parser.parse_args(argv)
    report: Report = {"schema": SCHEMA, "settings": runner.settings(arguments), "figures": {}}

    def measure(generator: Path) -> None:
        phase = Phase("load", arguments.rate, arguments.seconds)
        with fresh_system(OURS, generator, arguments.directory) as system:
            directory = system.cluster.directory / "archive"
            figures, acknowledged = _load(system, directory, arguments.keys, phase, arguments.rounds)
            report["figures"] = figures | _restore(directory, acknowledged)

    return program.run(arguments, report, measure, _summarize)


def _load(
    system: System, directory: Path, keys: int, phase: Phase, rounds: int
) -> tuple[Report, dict[int, float]]:
    """Run all phases, and kill the members. Return the figures so far, and what `_kill_all` returns."""
    load = LoadSpec("steady", Keys(count=keys), Clients(timeouts=f"{samples.TIMEOUT_US}us"))
    path = system.cluster.directory / "samples.csv"
    medians_us: dict[bool, list[int]] = {True: [], False: []}
    with ThreadPoolExecutor() as pool, system.run_interactive(load) as send_line:

        def run(phase: Phase) -> int:
            """Run a phase, and return the median write latency in microseconds."""
            runner.progress(phase.name)
            seconds = json.loads(send_line(json.dumps({**phase._asdict(), "samples": str(path)})))["seconds"]
            with path.open(encoding="utf-8", newline="") as lines:
                return samples.summarize(lines, seconds)["latency_us"].get("write", {}).get("p50", 0)

        run(Phase("fill", activity="fill"))
        run(WARMUP_PHASE)
        with _archiver(system.cluster, directory) as archiver:
            base_phases = _until_base(archiver, directory, lambda: run(phase._replace(name="base backup")))
            cpu_before_s = cpu_s(archiver.pid)
            for order in runner.alternating((True, False), rounds):
                for is_on in order:
                    archiver.send_signal(signal.SIGCONT)
                    time.sleep(CATCH_UP_S)
                    if not is_on:
                        archiver.send_signal(signal.SIGSTOP)
                    name = "with the archiver" if is_on else "without the archiver"
                    medians_us[is_on].append(run(phase._replace(name=name)))
            archiver.send_signal(signal.SIGCONT)
            time.sleep(CATCH_UP_S)
            cores = (cpu_s(archiver.pid) - cpu_before_s) / (2 * rounds * phase.seconds)
            pool.submit(run, phase._replace(name="all members die", seconds=int(LAST_PHASE_S) + 1))
            acknowledged = asyncio.run(_kill_all(system.cluster))
            memory_mib = rss_mib(archiver.pid, "VmHWM")
    return {
        "write_p50_us": {"with_archiver": medians_us[True], "without_archiver": medians_us[False]},
        "base_write_p50_us": max(base_phases),
        "load_s": (len(base_phases) + 2 * rounds) * phase.seconds + LAST_PHASE_S,
        "archiver_mib": memory_mib,
        "archiver_cores": cores,
    }, acknowledged


@contextmanager
def _archiver(cluster: LocalCluster, directory: Path) -> Iterator[subprocess.Popen[bytes]]:
    command = [command_of(OURS)[0], "snapshot", "follow", str(directory)]
    process = cluster.spawn(
        [*command, "--endpoints", ",".join(cluster.endpoints)], directory.with_suffix(".log")
    )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def _until_base(archiver: subprocess.Popen[bytes], directory: Path, run: Callable[[], int]) -> list[int]:
    """Repeat a phase until the first base backup is complete, and return its results."""
    results = [run()]
    while not list(directory.glob("*.qbase")):
        if archiver.poll() is not None or len(results) > 100:
            raise DriverError(
                f"the archiver did not complete a base backup: {directory.with_suffix('.log').read_text()}"
            )
        results.append(run())
    return results


async def _kill_all(cluster: LocalCluster) -> dict[int, float]:
    """Write for a while, and kill all members. Return how long before that each revision was acknowledged."""
    acknowledged: dict[int, float] = {}
    end_s = time.monotonic() + LAST_PHASE_S
    async with Client(cluster.endpoints) as client:
        while time.monotonic() < end_s:
            await asyncio.sleep(PROBE_PAUSE_S)
            with suppress(ClientError):
                revision = (await client.put("probe", "")).header.revision
                acknowledged[revision] = time.monotonic()
        killed_s = time.monotonic()
        cluster.kill(*cluster.running())
    return {revision: killed_s - at_s for revision, at_s in acknowledged.items()}


def _restore(directory: Path, acknowledged: dict[int, float]) -> Report:
    """Restore the latest point in time, as `snapshot save --from` does, and time its stages."""
    runner.progress("restore")
    replaying: list[tuple[float, float]] = []

    def on_progress(stage: str, fraction: float) -> None:
        if stage == "replaying":
            replaying.append((time.monotonic(), time.process_time()))

    began_s, survey = time.monotonic(), Survey(list_files(str(directory)))
    if survey.plan is None or any(span.follows_gap for span in survey.spans[1:]):
        raise DriverError(f"the archive has a gap: {directory.with_suffix('.log').read_text()}")
    with (
        tempfile.TemporaryDirectory(dir=directory.parent) as work,
        tempfile.TemporaryFile(dir=directory.parent) as backup,
    ):
        replay.save(survey, None, work, backup, on_progress)
        size_bytes = backup.tell()
        backup.seek(0)
        revision = SnapshotReader(backup, size_bytes).header.revision
    return {
        "lost_s": min(age_s for acked, age_s in acknowledged.items() if acked <= revision),
        "replay_s": replaying[-1][0] - replaying[0][0],
        "replay_cpu_s": replaying[-1][1] - replaying[0][1],
        "save_s": time.monotonic() - began_s,
        "base_mib": survey.plan.moment.base.size_bytes() / 2**20,
    }


def _summarize(report: Report) -> str:
    if not (figures := report["figures"]):
        return "nothing was measured"
    with_us, without_us = figures["write_p50_us"].values()
    ratios = [a / b for a, b in zip(with_us, without_us, strict=True)]
    with_ms, without_ms = statistics.median(with_us) / 1000, statistics.median(without_us) / 1000
    return _TEXT.format(
        **figures,
        ratio=statistics.median(ratios),
        low=min(ratios),
        high=max(ratios),
        with_ms=with_ms,
        without_ms=without_ms,
        base_ms=figures["base_write_p50_us"] / 1000,
        speed=figures["load_s"] / figures["replay_s"],
    )


if __name__ == "__main__":
    sys.exit(main())

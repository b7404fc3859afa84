"""The benchmark programs measure what they claim. The tests judge no figures."""

import asyncio
import json
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from bench import failover
from quorumlog_cli.cluster.node import process_state
from quorumlog_cli.history.rpc import Rpc
from tests.support.cluster.cluster import LocalCluster, run
from tests.support.ports import free_port

BENCH = Path(__file__).parents[2] / "bench"


async def program(name: str, *arguments: str) -> tuple[int, str, str]:
    return await run(sys.executable, str(BENCH / name), *arguments)


async def load(*arguments: str, status: int = 0) -> list[dict[str, Any]]:
    ended, out, err = await program("load.py", *arguments, "--json")
    assert ended == status, err
    report = json.loads(out)
    assert report["schema"] == "quorumlog-bench-load/1"
    return report["runs"]


# quorumlog bench


@asynccontextmanager
async def bench(
    directory: Path, *arguments: str, **environment: str
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run the command in `directory`, which also gets its data."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "quorumlog", "bench", "--directory", ".", *arguments),
        cwd=directory,
        env=os.environ | environment,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


async def nodes_once_measuring(process: asyncio.subprocess.Process, directory: Path) -> list[int]:
    """Wait for the heading of the first round, and return the process ids of the nodes."""
    await process.stdout.readuntil(b"Round 1")
    return [int(file.read_text().split()[0]) for file in sorted(directory.glob("*/n*/pid"))]


@pytest.mark.slow
@pytest.mark.ours
async def test_the_command_measures_every_workload_and_leaves_the_users_cluster_alone(
    shared: LocalCluster, tmp_path: Path
) -> None:
    words = ("--rounds", "1", "--duration", "1.5", "--in-flight", "4", "--timeout", "60", "-o", "json")
    async with Rpc(shared.members[0].endpoint) as rpc:
        before = (await rpc.read_all()).header.revision
        async with bench(tmp_path, *words, QUORUMLOG_ENDPOINTS=",".join(shared.endpoints)) as process:
            out, err = await process.communicate()
        assert (await rpc.read_all()).header.revision == before
    assert (process.returncode, err) == (0, b""), out
    runs = json.loads(out)["runs"]
    assert [one["workload"] for one in runs] == ["put", "get", "semi-sync put", "saga"]
    for one in runs:
        assert one["ok"] > 0
        assert (one["in_flight"], one["errors"], len(one["server_cores"])) == (4, {}, 3)
    assert not list(tmp_path.iterdir())


@pytest.mark.ours
@pytest.mark.slow
async def test_the_command_compares_sizes_and_a_distant_replica(tmp_path: Path) -> None:
    words = ("--nodes", "1,3", "--delay", "25ms", "--workload", "put,semi-sync", "--in-flight", "2")
    words += ("--rounds", "2", "--timeout", "60", "--chart", "chart.svg", "-o", "json")
    async with bench(tmp_path, *words) as process:
        out, err = await process.communicate()
    assert (process.returncode, err) == (0, b""), out
    report = json.loads(out)
    runs = {(one["nodes"], one["delay_ms"], one["workload"]): one for one in report["runs"]}
    assert (len(runs), len(report["comparisons"]), report["settings"]["nodes"]) == (5, 5, 1)
    for one in runs.values():
        assert [len(result["server_cores"]) for result in one["rounds"]] == [one["nodes"]] * 2
    assert runs[3, 25, "semi-sync put"]["latency_us"]["min"] > 45_000, "each waits for a round trip"
    assert [file.name for file in tmp_path.iterdir()] == ["chart.svg"]


@pytest.mark.ours
@pytest.mark.slow
async def test_the_command_delays_every_link(tmp_path: Path) -> None:
    words = ("--link-delay", "25ms", "--in-flight", "2", "--rounds", "1", "--timeout", "60", "-o", "json")
    async with bench(tmp_path, *words) as process:
        out, err = await process.communicate()
    assert (process.returncode, err) == (0, b""), out
    runs = json.loads(out)["runs"]
    assert [one["target"] for one in runs] == ["leader"] * 4 + ["followers"] * 4
    assert min(one["latency_us"]["min"] for one in runs) > 45_000, "each waits for a round trip"


@pytest.mark.slow
@pytest.mark.ours
@pytest.mark.parametrize("number", [signal.SIGINT, pytest.param(signal.SIGTERM, marks=pytest.mark.slow)])
async def test_an_interrupted_command_leaves_nothing_behind(number: int, tmp_path: Path) -> None:
    async with bench(tmp_path, "--duration", "600", "--nodes", "1") as process:
        (node,) = await nodes_once_measuring(process, tmp_path)
        process.send_signal(number)
        _, err = await process.communicate()
    assert process.returncode == 130
    assert err == b"quorumlog bench: interrupted; the temporary cluster and its data are removed\n"
    assert process_state(node) == ("stopped", 0)
    assert not list(tmp_path.iterdir())


@pytest.mark.ours
@pytest.mark.slow
async def test_the_command_fails_if_a_node_dies(tmp_path: Path) -> None:
    async with bench(tmp_path) as process:
        os.kill((await nodes_once_measuring(process, tmp_path))[2], signal.SIGKILL)
        _, err = await process.communicate()
    assert process.returncode == 1
    (line,) = err.splitlines()
    assert b"could not finish" in line
    assert not list(tmp_path.iterdir())


# load.py


@pytest.mark.slow
async def test_a_load_of_every_operation(shared: LocalCluster) -> None:
    """The load has a fixed number of operations, so the test can compare it with the writes in the store."""
    endpoints = ("--endpoints", ",".join(shared.endpoints), "--warmup", "0", "--keys", "100")
    async with Rpc(shared.members[0].endpoint) as rpc:

        async def revision() -> int:
            return (await rpc.read_all()).header.revision

        before = await revision()
        puts = await load(*endpoints, "--in-flight", "2,8", "--count", "200")
        assert await revision() - before == 400
        before = await revision()
        mix = "put=2,get=2,txn=1,delete=1,range=1"
        (mixed,) = await load(*endpoints, "--op", mix, "--count", "300", "--key-distribution", "zipf")
        grown = await revision() - before - 1  # the keys were written before, in one transaction
        assert mixed["by_op"]["put"]["ok"] + mixed["by_op"]["txn"]["ok"] <= grown
        assert grown <= 300 - mixed["by_op"]["get"]["ok"] - mixed["by_op"]["range"]["ok"]
        before = await revision()
        (gets,) = await load(*endpoints, "--op", "get", "--count", "100")
        assert await revision() - before == 1
    assert [one["in_flight"] for one in puts] == [2, 8]
    for one, count in ((puts[0], 200), (puts[1], 200), (mixed, 300), (gets, 100)):
        assert one["ok"] == one["latency_us"]["count"] == count
        assert one["errors"] == one["unknown"] == one["warmup_failures"] == {}
        assert 0 < one["latency_us"]["p50"] <= one["latency_us"]["p99"] <= one["latency_us"]["max"]
    assert set(mixed["by_op"]) == {"put", "get", "txn", "delete", "range"}
    assert all(one["ok"] for one in mixed["by_op"].values())


@pytest.mark.slow
async def test_an_open_loop(shared: LocalCluster, tmp_path: Path) -> None:
    target = tmp_path / "report.json"
    status, out, err = await program(
        "load.py",
        *("--endpoints", shared.endpoints[0], "--rate", "100", "--duration", "1", "--warmup", "0.2"),
        *("--progress", "0.5", "--json", str(target), "--directory", str(tmp_path)),
    )
    assert status == 0, err
    report = json.loads(target.read_text())
    (one,) = report["runs"]
    assert (one["loop"], one["rate_per_s"]) == ("open", 100.0)
    assert one["latency_us"]["count"] == one["lag_us"]["count"] == 100
    assert report["conditions"]["servers"] == {shared.endpoints[0]: "3.5.24"}
    assert report["conditions"]["disk"]["sync_us"]["count"] == 100
    assert "sent later than due" in out
    assert "done" in err, "a long run tells how it goes"


@pytest.mark.slow
async def test_a_load_by_several_processes(shared: LocalCluster) -> None:
    words = ("--endpoints", shared.endpoints[0], "--processes", "2", "--connections", "2")
    (figures,) = await load(*words, "--in-flight", "6", "--duration", "1.5", "--warmup", "0.1")
    assert figures["ok"] > 0


@pytest.mark.slow
async def test_fewer_requests_than_processes_are_refused(shared: LocalCluster) -> None:
    """A process without a share of the requests would send for the whole duration."""
    words = ("--endpoints", shared.endpoints[0], "--processes", "2", "--count", "1", "--duration", "0.1")
    status, out, err = await program("load.py", *words)
    assert (status, out) == (1, "")
    assert "--processes 2 exceeds --count 1" in err


@pytest.mark.slow
async def test_failed_requests_are_reported_and_do_not_count(shared: LocalCluster) -> None:
    """Two puts of 0.9 MB in one transaction exceed the limit of a request, but not that of a gRPC
    message."""
    words = ("--op", "txn", "--value-bytes", "900000", "--keys", "1", "--count", "3", "--warmup", "0")
    (figures,) = await load("--endpoints", shared.endpoints[0], *words, status=3)
    assert (figures["ok"], figures["throughput_per_s"], figures["unknown"]) == (0, 0.0, {})
    (reason,) = figures["errors"]
    assert "too large" in reason
    assert figures["errors"][reason] == 3


@pytest.mark.slow
async def test_without_a_listener_the_error_is_one_line() -> None:
    words = ("--endpoints", f"127.0.0.1:{free_port()}", "--count", "10", "--timeout", "0.5")
    words = (*words, "--progress", "3600")  # otherwise, a busy machine may print a progress line
    for more in (), ("--op", "get"), ("--processes", "2"):
        status, out, err = await program("load.py", *words, *more)
        assert (status, out) == (1, "")
        assert len(err.splitlines()) == 1, err
        assert words[1] in err


# bench.distance


@pytest.mark.slow
@pytest.mark.parametrize(("delay_ms", "auth"), [(0, "off"), (20, "on")])
async def test_a_comparison_with_etcd_at_a_distance(delay_ms: int, auth: str, tmp_path: Path) -> None:
    words = (
        "--link-delay",
        str(delay_ms),
        "--auth",
        auth,
        "--rate",
        "12",
        "--duration",
        "1",
        "--rounds",
        "1",
    )
    words += ("--directory", str(tmp_path), "--json")
    status, out, err = await run(sys.executable, "-m", "bench.distance", *words)
    assert status == 0, err
    points = json.loads(out)["points"]
    for point, count in zip(points, (6, 6, 12), strict=True):
        for system in ("quorumlog", "etcd"):
            latency_us = point["rounds"][0]["figures"][system]["latency_us"]
            assert latency_us["count"] == count
            assert latency_us["min"] > (1000 if point["workload"] == "watch" else 2000) * delay_ms
    assert not list(tmp_path.iterdir())


# failover.py


@pytest.mark.slow
async def test_a_transfer_is_measured(tmp_path: Path) -> None:
    options = ("--how", "transfer", "--rounds", "1", "--kind", "quorumlog", "--directory", str(tmp_path))
    status, out, err = await program("failover.py", *options, "--json")
    assert status == 0, err
    report = json.loads(out)
    assert report["schema"] == "quorumlog-bench-failover/1"
    assert report["settings"]["how"] == "transfer"
    (stall_ms,), (usual_ms,) = report["stalls_ms"]["quorumlog"], report["usual_ms"]["quorumlog"]
    assert stall_ms > 0 and usual_ms > 0


def test_a_pause_counts_if_it_overlaps_the_period() -> None:
    times_s = [1.0, 1.25, 3.0, 3.5]
    for begin_s, end_s, longest_s in (
        (1.0, 1.2, 0.25),
        (1.2, 1.3, 1.75),
        (2.0, 2.5, 1.75),
        (3.1, 3.4, 0.5),
        (3.6, 6.5, 3.0),
    ):
        assert failover._longest_gap_s(times_s, begin_s, end_s) == longest_s

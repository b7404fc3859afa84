"""`quorumlog bench` without a cluster: its arguments, its steps, its comparisons and its report."""

import asyncio
import json
import os
import random
import signal
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest

from quorumlog_cli.bench import chart, conditions, report, run
from quorumlog_cli.bench.conditions import Conditions
from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.plan import Settings, Step, Topology
from quorumlog_cli.bench.results import Change, Result, Row, compare
from quorumlog_cli.commands import cluster
from quorumlog_cli.main import main
from quorumlog_server.compiled import local_remedy
from tests.support.bench_fields import undocumented

ON_DISK = {"disk": {"file_system": "ext4"}}


def settings(*sizes: int, **others) -> Settings:
    usual = Settings(list(sizes or [3]), [1, 32], rounds=4, duration_s=2.0, value_bytes=256, timeout_s=5.0)
    return replace(usual, **others)


def row(*rounds: Result, nodes: int = 3) -> Row:
    return Row(Step(Topology(nodes), "put", 32), rounds)


def line(*rounds: Result) -> str:
    (text,) = report.table(settings(), [row(*rounds)])
    return " ".join(text.split())


def rows_of(plan: Settings) -> list[Row]:
    return [Row(step, [result(10), result(11), result(12)]) for step in plan.steps]


def result(ok: int = 100, errors: int = 0, driver: float = 0.1, nodes=(0.5, 0.2)) -> Result:
    """Return the result of two seconds in which the latencies were 1 ms, 2 ms, and so on."""
    latencies = Histogram()
    for number in range(ok):
        latencies.record(1000 * (number + 1))
    return Result(2.0, ok, latencies, +Counter({"UNAVAILABLE: x": errors}), driver, nodes)


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["--nodes", "0"], "'0' is not a whole number from 1 to 9"),
        (["--nodes", "10"], "'10' is not a whole number from 1 to 9"),
        (["--in-flight", "1,,2"], "'' is not a whole number from 1 to 1024"),
        (["--in-flight", "1,1025"], "'1025' is not a whole number from 1 to 1024"),
        (["--value-bytes", "1k"], "'1k' is not a whole number from 0 to 65536"),
        (["--nodes", "3,5,3"], "has the same size twice"),
        (["--rounds", "0"], "'0' is not a whole number from 1 to 100"),
        (["--delay", "1s"], "'1s' is not a whole number of milliseconds from 0 to 200"),
        (["--delay", "5", "--nodes", "1"], "--delay needs a follower"),
        (["--link-delay", "201"], "'201' is not a whole number of milliseconds from 0 to 200"),
        (["--link-delay", "0", "--nodes", "3,1"], "--link-delay needs a follower"),
        (["--link-delay", "5", "--delay", "5"], "use either --delay"),
        (["--workload", "semi-sync", "--nodes", "1"], "semi-sync needs a follower"),
        (["--workload", "put,scan"], "'scan' is not one of put, get, semi-sync, saga"),
        (["--chart", "chart.png"], "does not end in .svg"),
        (["--chart", f"{__file__}/chart.svg"], "is not a directory that you can write to"),
        (["--duration", "0"], "'0' is not a time above 0"),
        (["--directory", __file__], "is not a directory that you can write to"),
        (["--endpoints", "127.0.0.1:1"], "only a temporary cluster of its own"),
    ],
)
def test_a_bad_argument_is_one_line_and_starts_nothing(
    words: list[str], problem: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run, "run", lambda *_: pytest.fail("the benchmark was started"))
    with pytest.raises(SystemExit, match="2"):
        raise SystemExit(main(["bench", *words]))
    (message,) = capsys.readouterr().err.splitlines()
    assert problem in message


def test_cluster_sh_passes_its_options_on_and_needs_no_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = []
    monkeypatch.setattr(run, "run", lambda settings, *_: started.append(settings) or 0)
    monkeypatch.setenv("QUORUMLOG_CLUSTER_DIR", str(tmp_path / "cluster"))
    assert cluster.main(["bench", "--nodes", "5", "--in-flight", "1,32"], "./cluster.sh") == 0
    assert started == [settings(5)]
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("words", "rounds", "round_s"),
    [
        ("--nodes 3,5", 8, 0.5),
        ("--delay 50ms", 8, 2),
        ("--value-bytes 65536", 4, 2),
        ("--duration 12", 4, 3),
        ("--link-delay 25", 4, 2),
    ],
)
def test_the_rounds_suit_the_options(
    words: str, rounds: int, round_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = []
    monkeypatch.setattr(run, "run", lambda settings, *_: started.append(settings) or 0)
    assert main(["bench", *words.split()]) == 0
    assert (started[0].rounds, started[0].round_s) == (rounds, round_s)


def test_only_semi_sync_puts_wait_for_followers() -> None:
    five = settings(5)
    policies = {step.workload: step.ack_policy.replicas for step in five.steps}
    assert policies == {"put": 0, "get": 0, "semi-sync put": 4, "saga": 0}


def test_a_single_node_has_no_semi_sync() -> None:
    assert {step.workload for step in settings(1).steps} == {"put", "get", "saga"}


def test_whatever_is_compared_alternates_between_rounds() -> None:
    plan = settings(1, 3, 5, delay_ms=10, in_flight=[1])
    first, second = (
        [plan.steps[index] for indices in plan.schedule(number).values() for index in indices]
        for number in range(2)
    )
    assert sorted(first) == sorted(second) == sorted(plan.steps)
    assert plan.topologies == [(1, 0), (3, 0), (3, 10), (5, 0), (5, 10)]
    for one in compare(rows_of(plan)):
        a, b = one.row.step, one.baseline.step
        assert (first.index(a) < first.index(b)) != (second.index(a) < second.index(b))


def test_rows_are_compared_if_they_differ_in_one_respect() -> None:
    rows = rows_of(settings(3, 5, delay_ms=10, in_flight=[1], workloads=["put"]))
    assert [one.title for one in compare(rows)] == [
        "5 nodes compared with 3 nodes",
        "5 nodes (one 10 ms away) compared with 3 nodes (one 10 ms away)",
        "3 nodes (one 10 ms away) compared with 3 nodes",
        "5 nodes (one 10 ms away) compared with 5 nodes",
    ]
    (one,) = compare(rows_of(settings(in_flight=[1])))
    assert (one.row.step.workload, one.baseline.step.workload) == ("semi-sync put", "put")


@pytest.mark.parametrize("delay_ms", [0, 15])
def test_a_link_delay_reports_the_leader_and_the_followers_separately(delay_ms: int) -> None:
    plan = settings(link_delay_ms=delay_ms, in_flight=[1], workloads=["put"])
    rows = rows_of(plan)
    assert list(report.table(plan, rows))[1::3] == ["3 nodes at the leader:", "3 nodes at the followers:"]
    assert "3 nodes at the followers" in chart.as_svg(plan, rows, [])
    assert [plan.schedule(number)[Topology(3)] for number in range(2)] == [[0, 1], [1, 0]]
    found = report.as_json(plan, {}, rows, [])
    assert found["settings"]["link_delay_ms"] == delay_ms
    assert [one["target"] for one in found["runs"]] == ["leader", "followers"]
    (one,) = found["comparisons"]
    assert (one["run"]["target"], one["baseline"]["target"]) == ("followers", "leader")
    assert not undocumented(found)


def test_without_a_link_delay_the_json_has_none_of_its_fields() -> None:
    text = json.dumps(report.as_json(settings(), {}, rows_of(settings()), []))
    assert "target" not in text
    assert "link_delay_ms" not in text


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [3, 4, 8, 20])
def test_noise_passes_for_a_difference_once_in_a_hundred(rounds: int) -> None:
    source = random.Random(0)
    changes = (Change.estimate([source.gauss() for _ in range(rounds)]) for _ in range(3000))
    assert 10 <= sum(change.is_significant for change in changes) <= 55


@pytest.mark.parametrize(
    ("five", "verdict"),
    [
        ([result(50), result(100), result(200)], "-50.0% (-50.0% to -50.0%)"),  # although the ranges overlap
        ([result(70), result(190), result(320)], "within noise (-66.3% to +94.8%)"),
        ([result(50), result(100), result(200, errors=1)], "unknown"),
        ([result(50), result(100), result(0)], "unknown"),
        ([result(50), result(100)], "not compared"),
    ],
)
def test_a_change_is_shown_only_if_the_rounds_agree(five: list[Result], verdict: str) -> None:
    three = [result(100), result(200), result(400)][: len(five)]
    assert verdict in "\n".join(report.differences([row(*three), row(*five, nodes=5)]))


def test_a_row_has_throughput_spread_percentiles_and_errors() -> None:
    assert line(result(errors=3)) == "put 32 50 - 50.0 99.1 3 10%"
    assert line(result(ok=0)) == "put 32 0 - - - 0 10%"
    assert line(result(errors=1), result(20, errors=2)) == "put 32 30 10 to 50 40.1 99.1 3 10%"


def test_different_leaders_do_not_make_the_generator_the_bottleneck() -> None:
    assert "*" not in line(result(driver=0.5, nodes=[0.7, 0.1]), result(driver=0.5, nodes=[0.1, 0.7]))


def test_the_chart_has_bars_to_scale_and_a_dot_for_each_round() -> None:
    rows = [row(result(90), result(110)), row(result(50), result(50), nodes=5), row(result(0), nodes=7)]
    svg = chart.as_svg(settings(3, 5, 7, in_flight=[32]), rows, ["<a> & b"])
    image = ElementTree.fromstring(svg)  # noqa: S314 (our own output)
    three, _, five, _ = (float(bar.get("width")) for bar in image.findall("{*}rect[@x]"))
    assert three / five == pytest.approx(2, rel=0.01)
    assert len(image.findall("{*}circle")) == 8
    assert {"5 nodes", "no request succeeded", "<a> & b"} <= set(image.itertext())


@pytest.mark.parametrize(
    ("driver", "nodes", "is_marked"), [(0.9, [1.0], True), (0.6, [0.5, 0.2], True), (0.6, [0.2, 0.7], False)]
)
def test_the_report_says_if_the_load_generator_was_the_bottleneck(
    driver: float, nodes: list[float], is_marked: bool
) -> None:
    one = result(driver=driver, nodes=nodes)
    assert line(one).endswith("*") == is_marked
    assert any("bottleneck" in note for note in report.caveats([row(one)], [])) == is_marked


def test_a_busy_machine_is_a_warning() -> None:
    assert not [*report.busy_warnings(0.3, 2), *report.busy_warnings(3, 16)]
    (busy,) = report.busy_warnings(1.26, 2)
    assert busy.startswith("the machine is busy: other programs used 1.3 of its 2 cores")


def test_the_benchmarks_own_work_does_not_make_the_machine_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    def set_times(now_s: float, *, busy_s: float, own_s: float, nodes_s: float) -> None:
        cpus = [SimpleNamespace(user=busy_s, nice=0, system=0)] * 4
        monkeypatch.setattr(conditions.psutil, "cpu_times", lambda percpu: cpus)
        monkeypatch.setattr(os, "times", lambda: os.times_result((own_s, 0, nodes_s, 0, 0)))
        monkeypatch.setattr(conditions, "time", SimpleNamespace(monotonic=lambda: now_s))

    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    set_times(100, busy_s=50, own_s=1, nodes_s=0)
    measured = conditions.Conditions(None)
    set_times(110, busy_s=60, own_s=6, nodes_s=10)
    assert measured.foreign_cores() == 0.5


def test_each_reason_to_distrust_the_figures_is_a_warning() -> None:
    assert not [*report.setup_warnings(ON_DISK, None), *report.run_warnings(settings(), [row(result())])]
    (memory,) = report.setup_warnings({"disk": {"file_system": "tmpfs"}}, None)
    assert "not on a disk" in memory
    (slow,) = report.setup_warnings(ON_DISK, "it was not compiled")
    assert "it was not compiled" in slow and "5 times slower" in slow and local_remedy() in slow
    (short,) = report.run_warnings(settings(delay_ms=100), [row(result())])
    assert "--duration 16s" in short
    (short,) = report.run_warnings(settings(duration_s=0.2), [row(result())])
    assert "over half a round" in short
    assert list(report.run_warnings(settings(), [row(result(ok=0, errors=3))])) == [
        "3 nodes, put, 32 in flight: 3 failed: UNAVAILABLE: x",
        "3 nodes, put, 32 in flight: no request succeeded within the measured time of 1 round",
    ]


@pytest.mark.slow
def test_a_slow_build_is_reported_before_the_table(tmp_path: Path, monkeypatch, capsys) -> None:
    async def measure(settings, parent, show):
        return [row(result())]

    monkeypatch.setattr(run, "_measure", measure)
    monkeypatch.setattr(run.ngrpc, "WHY_GRPCIO", "it was not compiled")
    assert main(["bench", "--directory", str(tmp_path)]) == 0
    before, after = capsys.readouterr().out.split(report.HEADER)
    assert "WARNING: gRPC runs on grpcio" in before and "grpcio" not in after


@pytest.mark.slow
def test_each_row_is_printed_before_the_next_is_measured(tmp_path: Path, monkeypatch, capsys) -> None:
    printed = []
    results = iter([result(100), result(0, errors=1), result(), result()])

    class Suite:
        def __init__(self, *_) -> None: ...

        async def start(self, topology: Topology) -> None: ...

        async def measure(self, step: Step) -> Result:
            printed.append(" ".join(capsys.readouterr().out.split()))
            return next(results)

    monkeypatch.setattr(run, "Suite", Suite)
    main(["bench", "--directory", str(tmp_path), "--workload", "put", "--in-flight", "1,32", "--rounds", "2"])
    assert printed[0].endswith("Round 1 of 2. The table of all rounds follows.")
    assert printed[1:] == [
        "3 nodes, put, 1 in flight 50 requests/s, p50 50.0 ms",
        "3 nodes, put, 32 in flight 0 requests/s, 1 error",
        "",
    ]
    assert report.HEADER in capsys.readouterr().out


def test_the_data_goes_to_a_disk_if_there_is_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    memory, disk, missing = (tmp_path / name for name in ("tmpfs", "ext4", "xfs"))
    memory.mkdir()
    disk.mkdir()
    monkeypatch.setattr(run, "mount_info", lambda directory: (directory.name, "rw"))
    assert run.first_on_disk([memory, disk]) == run.first_on_disk([disk, memory]) == disk
    assert run.first_on_disk([memory, missing]) == memory


@pytest.fixture
def restored_signals() -> Iterator[None]:
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.sampled(cases=1)
@pytest.mark.usefixtures("restored_signals")
@pytest.mark.parametrize(("inherited", "status"), [(signal.SIG_IGN, 0), (signal.SIG_DFL, 130)])
def test_a_hangup_ends_the_run_except_under_nohup(
    inherited: signal.Handlers, status: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def measure(plan: Settings, *_, **__) -> list[Row]:
        signal.raise_signal(signal.SIGHUP)
        await asyncio.sleep(60 if status else 0.05)
        return rows_of(plan)

    monkeypatch.setattr(run, "_measure", measure)
    signal.signal(signal.SIGHUP, inherited)
    assert main(["bench", "--directory", str(tmp_path)]) == status


@pytest.mark.slow
@pytest.mark.usefixtures("restored_signals")
def test_a_chart_that_cannot_be_written_is_not_called_an_unfinished_run(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "chart.svg"

    async def measure(plan: Settings, *_, **__) -> list[Row]:
        file.mkdir()
        return rows_of(plan)

    monkeypatch.setattr(run, "_measure", measure)
    assert main(["bench", "--directory", str(tmp_path), "--chart", str(file), "-o", "json"]) == 1
    out, err = capfd.readouterr()
    assert json.loads(out)["runs"]
    assert err == f"quorumlog bench: the report is complete, but {file} cannot be written: Is a directory\n"


def test_the_json_has_the_names_that_are_documented(tmp_path: Path) -> None:
    assert not undocumented(
        report.as_json(settings(), Conditions(tmp_path).report(), rows_of(settings()), [])
    )

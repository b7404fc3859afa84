"""`quorumlog bench` without a cluster: its arguments, its steps and its report."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from quorumlog_cli.bench import report, run
from quorumlog_cli.bench.conditions import Conditions
from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.suite import Result, Settings, Step
from quorumlog_cli.commands.cluster import subcommands as cluster
from quorumlog_cli.main import main
from tests.support.bench_fields import undocumented

ON_DISK = {"disk": {"file_system": "ext4"}}


def settings(nodes: int = 3) -> Settings:
    return Settings(nodes, in_flight=[1, 32], duration_s=2.0, value_bytes=256, timeout_s=5.0)


def result(ok: int = 100, errors: int = 0, driver: float = 0.1, nodes=(0.5, 0.2)) -> Result:
    """Return the result of two seconds in which the latencies were 1 ms, 2 ms, and so on."""
    latencies = Histogram()
    for number in range(ok):
        latencies.record(1000 * (number + 1))
    return Result(Step("put", 32), 2.0, ok, latencies, +Counter({"UNAVAILABLE: x": errors}), driver, nodes)


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["--nodes", "0"], "'0' is not a whole number from 1 to 9"),
        (["--nodes", "10"], "'10' is not a whole number from 1 to 9"),
        (["--in-flight", "1,,2"], "'' is not a whole number from 1 to 1024"),
        (["--in-flight", "1,1025"], "'1025' is not a whole number from 1 to 1024"),
        (["--value-bytes", "1k"], "'1k' is not a whole number from 0 to 65536"),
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
    (line,) = capsys.readouterr().err.splitlines()
    assert problem in line


def test_cluster_sh_passes_its_options_on_and_needs_no_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = []
    monkeypatch.setattr(run, "run", lambda settings, *_: started.append(settings) or 0)
    monkeypatch.setenv("QUORUMLOG_CLUSTER_DIR", str(tmp_path / "cluster"))
    assert cluster.main(["bench", "--nodes", "5", "--in-flight", "1,32"], "./cluster.sh") == 0
    assert started == [settings(nodes=5)]
    assert not list(tmp_path.iterdir())


def test_only_semi_sync_puts_wait_for_followers() -> None:
    five = settings(nodes=5)
    policies = {step.workload: five.ack_policy(step.workload).replicas for step in five.steps}
    assert policies == {"put": 0, "get": 0, "semi-sync put": 4, "saga": 0}


def test_a_single_node_has_no_semi_sync() -> None:
    assert {step.workload for step in settings(nodes=1).steps} == {"put", "get", "saga"}


def test_a_row_has_throughput_percentiles_and_errors() -> None:
    assert report.row(result(errors=3)).split() == ["put", "32", "50", "50.0", "99.1", "3", "10%"]
    assert report.row(result(ok=0)).split() == ["put", "32", "0", "-", "-", "0", "10%"]


@pytest.mark.parametrize(
    ("driver", "nodes", "is_marked"), [(0.9, [1.0], True), (0.6, [0.5, 0.2], True), (0.6, [0.2, 0.7], False)]
)
def test_the_report_says_if_the_load_generator_was_the_bottleneck(
    driver: float, nodes: list[float], is_marked: bool
) -> None:
    one = result(driver=driver, nodes=nodes)
    assert report.row(one).endswith("*") == is_marked
    assert any("bottleneck" in note for note in report.notes(settings(), [one])) == is_marked


def test_each_reason_to_distrust_the_figures_is_a_warning() -> None:
    assert not list(report.warnings(ON_DISK, [result()], None))
    (memory,) = report.warnings({"disk": {"file_system": "tmpfs"}}, [result()], None)
    assert "not on a disk" in memory
    (slow,) = report.warnings(ON_DISK, [result()], "it was not compiled")
    assert "it was not compiled" in slow
    assert list(report.warnings(ON_DISK, [result(ok=0, errors=3)], None)) == [
        "put, 32 in flight: 3 failed: UNAVAILABLE: x",
        "put, 32 in flight: no request succeeded within the measured time",
    ]


def test_the_data_goes_to_a_disk_if_there_is_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    memory, disk, missing = (tmp_path / name for name in ("tmpfs", "ext4", "xfs"))
    memory.mkdir()
    disk.mkdir()
    monkeypatch.setattr(run, "mount_of", lambda directory: (directory.name, "rw"))
    assert run.first_on_disk([memory, disk]) == run.first_on_disk([disk, memory]) == disk
    assert run.first_on_disk([memory, missing]) == memory


def test_the_json_has_the_names_that_are_documented(tmp_path: Path) -> None:
    assert not undocumented(report.as_json(settings(), Conditions(tmp_path).report(), [result()], []))

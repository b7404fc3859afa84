"""The comparison with etcd under its users' workloads: selection, ratios, table, chart, and one short run."""

import re
from pathlib import Path
from typing import Any

import pytest

from bench import ROOT
from bench.charts import BLUE, ORANGE
from bench.workloads import growth, summary
from bench.workloads.__main__ import main
from bench.workloads.catalog import catalog, select
from bench.workloads.chart import draw
from tests.bench.drawing import drawn
from tests.bench.short_runs import measured
from tests.support.bench_fields import DOCUMENT


def figures(rate: float, cpu_us: float = 100, p99_us: int = 1000, elections: int = 0) -> dict[str, Any]:
    latency_us = {"p99": p99_us}
    return {
        "ok": 1,
        "throughput_per_s": rate,
        "cpu_us": cpu_us,
        "latency_us": latency_us,
        "elections": elections,
    }


def point(name: str, *rounds: dict[str, Any], fixed_rate: bool = False) -> dict[str, Any]:
    return {"workload": name, "fixed_rate": fixed_rate, "rounds": [{"figures": one} for one in rounds]}


@pytest.fixture
def report() -> dict[str, Any]:
    points = [
        point("slow", {"quorumlog": figures(50, cpu_us=400), "etcd": figures(100, elections=1)}),
        point("fast", *({"quorumlog": figures(rate), "etcd": figures(1000)} for rate in (9000, 2000, 8000))),
        point("beside", {"quorumlog": figures(100), "etcd": figures(100, p99_us=2000)}, fixed_rate=True),
        point("failed", {"etcd": figures(100)}),
    ]
    evaluated = {"points": points, "conditions": {"versions": {"etcd": "3.5.16"}}}
    summary.evaluate(evaluated)
    return evaluated


def test_selection_keeps_the_order_of_the_catalog() -> None:
    assert list(select(catalog(1000), ["lock-*", "get", "lock-own"])) == ["get", "lock-own", "lock-contended"]


@pytest.mark.parametrize(
    ("argument", "complaint"),
    [
        ("--only=get,gte", "no workload matches 'gte'"),
        ("--keys=999", "at least 1000"),
        ("--rounds=0", "not a positive integer"),
        ("--duration=nan", "must be positive"),
    ],
)
def test_bad_arguments_are_refused(argument: str, complaint: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main([argument])
    assert complaint in capsys.readouterr().err


def test_every_workload_is_documented_and_has_a_scenario() -> None:
    source = (ROOT / "bench/workloads/generator/scenarios.go").read_text(encoding="utf-8")
    scenarios = re.findall(r'"([\w-]+)":', source)
    workloads = catalog(1000)
    assert f"The {len(workloads)} workloads" in DOCUMENT
    for name, workload in workloads.items():
        assert f"`{name}`" in DOCUMENT
        assert all(load.scenario in scenarios for load in (workload.load, workload.setup) if load)


def test_means_leave_out_failures_and_the_cpu_time_of_fixed_rates(report: dict[str, Any]) -> None:
    text = summary.as_text(report)
    assert "By rate: geometric mean 2.00 of 3 workloads, best 8.00 (fast), worst 0.50 (slow)." in text
    assert "By CPU time: geometric mean 0.50 of 2 workloads, best 1.00 (fast), worst 0.25 (slow)." in text
    assert "WARNING: slow, round 1: etcd held an election" in text


def test_the_table_has_a_row_for_every_workload(report: dict[str, Any]) -> None:
    assert re.sub(" +", " ", summary.as_text(report)).splitlines()[2:6] == [
        "| slow | 50.0 | 100 | 0.50 | 0.50 to 0.50 | 400 | 100 | 0.25 | 1.0 | 1.0 |",
        "| fast | 8,000 | 1,000 | 8.00 | 2.00 to 9.00 | 100 | 100 | 1.00 | 1.0 | 1.0 |",
        "| beside † | 100 | 100 | 2.00 | 2.00 to 2.00 | 100 | 100 | - | 1.0 | 2.0 |",
        "| failed | - | 100 | - | - | - | 100 | - | - | 1.0 |",
    ]


@pytest.mark.slow
def test_the_axis_covers_all_ratios(report: dict[str, Any]) -> None:
    assert drawn(draw, report).axes[0].get_xlim() == (0.25, 16)
    assert drawn(draw, report | {"points": []}).axes[0].get_xlim() == (0.5, 2)


def test_bars_are_sorted_and_logarithmic(report: dict[str, Any]) -> None:
    from matplotlib.colors import to_hex

    bars = drawn(draw, report).axes[0].patches
    assert [to_hex(bar.get_facecolor()) for bar in bars] == [BLUE, BLUE, ORANGE]
    eightfold, double, half = (bar.get_window_extent().width for bar in bars)
    assert (eightfold, half) == pytest.approx((3 * double, double))


@pytest.mark.slow
def test_the_workloads_measure_both_systems(tmp_path: Path) -> None:
    chart = tmp_path / "chart.svg"
    arguments = ("--only=k8s-update,tls-*", "--rounds=1", "--duration=0.3", f"--chart={chart}")
    assert measured("bench.workloads", tmp_path, *arguments)["means"]["cpu"]["count"] == 2
    assert "tls-ycsb-a" in chart.read_text(encoding="utf-8")
    assert list(tmp_path.iterdir()) == [chart]


@pytest.mark.slow
def test_growth_measures_both_systems_at_two_sizes(tmp_path: Path) -> None:
    whole = measured("bench.workloads.growth", tmp_path, "--sustain=1")
    for system in ("quorumlog", "etcd"):
        assert whole["figures"][system].keys() == growth.LABELS.keys()
        assert whole["small_figures"][system].keys() == (growth.LABELS | growth.SUSTAINED_LABELS).keys()
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_the_steady_load_measures_both_systems(tmp_path: Path) -> None:
    whole = measured("bench.workloads.steady", tmp_path, "--phases=100+backup:2,100+relist:1,100+join:6")
    compared = {mean["measure"] for mean in whole["means"]}
    assert compared >= {"write p99, ms", "watch p50, ms", "relist p50, ms", "catch-up, s"}
    assert all("backup" in one for one in whole["phases"][1]["figures"].values())
    assert not list(tmp_path.iterdir())

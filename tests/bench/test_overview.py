"""The README's chart: its ratios follow from the benchmarks' reports, and it shows the published ones."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from bench.overview import CHART, RESULTS, rows
from bench.overview import __main__ as overview
from bench.workloads import growth
from bench.workloads.steady import parse_phases

PUBLISHED = json.loads(RESULTS.read_text("utf-8"))


def reports() -> dict[str, dict]:
    """Return reports in which quorumlog is twice as good in everything."""

    def steady(cost: int) -> dict:
        latency_us = {kind: {"p50": cost} for kind in ("write", "renew")}
        backup = {"mib": 9, "seconds": cost}
        return {"latency_us": latency_us, "backup": backup, "catch_up_s": cost, "errors": []}

    def both(figures) -> dict:
        return {"quorumlog": figures(1), "etcd": figures(2)}

    ratios = {"ratios": {"rate": {"median": 2}, "average": {"median": 2}}}
    workloads = "put-alone", "put-spread", "get", "get-spread", "list-pages"
    distances = [{"workload": op, "link_delay_ms": ms} for op in ("put", "get") for ms in (0.0, 1.0, 15.0)]
    phases = parse_phases(rows.BENCHMARKS["steady"].command.split()[-1])
    failover = {"stalls_ms": both(lambda cost: [0, cost, 99])}
    found = {
        "workloads": {"points": [{"workload": name} | ratios for name in workloads]},
        "steady": {"phases": [{"name": phase.name, "figures": both(steady)} for phase in phases]},
        "distance": {"points": [point | ratios for point in distances]},
        "failover": failover,
        "distant-failover": failover,
        "growth": {"figures": both(lambda cost: dict.fromkeys(growth.LABELS, cost))},
    }
    conditions = {"cores": 2, "cpu": "x"}
    return {
        name: report | {"conditions": conditions | {"versions": {"commit": "abc", "etcd": "3.9.9"}}}
        for name, report in found.items()
    }


def test_above_1_is_in_our_favour_in_every_row() -> None:
    twice = {group: dict.fromkeys(labels, 2) for group, labels in PUBLISHED["ratios"].items()}
    assert rows.results(reports())["ratios"] == twice


@pytest.mark.parametrize(("seconds", "ratio"), [(0.5, 2), (4, 0.5)])
def test_the_worse_backup_and_catch_up_count(seconds: float, ratio: float) -> None:
    found = reports()
    found["growth"]["figures"]["quorumlog"] |= {"backup_s": seconds, "catch_up_s": seconds}
    *_, last_group = rows.results(found)["ratios"].values()
    assert last_group == {"backup rate": ratio, "a new member's catch-up": ratio}


def test_all_reports_must_have_the_same_peer() -> None:
    mixed = reports()
    mixed["growth"]["conditions"]["versions"]["etcd"] = "3.5.0"
    with pytest.raises(ValueError, match=r"3\.5\.0, 3\.9\.9"):
        rows.results(mixed)


@pytest.mark.parametrize("system", ["quorumlog", "etcd"])
def test_an_overloaded_system_gives_no_ratio(system: str) -> None:
    overloaded = reports()
    overloaded["steady"]["phases"][-1]["figures"][system]["errors"] = [{"reason": "timed out", "count": 9}]
    with pytest.raises(ValueError, match="requests failed in steady-load phase '200/s, join'"):
        rows.results(overloaded)


def test_the_chart_shows_the_published_results() -> None:
    texts = re.findall(r">([^<]+)</text>", CHART.read_text("utf-8"))
    ratios = [ratio for group in PUBLISHED["ratios"].values() for ratio in group.values()]
    labels = [text for group, labels in PUBLISHED["ratios"].items() for text in (group, *labels)]
    assert [text for text in texts if text in labels] == labels
    assert [float(text) for text in texts if re.fullmatch(r"\d+\.\d\d", text)] == ratios
    assert any(f"etcd {PUBLISHED['etcd']}:" in text for text in texts)


def test_a_failure_publishes_nothing_and_only_it_is_repeated(tmp_path: Path, monkeypatch) -> None:
    started = []

    def run(command: list[str], **_) -> subprocess.CompletedProcess:
        report = Path(command[-1].removeprefix("--json="))
        report.write_text(json.dumps(reports()[report.stem]))
        started.append(report.stem)
        return subprocess.CompletedProcess(command, 3 if started == ["workloads", "steady"] else 0, "")

    monkeypatch.setattr(overview.subprocess, "run", run)
    monkeypatch.setattr(overview.charts, "save", lambda draw, results, path: path.write_text(results["etcd"]))
    monkeypatch.setattr(overview, "RESULTS", results := tmp_path / "results.json")
    monkeypatch.setattr(overview, "CHART", chart := tmp_path / "chart.svg")
    arguments = ["--directory", str(tmp_path)]

    assert overview.main(arguments) == 1
    assert not results.exists() and not chart.exists()
    assert overview.main([*arguments, "--resume"]) == 0
    assert chart.read_text() == "3.9.9"
    assert overview.main(arguments) == 0
    assert started == [*rows.BENCHMARKS, "steady", *rows.BENCHMARKS]

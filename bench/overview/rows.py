"""The benchmarks that the chart needs, and how each of its rows is computed from their reports."""

from collections.abc import Callable, Mapping
from statistics import median
from typing import Final, NamedTuple

from bench.reports import Report
from bench.workloads import OURS, PEER, steady_summary

SCHEMA: Final = "quorumlog-bench-overview/1"


class Benchmark(NamedTuple):
    command: str
    """A module with its arguments."""
    short: str
    """Extra arguments for a smoke test."""


BENCHMARKS: Final = {
    "workloads": Benchmark(
        "bench.workloads --only put-alone,put-spread,get,get-spread,list-pages --rounds 3 --duration 1",
        "--rounds 1 --duration 0.2 --keys 1000",
    ),
    "steady": Benchmark(
        "bench.workloads.steady --phases 10:120,200:15,200+backup:15,200+join:20",
        "--keys 1000 --phases 200:2,200+backup:2,200+join:2",
    ),
    "distance": Benchmark(
        "bench.distance --link-delay 0,1,15 --rate 200 --duration 4 --auth off", "--rounds 1 --duration 1"
    ),
    "failover": Benchmark("bench.failover", "--rounds 1"),
    "distant-failover": Benchmark("bench.failover --link-delay 35", "--rounds 1"),
    "growth": Benchmark("bench.workloads.growth", "--keys 1000 --sustain 11"),
}

Ratio = Callable[[Mapping[str, Report]], float]
"""Computes a ratio from the reports, keyed by benchmark. Above 1, quorumlog is better."""


def _rate(workload: str) -> Ratio:
    return lambda reports: _median(reports["workloads"], "rate", workload=workload)


def _latency(workload: str, link_delay_ms: int) -> Ratio:
    where = {"workload": workload, "link_delay_ms": link_delay_ms}
    return lambda reports: _median(reports["distance"], "average", **where)


def _median(report: Report, ratio: str, **where: object) -> float:
    (point,) = (point for point in report["points"] if where.items() <= point.items())
    return float(point["ratios"][ratio]["median"])


def _steady(label: str, phase_name: str) -> Ratio:
    (measure,) = (measure for measure in steady_summary.COMPARED if measure.label == label)

    def ratio(reports: Mapping[str, Report]) -> float:
        phase = next(phase for phase in reports["steady"]["phases"] if phase["name"] == phase_name)
        if any(map(steady_summary.ERRORS.extract, phase["figures"].values())):
            raise ValueError(f"requests failed in steady-load phase {phase_name!r}. Is the machine busy?")
        ours, peer = (measure.extract(phase["figures"][system]) for system in (OURS, PEER))
        if not (ours and peer):
            raise ValueError(f"steady-load phase {phase_name!r} has no value for {label!r}")
        return ours / peer if measure.is_rate else peer / ours

    return ratio


def _pause(benchmark: str) -> Ratio:
    def ratio(reports: Mapping[str, Report]) -> float:
        stalls_ms = reports[benchmark]["stalls_ms"]
        return float(median(stalls_ms[PEER]) / median(stalls_ms[OURS]))

    return ratio


def _growth(name: str) -> Ratio:
    def ratio(reports: Mapping[str, Report]) -> float:
        figures = reports["growth"]["figures"]
        return float(figures[PEER][name] / figures[OURS][name])

    return ratio


def _worst(*ratios: Ratio) -> Ratio:
    return lambda reports: min(ratio(reports) for ratio in ratios)


GROUPS: Final[dict[str, dict[str, Ratio]]] = {
    "One machine, throughput": {
        "puts, 1,000 clients": _rate("put-spread"),
        "gets, 1,000 clients": _rate("get-spread"),
        "gets, 256 clients at the leader": _rate("get"),
        "long lists": _rate("list-pages"),
        "puts, one client": _rate("put-alone"),
    },
    "One machine, 1 GB, 200 requests per second": {
        "write latency": _steady("write p50, ms", "200/s"),
        "lease renewal latency": _steady("renew p50, ms", "200/s"),
    },
    "One machine, 200 requests per second": {
        "put latency": _latency("put", link_delay_ms=0),
        "get latency": _latency("get", link_delay_ms=0),
    },
    "Zones, round trip of 2 ms": {
        "put latency": _latency("put", link_delay_ms=1),
        "get latency": _latency("get", link_delay_ms=1),
    },
    "Regions, round trip of 30 ms": {
        "put latency": _latency("put", link_delay_ms=15),
        "get latency": _latency("get", link_delay_ms=15),
    },
    "Failover after kill -9 of the leader": {
        "pause in writes, one machine": _pause("failover"),
        "pause in writes, round trip of 70 ms": _pause("distant-failover"),
    },
    "A member with a million keys": {
        "memory": _growth("rss_mib"),
        "disk space": _growth("disk_mib"),
        "compaction, time": _growth("compaction_s"),
        "compaction, CPU time": _growth("compaction_cpu_s"),
    },
    "The worse of a million keys, and 1 GB under load": {
        "backup rate": _worst(_growth("backup_s"), _steady("backup, MiB/s", "200/s, backup")),
        "a new member's catch-up": _worst(_growth("catch_up_s"), _steady("catch-up, s", "200/s, join")),
    },
}


def results(reports: Mapping[str, Report]) -> Report:
    """Return the chart's data. Raises ValueError if the reports allow no fair comparison."""
    conditions = [report["conditions"] for report in reports.values()]
    etcd_versions = sorted({entry["versions"][PEER] for entry in conditions})
    if len(etcd_versions) > 1:
        raise ValueError(f"the reports were made with different etcd versions: {', '.join(etcd_versions)}")
    return {
        "schema": SCHEMA,
        "commits": list(dict.fromkeys(entry["versions"]["commit"] for entry in conditions)),
        "etcd": etcd_versions[0],
        "machine": f"{conditions[0]['cores']} cores ({conditions[0]['cpu']})",
        "ratios": {
            group: {label: round(ratio(reports), 2) for label, ratio in rows.items()}
            for group, rows in GROUPS.items()
        },
    }

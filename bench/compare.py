#!/usr/bin/env python3
"""Compare quorumlog with another system on this machine. Three nodes of each get the same load in turns.

    python bench/compare.py --json result.json              # with etcd, through the v3 API
    python bench/compare.py --peer pysyncobj --rounds 3     # the library with PySyncObj

The order alternates between rounds (A B, B A, A B, ...), and ratios compare figures of the same round: the
speed of a shared machine changes within minutes, but hardly within seconds. The report shows the median,
minimum and maximum of these ratios, and warns if the last two differ by more than a factor of two.
If the ratio of requests per second is above 1, quorumlog is faster.

With --peer etcd, both clusters keep their data on the same disk and sync it before they acknowledge. SIGSTOP
pauses the cluster that is not being measured: it keeps its data and memory, but uses no CPU or disk.
h2load generates the load where it can, since a client in Python would be the bottleneck.

--peak-shares 25,50,75 adds open loops: both systems get the same number of requests per second, namely these
percentages of the slower one's peak throughput. That shows the latency below saturation.

With --peer pysyncobj, the leader's process itself proposes the commands, since that is how PySyncObj is used.
Our side uses only `import raft`, without the store and its API. Each measurement starts three new processes.
The two are not equally durable: the report shows what each has synced.

Exit status: 0 for success; 1 if the measurement could not be run; 2 for bad arguments; 3 if requests failed
or have an unknown outcome, or a member died. With status 3 the program still prints what it measured.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import embedded, h2load_driver, runner
from bench.comparison_chart import draw
from bench.contenders import Contender, EmbeddedLibrary, ServerCluster, choose_driver
from bench.embedded import PYSYNCOBJ_SETTINGS, Embedding
from bench.load import add_load_arguments, in_flight_list, options_from
from bench.reports import columns, ratios
from bench.runner import Result, progress
from bench.syncs import CannotTrace
from quorumlog_cli.bench.cpu import MemberDied
from quorumlog_cli.bench.driver import DriverError
from quorumlog_cli.bench.figures import Options
from quorumlog_cli.bench.workload import Mix

COMPARE_SCHEMA = "quorumlog-bench-compare/1"
SPREAD_MAX = 2.0
"""The report warns if a point's largest ratio is more than this many times its smallest."""

SYNCS_IN_FLIGHT = 8
SYNCS_DURATION_S = 1.0


def _parser() -> argparse.ArgumentParser:
    parser = runner.new_parser(__doc__, rounds=5, chart_flag="--svg")
    parser.add_argument("--peer", choices=("etcd", "pysyncobj"), default="etcd", help="default etcd")
    parser.add_argument(
        "--workload",
        action="append",
        metavar="OP[=SHARE],...",
        help="may be given several times (default put, get and mixed; with pysyncobj put)",
    )
    parser.add_argument("--in-flight", default="1,4,32,256", metavar="N,...", help="default 1,4,32,256")
    parser.add_argument(
        "--idle", type=float, default=5.0, metavar="S", help="seconds to watch each idle cluster (0: skip)"
    )
    parser.add_argument(
        "--syncs",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="count the syncs of each in an extra run under strace",
    )
    add_load_arguments(parser)
    parser.set_defaults(duration=3.0)
    _add_etcd_arguments(parser)
    _add_pysyncobj_arguments(parser)
    return parser


def _add_etcd_arguments(parser: argparse.ArgumentParser) -> None:
    servers = parser.add_argument_group("with --peer etcd")
    servers.add_argument(
        "--driver",
        choices=("auto", "grpc", "ngrpc", "h2load"),
        default="auto",
        help="default auto: h2load where it can, else ngrpc",
    )
    servers.add_argument(
        "--peak-shares",
        default="",
        metavar="PERCENT,...",
        help="also measure open loops at these shares of the slower system's peak, e.g. 25,50,75",
    )
    servers.add_argument(
        "--fill",
        type=int,
        default=0,
        metavar="KEYS",
        help="write this many keys first, and report each member's memory",
    )
    servers.add_argument(
        "--auth",
        action="store_true",
        help="enable authentication, and send the load as a user (needs h2load)",
    )
    servers.add_argument("--target", choices=("leader", "all"), default="leader", help="default leader")
    servers.add_argument(
        "--quorumlog-arg", action="append", default=[], metavar="FLAG", help="an extra flag for its servers"
    )
    servers.add_argument(
        "--etcd-arg", action="append", default=[], metavar="FLAG", help="an extra flag for its servers"
    )


def _add_pysyncobj_arguments(parser: argparse.ArgumentParser) -> None:
    library = parser.add_argument_group("with --peer pysyncobj")
    library.add_argument(
        "--modes", default="memory,journal", metavar="MODE,...", help="default memory,journal"
    )
    library.add_argument(
        "--settings",
        default=",".join(PYSYNCOBJ_SETTINGS),
        metavar="NAME,...",
        help="presets of its timers and batching; see bench/embedded.py (default all)",
    )


@dataclass
class Report:
    """Everything that was measured, even if the run ended early."""

    contenders: list[dict[str, str]] = field(default_factory=list)
    points: list[dict[str, Any]] = field(default_factory=list)
    idle: dict[str, Any] = field(default_factory=dict)
    filled: dict[str, Any] = field(default_factory=dict)
    syncs: dict[str, Any] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def main(argv: Sequence[str] | None = None) -> int:
    arguments = _parser().parse_args(argv)
    try:
        points = _points(arguments)
    except ValueError as error:
        return runner.cannot_measure(error)
    return runner.run(partial(_benchmark, points), arguments, starts_etcd=arguments.peer == "etcd")


def _benchmark(points: list[Options], arguments: argparse.Namespace) -> Result:
    report = Report()
    with runner.temporary_directory(arguments.directory) as directory:
        contenders = _contenders(arguments, directory)
        try:
            _run(arguments, contenders, points, report)
        finally:
            for contender in contenders:
                contender.close()
    _evaluate(report)
    whole = {"schema": COMPARE_SCHEMA, "settings": runner.settings(arguments), **vars(report)}
    return Result(_text(whole), whole, report.failures, draw=draw)


# Measuring


def _points(arguments: argparse.Namespace) -> list[Options]:
    """Return every point to measure, still without its endpoints. Raises ValueError."""
    if arguments.idle < 0 or arguments.fill < 0:
        raise ValueError("--idle and --fill must be at least 0")
    is_library = arguments.peer == "pysyncobj"
    if _shares(arguments.peak_shares) and is_library:
        raise ValueError("--peak-shares: the embedded libraries have no open loop")
    workloads = arguments.workload or (["put"] if is_library else ["put", "get", "mixed"])
    base = replace(options_from(arguments, ("127.0.0.1:1",)), progress_s=0.0)
    points = [
        replace(base, mix=Mix.parse(workload), in_flight=in_flight)
        for workload in workloads
        for in_flight in in_flight_list(arguments.in_flight)
    ]
    if is_library:
        if not embedded.has_pysyncobj():
            raise ValueError(embedded.HOW_TO_INSTALL)
        if any(point.mix.only != "put" for point in points):
            raise ValueError("PySyncObj reads its own memory, which is no linearizable read: puts only")
        if base.value_size.low != base.value_size.high or base.keys.zipf:
            raise ValueError("with --peer pysyncobj: values of one size, keys in turn")
    elif arguments.auth and (
        arguments.peak_shares or {choose_driver(arguments.driver, each) for each in points} != {"h2load"}
    ):
        raise ValueError("--auth works only with the loads that h2load can generate")
    elif any(choose_driver(arguments.driver, point) == "h2load" for point in points):
        if not h2load_driver.is_installed():
            raise ValueError(h2load_driver.HOW_TO_INSTALL)
    return points


def _contenders(arguments: argparse.Namespace, directory: Path) -> list[Contender]:
    """Return our contender first, then its peers. Raises ValueError."""
    if arguments.peer == "etcd":
        how: dict[str, Any] = {
            "target": arguments.target,
            "driver": arguments.driver,
            "has_auth": arguments.auth,
        }
        return [
            ServerCluster("quorumlog", directory, extra_args=arguments.quorumlog_arg, **how),
            ServerCluster("etcd", directory, extra_args=arguments.etcd_arg, **how),
        ]
    contenders: list[Contender] = [
        EmbeddedLibrary(
            "quorumlog",
            "acknowledged when a majority of 3 has synced it to disk and the leader has applied it",
            Embedding("raft"),
            directory,
        )
    ]
    durabilities = {
        "memory": "acknowledged when a majority of 3 has it in memory and the leader has applied it; "
        "never on disk",
        "journal": "acknowledged when a majority of 3 has written it to a mapped file, which is not synced, "
        "and the leader has applied it: survives a crash of the process, not of the machine",
    }
    for mode in arguments.modes.split(","):
        for setting in arguments.settings.split(","):
            if mode not in durabilities or setting not in PYSYNCOBJ_SETTINGS:
                raise ValueError(
                    f"--modes {arguments.modes} --settings {arguments.settings}: of "
                    f"{', '.join(durabilities)}, and of {', '.join(PYSYNCOBJ_SETTINGS)}"
                )
            embedding = Embedding("pysyncobj", mode == "journal", PYSYNCOBJ_SETTINGS[setting])
            name = f"pysyncobj-{mode}-{setting}"
            contenders.append(EmbeddedLibrary(name, durabilities[mode], embedding, directory))
    return contenders


def _run(
    arguments: argparse.Namespace, contenders: list[Contender], points: list[Options], report: Report
) -> None:
    for contender in contenders:
        report.contenders.append({"name": contender.name, "durability": contender.durability})
        contender.open()
    try:
        for contender in contenders:
            if isinstance(contender, ServerCluster) and arguments.fill:
                progress(f"{contender.name:>9} gets {arguments.fill:,} keys")
                report.filled[contender.name] = contender.fill(arguments.fill, points[0].value_size.low)
        for contender in contenders:
            if arguments.idle:
                report.idle[contender.name] = contender.idle(arguments.idle)
        for point in points:
            _measure(contenders, point, arguments.rounds, report)
        for mix in dict.fromkeys(point.mix for point in points):
            for share in _shares(arguments.peak_shares):
                rate_per_s = round(_peak_per_s(report, str(mix)) * share / 100)
                point = replace(points[0], mix=mix, rate_per_s=rate_per_s)
                _measure(contenders, point, arguments.rounds, report, share)
        if arguments.syncs:
            _count_syncs(contenders, points[0], report)
    except MemberDied as error:
        report.failures.append(str(error))
    except DriverError as error:
        report.failures.append(f"the run ended early: {error}")


def _measure(
    contenders: list[Contender], point: Options, round_count: int, report: Report, share: float | None = None
) -> None:
    rounds: list[dict[str, Any]] = []
    of_load = {"in_flight": None if point.is_open else point.in_flight, "peak_share": share}
    report.points.append({"workload": str(point.mix), **of_load, "load": point.load, "rounds": rounds})
    for order in runner.alternating(contenders, round_count):
        one: dict[str, Any] = {}
        rounds.append({"order": [contender.name for contender in order], "figures": one})
        for contender in order:
            one[contender.name] = contender.measure(point)
            progress(_progress_line(contender.name, point, one[contender.name]))


def _shares(text: str) -> list[float]:
    """Return the percentages of --peak-shares. Raises ValueError."""
    try:
        shares = [float(word) for word in text.split(",")] if text else []
    except ValueError:
        shares = [0.0]
    if not all(0 < share <= 100 for share in shares):
        raise ValueError(f"--peak-shares {text}: percentages above 0 and up to 100, separated by commas")
    return shares


def _peak_per_s(report: Report, workload: str) -> float:
    """Return the highest throughput of the slower contender in the closed loops with this workload."""
    peaks: dict[str, float] = {}
    for point in report.points:
        if point["workload"] == workload and point["peak_share"] is None:
            for name in point["rounds"][0]["figures"]:
                each = [one["figures"][name]["throughput_per_s"] for one in point["rounds"]]
                peaks[name] = max(peaks.get(name, 0.0), statistics.median(each))
    return min(peaks.values())


def _count_syncs(contenders: list[Contender], point: Options, report: Report) -> None:
    load = replace(
        point,
        mix=Mix.parse("put"),
        in_flight=max(SYNCS_IN_FLIGHT, point.processes),
        duration_s=SYNCS_DURATION_S,
    )
    for contender in contenders:
        try:
            seen = contender.syncs(load)
        except CannotTrace as error:
            report.syncs[contender.name] = {"not_counted": str(error)}
        else:
            report.syncs[contender.name] = {"calls": dict(seen.calls), "acknowledged": seen.acknowledged}


# Reporting


def _evaluate(report: Report) -> None:
    """Add the ratios to the points, and the warnings and failures to the report."""
    ours, *peers = (contender["name"] for contender in report.contenders)
    for point in report.points:
        at = f"{point['workload']}, {point['load']}"
        point["ratios"] = {}
        for peer in peers:
            point["ratios"][peer] = ratios(point["rounds"], ours, peer)
            throughput = point["ratios"][peer]["throughput"]
            if throughput and throughput["max"] > SPREAD_MAX * throughput["min"]:
                report.warnings.append(
                    f"{at}, {peer}: the ratios of single rounds lie between {throughput['min']:g} and "
                    f"{throughput['max']:g}: use more or longer rounds, or a quieter machine"
                )
        for number, one in enumerate(point["rounds"]):
            for name, figures in one["figures"].items():
                report.failures += _failures(f"{at}, round {number + 1}, {name}", figures)
                report.warnings += _warnings(f"{at}, round {number + 1}, {name}", figures)


def _failures(at: str, figures: dict[str, Any]) -> list[str]:
    failures = [
        f"{at}: {count} {what}: {reason}"
        for kind, what in (
            ("errors", "errors"),
            ("unknown", "of unknown outcome"),
            ("warmup_failures", "failed in the warm-up"),
        )
        for reason, count in figures[kind].items()
    ]
    return failures if figures["ok"] else [*failures, f"{at}: nothing succeeded"]


def _warnings(at: str, figures: dict[str, Any]) -> list[str]:
    warnings = [
        f"{at}: it logged {count} times {what}" for what, count in figures.get("complaints", {}).items()
    ]
    if figures["driver_bound"]:
        warnings.append(f"{at}: the driver was busy all the time, and may be the bottleneck")
    return warnings + [f"{at}: {note}" for note in figures["notes"] if note != h2load_driver.ONE_KEY]


def _progress_line(name: str, point: Options, figures: dict[str, Any]) -> str:
    failed = sum(figures["errors"].values()) + sum(figures["unknown"].values())
    return (
        f"{name:>9} {point.mix} {point.load}: {figures['throughput_per_s']:,.0f}/s, "
        f"p50 {figures['latency_us']['p50'] / 1000:.2f} ms, {failed} failed, "
        f"server cores {figures.get('server_cores', '-')}, "
        f"driver {figures['driver']} {figures['driver_cores']:g}"
    )


def _text(whole: dict[str, Any]) -> str:
    ours, *peers = (contender["name"] for contender in whole["contenders"])
    rows = [_header(ours)]
    for point in whole["points"]:
        for peer in peers:
            rows.append(_row(point, ours, peer))
    lines = [
        columns(rows),
        f"requests per second and latencies (ms): medians of {whole['settings']['rounds']} rounds; "
        f"ratio: median of the rounds' ratios of requests per second, above 1 if {ours} is faster; "
        "cpu: CPU time per request, of all members together",
    ]
    lines += [f"{contender['name']}: {contender['durability']}" for contender in whole["contenders"]]
    for name, seen in whole["syncs"].items():
        lines.append(f"{name}: {_syncs_sentence(seen)}")
    for name, nodes in whole["idle"].items():
        cpu = ", ".join(f"{node['cpu_percent']:g} %" for node in nodes or [])
        rss = ", ".join(f"{node['rss_mib']:g}" for node in nodes or [])
        lines.append(f"{name}, idle: CPU {cpu} of a core per node; RSS {rss} MiB")
    for name, rss_mib in whole["filled"].items():
        each = ", ".join(f"{mib:g}" for mib in rss_mib)
        lines.append(f"{name} with {whole['settings']['fill']:,} keys: RSS {each} MiB")
    lines += [f"WARNING: {warning}" for warning in whole["warnings"]]
    lines += [f"FAILED: {failure}" for failure in whole["failures"]]
    return "\n".join(lines)


def _header(ours: str) -> list[str]:
    header = ["workload", "load", "peer", "driver", f"{ours}/s", "peer/s", "ratio", "(min..max)"]
    return header + [f"{who} {name}" for name in ("p50", "p99", "cpu us") for who in ("our", "peer")]


def _row(point: dict[str, Any], ours: str, peer: str) -> list[str]:
    share = f" ({point['peak_share']:g} %)" if point["peak_share"] else ""
    row = [point["workload"], point["load"] + share, peer]
    measured = {
        name: [one["figures"][name] for one in point["rounds"] if name in one["figures"]]
        for name in (ours, peer)
    }
    row.append(", ".join(sorted({one["driver"] for one in measured[ours] + measured[peer]})))
    for name in (ours, peer):
        values = [one["throughput_per_s"] for one in measured[name]]
        row.append(f"{statistics.median(values):,.0f}" if values else "-")
    ratio = point["ratios"][peer]["throughput"]
    row += [f"{ratio['median']:.2f}", f"({ratio['min']:.2f}..{ratio['max']:.2f})"] if ratio else ["-", "-"]
    for percentile in ("p50", "p99"):
        for name in (ours, peer):
            values = [one["latency_us"][percentile] / 1000 for one in measured[name]]
            row.append(f"{statistics.median(values):.2f}" if values else "-")
    for name in (ours, peer):
        costs = [
            1e6 * sum(one["server_cores"]) / one["throughput_per_s"]
            for one in measured[name]
            if one.get("server_cores") and one["throughput_per_s"]
        ]
        row.append(f"{statistics.median(costs):.0f}" if costs else "-")
    return row


def _syncs_sentence(seen: dict[str, Any]) -> str:
    if "not_counted" in seen:
        return f"syncs not counted: {seen['not_counted']}"
    calls = ", ".join(f"{count} {name}" for name, count in seen["calls"].items()) or "no sync at all"
    return f"strace saw {calls} of its members for {seen['acknowledged']:,} acknowledged puts"


if __name__ == "__main__":
    sys.exit(main())

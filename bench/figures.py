"""The options of one key-value measurement, and its results.

bench/README.md describes the names in the JSON, which must not change.
"""

from dataclasses import dataclass, field
from typing import Any

from bench.request_mix import Keys, Mix, ValueSize
from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.loops import Tally
from quorumlog_cli.bench.results import DRIVER_BUSY_SHARE


@dataclass(frozen=True, slots=True)
class Options:
    """The options of one measurement."""

    endpoints: tuple[str, ...]
    mix: Mix = field(default_factory=lambda: Mix.parse("put"))
    keys: Keys = field(default_factory=Keys)
    value_size: ValueSize = field(default_factory=ValueSize)
    range_keys: int = 10
    """Keys that each `range` covers."""
    serializable: bool = False
    """Whether gets and ranges are served locally, without a quorum."""
    in_flight: int = 32
    """Closed loop: requests outstanding at any time."""
    rate_per_s: float = 0.0
    """Open loop: requests due per second. 0 means a closed loop."""
    outstanding_max: int = 10_000
    """Open loop: the most requests that may wait for a reply. See `loops`."""
    connections: int = 4
    """The total number, spread over the endpoints."""
    processes: int = 1
    duration_s: float = 5.0
    count: int = 0
    """The total number of requests. 0 means as many as `duration_s` allows."""
    warmup_s: float = 1.0
    timeout_s: float = 10.0
    progress_s: float = 5.0
    """The interval of progress lines on standard error. 0 means none."""
    seed: int = 0

    @property
    def is_open(self) -> bool:
        return self.rate_per_s > 0

    @property
    def load(self) -> str:
        return f"{self.rate_per_s:g}/s" if self.is_open else f"{self.in_flight} in flight"


@dataclass(slots=True)
class Figures:
    """The results of one measurement."""

    driver: str
    options: Options
    seconds: float
    tally: Tally
    driver_cores: float = 0.0
    """Cores that the load generator kept busy, on average."""
    driver_cores_max: float = 1.0

    @property
    def throughput(self) -> float:
        return self.tally.ok_total / self.seconds if self.seconds else 0.0

    @property
    def is_driver_bound(self) -> bool:
        return self.driver_cores > DRIVER_BUSY_SHARE * self.driver_cores_max

    @property
    def has_failures(self) -> bool:
        tally = self.tally
        return bool(tally.errors or tally.unknown or tally.warmup_failures or not tally.ok_total)

    def summary(self) -> dict[str, Any]:
        options, tally = self.options, self.tally
        combined = Histogram()
        for one in tally.latency.values():
            combined.add(one)
        return {
            "driver": self.driver,
            "loop": "open" if options.is_open else "closed",
            "workload": str(options.mix),
            "endpoints": list(options.endpoints),
            "in_flight": None if options.is_open else options.in_flight,
            "rate_per_s": options.rate_per_s if options.is_open else None,
            "outstanding_max": options.outstanding_max if options.is_open else None,
            "connections": options.connections,
            "processes": options.processes,
            "keys": options.keys.count,
            "key_distribution": str(options.keys),
            "value_bytes": str(options.value_size),
            "range_keys": options.range_keys,
            "serializable": options.serializable,
            "warmup_s": options.warmup_s,
            "timeout_s": options.timeout_s,
            "seconds": round(self.seconds, 3),
            "ok": tally.ok_total,
            "throughput_per_s": round(self.throughput, 1),
            "latency_us": combined.summary(),
            "by_op": {
                op: {
                    "ok": tally.ok[op],
                    "throughput_per_s": round(tally.ok[op] / self.seconds, 1) if self.seconds else 0.0,
                    "latency_us": tally.latency.get(op, Histogram()).summary(),
                }
                for op in options.mix.ops
            },
            "lag_us": tally.lag.summary() if options.is_open else None,
            "errors": dict(tally.errors),
            "unknown": dict(tally.unknown),
            "warmup_failures": dict(tally.warmup_failures),
            "driver_cores": round(self.driver_cores, 2),
            "driver_bound": self.is_driver_bound,
        }

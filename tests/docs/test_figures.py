"""Both READMEs say what their chart shows, and the figures of docs/benchmarks.md add up."""

import json
import re
from statistics import median

import pytest

from bench.overview import RESULTS
from tests.support import ROOT

README_WORDS_MAX = 1200
BENCH = (ROOT / "docs" / "benchmarks.md").read_text()
CHART = json.loads(RESULTS.read_text("utf-8"))
RATIOS = {
    f"{group}: {label}": ratio for group, rows in CHART["ratios"].items() for label, ratio in rows.items()
}
TIE = 0.1
"""The READMEs need not mention a ratio that is this close to 1."""

SUBJECTS = {
    "1,000 clients": ("throughput with 1,000 clients", "1,000 个客户端时的吞吐量"),
    "at the leader": ("gets at the leader", "leader 上的 get"),
    "long lists": ("long lists", "长列表查询"),
    "one client": ("a single client's puts", "单个客户端的 put"),
    "1 GB.*write latency": ("write latency with 1 GB", "1 GB 数据时的写入延迟"),
    "One machine.*put latency": ("write latency at a light load on one machine", "单机轻负载时的写入延迟"),
    "One machine.*get latency": ("read latency on one machine", "单机读取延迟"),
    "lease renewal": ("lease renewals", "续租"),
    "backup": ("backups", "备份"),
    "compaction, time": ("the speed of compactions", "压缩历史版本的速度"),
    "compaction, CPU": ("the CPU time of compactions", "压缩历史版本的 CPU 时间"),
    "a new member's catch-up": ("a new member's catch-up", "新成员追赶"),
    "Zones": ("latency across zones", "跨可用区延迟"),
    "Regions": ("latency across regions", "跨地域延迟"),
    "Failover": ("failover", "故障切换"),
    "memory": ("memory", "内存占用"),
    "disk space": ("disk space", "磁盘占用"),
}
"""A pattern for rows of the chart, and what each README calls them. Split one whose rows disagree."""


def section_on_speed(page: str) -> str:
    return (ROOT / page).read_text("utf-8").split("(docs/images/overview.svg)")[1].split("\n## ")[0]


def claims(page: str, system: str) -> str:
    """Return the item of the list that says where this system is ahead."""
    return " ".join(re.split(r"\n[*\n]", section_on_speed(page).split(f"* **{system} ")[1])[0].split())


@pytest.mark.parametrize(("page", "language"), [("README.md", 0), ("README.zh.md", 1)])
@pytest.mark.parametrize("row", RATIOS)
def test_the_readme_says_who_is_ahead(page: str, language: int, row: str) -> None:
    (subject,) = (names[language] for pattern, names in SUBJECTS.items() if re.search(pattern, row))
    ratio = RATIOS[row]
    winner, loser = ("quorumlog", "etcd") if ratio >= 1 else ("etcd", "quorumlog")
    assert subject not in claims(page, loser), f"{loser} is not ahead: the ratio is {ratio}"
    assert subject in claims(page, winner) or abs(ratio - 1) < TIE, f"{winner} is ahead, with {ratio}"


@pytest.mark.parametrize("page", ["README.md", "README.zh.md"])
def test_the_readme_has_the_peers_version_and_the_worst_ratio(page: str) -> None:
    figures = re.findall(r"\d+(?:\.\d+)+", section_on_speed(page))
    assert figures == [CHART["etcd"], f"{min(RATIOS.values()):.2f}"]


def test_the_readme_is_short() -> None:
    assert len((ROOT / "README.md").read_text("utf-8").split()) <= README_WORDS_MAX


def ratios_of_workloads() -> list[float]:
    rows = BENCH.split("\n| workload | quorumlog, per second |")[1].split("\n\n")[0].splitlines()[2:]
    return [float(row.split(" | ")[3].partition(" (")[0]) for row in rows]


def test_the_median_of_the_workloads_follows_from_their_table() -> None:
    assert f"The median of their ratios is {median(ratios_of_workloads()):.2f}." in BENCH

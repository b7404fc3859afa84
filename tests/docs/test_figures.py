"""The headline figures of both READMEs are those of docs/benchmarks.md, rounded."""

from __future__ import annotations

import re
from operator import truediv
from statistics import median

import pytest

from tests.support import ROOT

BENCH = (ROOT / "docs" / "benchmarks.md").read_text()


def cells(row: str) -> list[str]:
    """Return the figures in the first row that begins like this, without their ranges."""
    found = re.search(rf"^\| {re.escape(row)} \| (\d[^|]* \| .*) \|$", BENCH, re.M)
    assert found, row
    return [cell.partition(" (")[0] for cell in found[1].split(" | ")]


def ratios_of_workloads() -> list[float]:
    rows = BENCH.split("\n| workload | quorumlog, per second |")[1].split("\n\n")[0].splitlines()[2:]
    return [float(row.split(" | ")[3].partition(" (")[0]) for row in rows]


@pytest.mark.parametrize(("page", "heading"), [("README.md", "Speed"), ("README.zh.md", "性能")])
def test_the_headlines(page: str, heading: str) -> None:
    section = (ROOT / page).read_text("utf-8").split(f"\n## {heading}\n")[1].split("\n## ")[0]
    _, *tables, _, prose = section.strip().split("\n\n")
    distances = "0 ms, put", "0 ms, get", "30 ms, put", "30 ms, get", "30 ms, semi-sync put"
    steady_loads = "50 requests per second", "500 requests per second", "median lease renewal, ms"
    measured = [
        *([cells(row)[1], cells(row)[-1]] for row in ("put", "get", "semi-sync put", "saga")),
        *(cells(row)[:2] for row in steady_loads),
        *(cells(row)[2].split(" / ") for row in distances),
        *(cells(row)[0].split(" / ") for row in ("one machine", "round trip of 70 ms")),
        [
            str(median(ratios_of_workloads())),
            cells("put-alone")[2],
            str(min(ratios_of_workloads())),
            str(truediv(*map(float, cells("the first 15 s of a backup, MiB/s")[1::-1]))),
            str(truediv(*map(float, cells("a new member catches up, s")[:2]))),
            str(truediv(*map(float, cells("resident memory, MiB")[:2]))),
            str(truediv(*(float(cell.replace(",", "")) for cell in cells("disk space, MiB")[:2]))),
            cells("workflow | 1")[-1],
        ],
    ]
    lines = [line for table in tables for line in table.splitlines()[2:]]
    rows = [re.findall(r"[\d.,]+", line.split(" | ", 1)[1]) for line in lines]
    for texts, figures in zip([*rows, re.findall(r"\d+\.\d+", prose)], measured, strict=True):
        for text, figure in zip(texts, figures, strict=True):
            assert is_rounded(text, figure), f"{text}, but docs/benchmarks.md has {figure}"


def test_the_median_of_the_workloads_follows_from_their_table() -> None:
    assert f"The median of their ratios is {median(ratios_of_workloads()):.2f}." in BENCH


def is_rounded(text: str, figure: str) -> bool:
    """Whether `text` is the figure, rounded at the last digit of `text` that is not 0."""
    number, _, unit = figure.replace(",", "").partition(" ")
    exact = float(number) / (1000 if unit == "ms" else 1)
    text = text.replace(",", "")
    decimals = len(text.partition(".")[2]) or len(text.rstrip("0")) - len(text)
    return round(exact, decimals) == float(text)


def test_a_figure_that_is_wrong_is_seen() -> None:
    assert is_rounded("300", "318") and is_rounded("0.1", "94 ms") and is_rounded("1.9", "1.87")
    assert not is_rounded("400", "318") and not is_rounded("0.2", "94 ms") and not is_rounded("1.8", "1.87")

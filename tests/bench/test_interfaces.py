"""The comparison of the command, the clients and the gateway with their peers: its table, and a short run."""

from pathlib import Path

import pytest

from bench import interfaces
from tests.bench.short_runs import measured


def test_the_table_divides_the_peers_time_by_ours_in_each_round() -> None:
    rounds = [
        {"figures": {"quorumlog": {"ok": 1, "seconds": ours_s}, "etcd": {"ok": 1, "seconds": peers_s}}}
        for ours_s, peers_s in ((0.001, 0.004), (0.002, 0.1), (0.04, 0.02))
    ]
    lines = interfaces.as_text([interfaces.point("put", rounds)]).splitlines()
    assert [cell.strip() for cell in lines[2].split("|")[1:-1]] == [
        "put",
        "2.00",
        "20",
        "4.00 (0.50 to 50.00)",
    ]
    assert lines[-1] == "The median of these ratios is 4.00."


@pytest.mark.slow
def test_every_row_measures_both_systems(tmp_path: Path) -> None:
    points = measured("bench.interfaces", tmp_path, "--rounds=1")["points"]
    assert [point["name"] for point in points if point["ratio"]["median"] > 0] == [*interfaces.ROWS]
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_transfers_are_measured_on_both_systems(tmp_path: Path) -> None:
    report = measured("bench.workloads.transfers", tmp_path, "--rounds=1", "--duration=1")
    assert report["ratio"]["median"] > 0 and not report["failures"]

"""A short run of the embedded ledger."""

from pathlib import Path

import pytest

from tests.bench.short_runs import measured


@pytest.mark.slow
def test_both_machines_are_measured_at_each_load(tmp_path: Path) -> None:
    points = measured("bench.embedded", tmp_path, "--rounds=1", "--duration=0.2")["points"]
    counts = [point["rounds"][0]["figures"][name]["ok"] for point in points for name in ("rows", "json")]
    assert len(counts) == 6 and all(counts)
    assert not list(tmp_path.iterdir())

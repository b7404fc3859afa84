"""The rows of the fault matrix that take only seconds."""

from pathlib import Path

import pytest

from tests.soak.common import run_briefly
from tests.support.cluster import wires

pytestmark = pytest.mark.slow


async def test_the_short_rows(tmp_path: Path) -> None:
    if lacking := wires.missing():
        pytest.skip(lacking)
    figures = await run_briefly(tmp_path, "tests.lab", "--short")
    assert {"N1", "N2b", "N3b", "P5"} < set(figures)
    assert figures["answers_by_who_could_not"] == 0
    assert figures["requests_refused_by_who_could_not"] >= 6
    assert figures["writes_acknowledged_in_cuts"] >= 60

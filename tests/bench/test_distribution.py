"""Distributions of a few times."""

import pytest

from bench.distribution import as_text, bin_width, draw
from tests.bench.drawing import drawn

TIMES = {"ours": [30.0, 95.0, 99.9, 100.0, 130.0], "theirs": [1010.0, 1500.0]}


def test_bins_are_round_and_few() -> None:
    assert [bin_width(longest) for longest in (0.0, 239.0, 240.0, 1_199.0, 1_200.0, 2_399.0, 2_400.0)] == [
        10, 10, 20, 50, 100, 100, 200,
    ]  # fmt: skip


def test_bars_stand_side_by_side_on_one_scale() -> None:
    assert as_text({"ours": [0.0, 9.9, 30.0], "theirs": [10.0]}) == (
        "      ms  ours    theirs\n 0 to 10  ##\n10 to 20          #\n20 to 30\n30 to 40  #\n# is 1 round"
    )
    lines = as_text(TIMES).splitlines()
    assert lines[1].split() == ["0", "to", "100", "###"] and lines[2].split()[-1] == "##"
    assert len(lines) == 2 + 16 and lines[-2].split()[:3] == ["1,500", "to", "1,600"]
    assert as_text({"ours": [1.0] * 100}).splitlines()[1].count("#") == 34
    assert as_text({"ours": [1.0] * 100}).splitlines()[-1] == "# is 3 rounds"


@pytest.mark.slow
def test_the_chart_has_all_systems_on_one_scale() -> None:
    ours, theirs = drawn(draw, TIMES, "kill").axes
    assert ours.get_title() == "ours: median 100 ms, 30 to 130 ms, 5 rounds"
    assert [(bar.get_x(), bar.get_height()) for bar in ours.patches[:3]] == [(0, 3), (100, 2), (200, 0)]
    assert (ours.get_xlim(), ours.get_ylim()) == (theirs.get_xlim(), theirs.get_ylim())

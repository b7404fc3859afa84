"""Ordinary workflows have the same effects as with an earlier release, unless a reason is listed here."""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.compatibility.replays.effects import effects
from tests.compatibility.replays.runs import Member
from tests.compatibility.scenarios import JOURNALS, journals
from tests.support import ROOT
from tests.support.releases import PREVIOUS, Release

pytestmark = pytest.mark.slow


class Difference(NamedTuple):
    cases: str
    """A pattern for `SCENARIO.PROGRAM.END`."""
    effects: str
    """What happens now."""
    reason: str


OWN_RESULTS = 'returns {"a.pdf": "content of a.pdf", "b.pdf": "content of b.pdf"}'
UNDONE_ONCE = Difference(
    r".*\.running_child\.cancel",
    "RolledBack, do child, undo child",
    "A child that has rolled itself back was undone a second time, by its step.",
)
SWAPPED_POOL = Difference(
    r"(?!suspension).*_pooled_url\.go",
    'returns ["x at http://b/", "y at http://a/"]',
    "Each result follows its URL: a journal identifies the data of steps, but not their tasks.",
)
OTHER_MIRROR = Difference(
    r"(?!suspension).*_mirrors\.cancel",
    "NeedsAttention, do x at a, do y at b",
    "After that, a compensation would get another mirror than its step.",
)
OTHER_TIME = Difference(
    r".*_and_times\.cancel",
    "NeedsAttention, do 5, do 5, do 7",
    "A compensation would get another time than its step.",
)
SINCE_0_6 = (
    SWAPPED_POOL,
    OTHER_MIRROR,
    Difference(r"(?!suspension).*_midnight\.go", "NeedsAttention", "A task got the result for another day."),
    Difference(r".*_earlier_round\.go", "NeedsAttention, do child", "The second round skipped its child."),
)
DIFFERENCES = {
    "0.4.0": (
        UNDONE_ONCE,
        OTHER_TIME,
        SWAPPED_POOL,
        Difference(r".*\.tasks_over_a_set\.go", OWN_RESULTS, "Tasks in another order halted the workflow."),
        Difference(r".*_set_of_urls\.go", "returns [true, true]", "So did URLs in another order."),
        Difference(r".*_urls_alone\.go", 'returns ["http://b/", "http://a/"]', "So did a pool of URLs."),
        Difference(r".*_mirrors\.go", "do x at a, do y at b, returns null", "So did a pool of URLs."),
        Difference(r".*_pooled_token\.go", 'returns ["B", "A"]', "This journal identifies the tokens."),
        Difference(
            r".*_(a_set|midnight|pooled_token|set_of_urls|pooled_url|urls_alone)\.cancel",
            "RolledBack",
            "Another order also halted the rollback.",
        ),
        Difference(
            r".*_mirrors\.cancel",
            "RolledBack, do x at a, do y at b, undo x at b, undo y at a",
            "Wrong, as with 0.5.0, but with a warning: in a journal of 0.4.0, a pool looks like a set.",
        ),
    ),
    "0.5.0": (
        UNDONE_ONCE,
        Difference(
            r"deploy\.field_in_result\.cancel", "RolledBack, do 3, undo 3", "An added field halted the undo."
        ),
    ),
    **dict.fromkeys(("0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0", "0.12.0"), SINCE_0_6),
}


def changed(expected: dict[str, str], differences: Iterable[Difference]) -> dict[str, str]:
    for difference in differences:
        cases = [case for case in expected if re.fullmatch(difference.cases, case)]
        assert any(expected[case] != difference.effects for case in cases), difference
        expected = expected | dict.fromkeys(cases, difference.effects)
    return expected


@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize("release", JOURNALS.releases, ids=str)
async def test_recorded_journals_end_as_with_their_release(release: Release, tmp_path: Path) -> None:
    expected = changed(JOURNALS.unpack(release, tmp_path), DIFFERENCES.get(release.version, ()))
    assert await journals.run_phase("finish", tmp_path) == expected


async def test_the_previous_library_has_the_same_effects_on_a_current_member(tmp_path: Path) -> None:
    PREVIOUS.unpack(library := tmp_path / "library")
    with Member(tmp_path, ROOT) as member:
        await member.serve()
        old = await effects(member.url, tmp_path / "old", library=library)
        assert old["restart.plain_steps.cancel"] == "RolledBack, do 9.90, do row, undo 9.90, undo row"
        assert await effects(member.url, tmp_path / "new") == old

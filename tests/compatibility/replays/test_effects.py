"""Ordinary workflows have the same effects as with an earlier release, unless a reason is listed here."""

from __future__ import annotations

import re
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
DIFFERENCES = {
    "0.4.0": (
        UNDONE_ONCE,
        Difference(r".*\.tasks_over_a_set\.go", OWN_RESULTS, "Tasks in another order halted the workflow."),
        Difference(r".*_set_of_urls\.go", "returns [true, true]", "So did URLs in another order."),
        Difference(r".*_urls_alone\.go", 'returns ["http://b/", "http://a/"]', "So did a pool of URLs."),
        Difference(r".*_mirrors\.go", "do x at a, do y at b, returns null", "So did a pool of URLs."),
        Difference(r".*_pooled_token\.go", 'returns ["B", "A"]', "This journal identifies the tokens."),
        Difference(
            r".*_pooled_url\.go",
            'returns ["x at http://b/", "y at http://a/"]',
            "This journal identifies the URLs, but not the tasks.",
        ),
        Difference(
            r".*_(a_set|pooled_token|set_of_urls|pooled_url|urls_alone)\.cancel",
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
            r"deploy\.field_in_\w+\.cancel", "RolledBack, do 3, undo 3", "An added field halted the undo."
        ),
        Difference(
            r".*\.id_of_an_earlier_round\.go", "do child, returns null", "An idempotent start halted it."
        ),
    ),
}


@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize("release", JOURNALS.releases, ids=str)
async def test_recorded_journals_end_as_with_their_release(release: Release, tmp_path: Path) -> None:
    expected = JOURNALS.unpack(release, tmp_path)
    for difference in DIFFERENCES.get(release.version, ()):
        cases = [case for case in expected if re.fullmatch(difference.cases, case)]
        assert any(expected[case] != difference.effects for case in cases), difference
        expected |= dict.fromkeys(cases, difference.effects)
    assert await journals.run_phase("finish", tmp_path) == expected


async def test_the_previous_library_has_the_same_effects_on_a_current_member(tmp_path: Path) -> None:
    PREVIOUS.unpack(library := tmp_path / "library")
    with Member(tmp_path, ROOT) as member:
        await member.serve()
        old = await effects(member.url, tmp_path / "old", library=library)
        assert old["restart.plain_steps.cancel"] == "RolledBack, do 9.90, do row, undo 9.90, undo row"
        assert await effects(member.url, tmp_path / "new") == old

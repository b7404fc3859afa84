"""A program has the same effects with this library as with an earlier one, unless a reason is listed here."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.compatibility.replays.effects import effects
from tests.compatibility.replays.runs import Member
from tests.support import ROOT
from tests.support.releases import since

pytestmark = pytest.mark.slow


class Difference(NamedTuple):
    cases: str
    """A pattern for `LIBRARY SCENARIO.PROGRAM.END`. The library is `new`, or `upgraded` between phases."""
    effects: str
    """What happens now."""
    reason: str


OWN_RESULTS = 'returns {"a.pdf": "content of a.pdf", "b.pdf": "content of b.pdf"}'
CHILDREN = (
    Difference(
        r".*\.running_child\.cancel",
        "RolledBack, do child, undo child",
        "A child that has rolled itself back was undone a second time, by its step.",
    ),
    Difference(
        r"new (restart|deploy|revert)\.child_with_a_random_id\.go",
        "NeedsAttention, do child",
        "A replay ran the child again.",
    ),
)
DIFFERENCES = {
    "0.4.0": (
        *CHILDREN,
        Difference(r".*\.tasks_over_a_set\.go", OWN_RESULTS, "Tasks in another order halted the workflow."),
        Difference(r".*\.tasks_over_a_set\.cancel", "RolledBack", "They also halted its rollback."),
        Difference(
            r"new (restart|deploy|revert)\.tasks_with_only_a_pooled_token\.go",
            'returns ["A", "B"]',
            "Tokens in another order halted it too. Programs of 0.5.0 rely on the positions.",
        ),
        Difference(
            r"upgraded .*_pooled_token\.go",
            'returns ["B", "A"]',
            "The journal of 0.4.0 identifies the tokens.",
        ),
        Difference(r".*_pooled_token\.cancel", "RolledBack", "They also halted its rollback."),
        Difference(r".*_set_of_urls\.go", "returns [true, true]", "URLs in another order halted it too."),
        Difference(
            r"new .*_pooled_url\.go",
            'returns ["x at http://a/", "y at http://b/"]',
            "So did a pool of URLs. Programs of 0.5.0 rely on the positions.",
        ),
        Difference(
            r"upgraded .*_pooled_url\.go",
            'returns ["x at http://b/", "y at http://a/"]',
            "The journal of 0.4.0 identifies the URLs, but not the tasks.",
        ),
        Difference(r".*_(set_of_urls|pooled_url)\.cancel", "RolledBack", "They also halted its rollback."),
        Difference(
            r"\w+ (restart|deploy|revert)\.pooled_urls_alone\.go",
            'returns ["http://b/", "http://a/"]',
            "URLs in another order halted the workflow.",
        ),
        Difference(r".*\.pooled_urls_alone\.cancel", "RolledBack", "They also halted its rollback."),
        Difference(r".*_mirrors\.go", "do x at a, do y at b, returns null", "A pool of URLs halted it."),
        Difference(
            r"new .*_mirrors\.cancel",
            "RolledBack, do x at a, do y at b, undo x at a, undo y at b",
            "It also halted its rollback.",
        ),
        Difference(
            r"upgraded .*_mirrors\.cancel",
            "RolledBack, do x at a, do y at b, undo x at b, undo y at a",
            "Wrong, as with 0.5.0, but with a warning: in a journal of 0.4.0, a pool looks like a set.",
        ),
        Difference(
            r"new .*\.tasks_across_midnight\.go",
            'returns ["content of 2026-03-01", "content of 2026-03-02", "content of 2026-03-03"]',
            "Dates from the clock halted the workflow. Programs of 0.5.0 rely on the positions.",
        ),
        Difference(r"new .*\.tasks_across_midnight\.cancel", "RolledBack", "They also halted its rollback."),
        Difference(r"new deploy\.changed_price\.cancel", "NeedsAttention, do 20", "It refunded too much."),
        Difference(r"new revert\.changed_price\.cancel", "NeedsAttention, do 30", "It refunded too little."),
        Difference(
            r"new revert\.field_in_\w+\.cancel",
            "NeedsAttention, do 3",
            "The undo would lack a field that its step had, which may be an amount.",
        ),
        Difference(
            r"new suspension\.step_changes_its_argument\.cancel",
            "RolledBack, undo {'booking': 7}",
            "Programs of 0.3.0 and 0.5.0 rely on the change. A warning names the remedy.",
        ),
    ),
    "0.5.0": (
        *CHILDREN,
        Difference(
            r"new suspension\.child_with_a_random_id\.go",
            "do child, returns null",
            "The parent was suspended, and its replay ran the child again.",
        ),
        Difference(r"new .*\.tasks_over_a_set\.go", OWN_RESULTS, "The tasks got each other's results."),
        Difference(r"new .*_set_of_urls\.go", "returns [true, true]", "Each URL got the other's response."),
        Difference(
            r"new (restart|deploy|revert)\.pooled_urls_alone\.go",
            'returns ["http://b/", "http://a/"]',
            "These are the same calls as for a set of URLs. A warning says how to keep the positions.",
        ),
        Difference(
            r"\w+ deploy\.field_in_\w+\.cancel", "RolledBack, do 3, undo 3", "An added field halted the undo."
        ),
        Difference(
            r".*\.id_of_an_earlier_round\.go", "do child, returns null", "An idempotent start halted it."
        ),
    ),
}


@pytest.mark.parametrize("release", since("0.4.0"), ids=str)
async def test_each_difference_from_a_release_has_a_reason(release, tmp_path: Path) -> None:
    release.unpack(library := tmp_path / "library")
    with Member(tmp_path, ROOT) as member:
        await member.serve()
        old = await effects(member.url, tmp_path / "old", begin=library, finish=library)
        runs = {
            "new": await effects(member.url, tmp_path / "new"),
            "upgraded": await effects(member.url, tmp_path / "upgraded", begin=library),
        }
    assert old["restart.plain_steps.cancel"] == "RolledBack, do 9.90, do row, undo 9.90, undo row"
    listed, used, wrong = DIFFERENCES.get(release.version, ()), set(), []
    for name, found in runs.items():
        for case, before in sorted(old.items()):
            if name == "upgraded" and case.startswith("suspension"):  # it has ended before the upgrade
                continue
            difference = next((each for each in listed if re.fullmatch(each.cases, f"{name} {case}")), None)
            if found[case] != (difference.effects if difference else before):
                wrong.append(f"{name} {case}: was [{before}], is [{found[case]}]")
            elif found[case] != before:
                used.add(difference)
    assert not wrong, "\n".join(wrong)
    assert used == {*listed}

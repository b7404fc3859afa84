"""The comparison of two versions passes only what works, and differs only as the changelog says."""

import re
from pathlib import Path

import pytest

from tests.compatibility import changelog
from tests.compatibility.replays.comparison import Output, judge
from tests.compatibility.replays.runs import APPLICATIONS, Member
from tests.support import ROOT
from tests.support.cluster.cluster import HANG_S
from tests.support.releases import PREVIOUS

ONCE, TWICE = Output("charge\n"), Output("charge\ncharge\n")


def marker_of(old: Output, new: Output) -> str:
    verdict = judge("pay", old, new, ["Payments have changed."])
    assert not verdict.passes
    return re.search("<!--.*-->", verdict.text)[0]


def test_an_entry_explains_one_difference_of_one_program() -> None:
    changes = [f"It charges again. {marker_of(ONCE, TWICE)}"]
    assert judge("pay", ONCE, ONCE, []).passes
    assert judge("pay", ONCE, TWICE, changes).passes
    assert not judge("refund", ONCE, TWICE, changes).passes
    assert not judge("pay", TWICE, ONCE, changes).passes
    assert not judge("pay", ONCE, Output("charge\n" * 3), changes).passes


@pytest.mark.parametrize("broken", [Output("charge\n", "exit status 1"), Output("", "frozen"), Output("")])
def test_only_the_older_version_may_fail(broken: Output) -> None:
    for old in (ONCE, broken):
        verdict = judge("pay", old, broken, [])
        assert not verdict.passes and "<!--" not in verdict.text
    assert judge("pay", broken, ONCE, [f"It works again. {marker_of(broken, ONCE)}"]).passes


@pytest.mark.parametrize("top", ["[Unreleased]", "7.0.0"])
def test_only_entries_after_the_previous_release_count(top: str, tmp_path: Path) -> None:
    text = f"## {top}\n- c\n  d\n- <!-- alone -->\n\n<!-- outside -->\n## {PREVIOUS} - today\n- b\n"
    (tmp_path / "CHANGELOG.md").write_text(text)
    assert changelog.entries(changelog.unreleased(tmp_path)) == ["c d"]


@pytest.mark.parametrize(
    ("source", "timeout_s", "expected"),
    [
        ("import raft", HANG_S, Output("the release\n")),
        ("print('so far'); 1 / 0", HANG_S, Output("so far\n", "exit status 1")),
        ("import signal; signal.pause()", 0.1, Output("", "frozen")),
    ],
)
async def test_a_run_uses_its_version_and_reports_failures(
    source, timeout_s, expected, tmp_path, monkeypatch
):
    (packages := tmp_path / "packages").mkdir()
    (packages / "raft.py").write_text("print('the release')")
    (tmp_path / "pay.py").write_text(source)
    monkeypatch.setitem(APPLICATIONS, "pay", tmp_path / "pay.py")
    assert await Member(tmp_path, packages).run("pay", timeout_s) == expected


@pytest.mark.slow
async def test_all_applications_work_with_the_checkout(tmp_path: Path) -> None:
    with Member(tmp_path, ROOT) as member:
        await member.serve()
        for name in APPLICATIONS:
            output = await member.run(name, HANG_S)
            assert output.printed and not output.failure, (tmp_path / name / "stderr").read_text()

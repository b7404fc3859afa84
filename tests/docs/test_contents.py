"""The manual as a whole: its index is complete, and it names only real messages and versions."""

from __future__ import annotations

import re

import pytest

from tests.style.rules import read_tree
from tests.support import ROOT
from tests.support.releases import RELEASES

DOCS = ROOT / "docs"


def test_the_index_lists_every_page_once() -> None:
    rows = re.findall(r"^\|.*", (DOCS / "README.md").read_text("utf-8"), re.MULTILINE)
    listed = re.findall(r"\]\((.+?)\)", "".join(rows))
    pages = {path.relative_to(DOCS) for pattern in ("*.md", "*.json") for path in DOCS.rglob(pattern)}
    for_users = {page.as_posix() for page in pages if page.name != "README.md"}
    assert sorted(listed) == sorted(for_users)


@pytest.mark.parametrize("name", ["workflow-api", "fault-testing", "failures"])
def test_a_long_page_lists_its_sections(name: str) -> None:
    page = (DOCS / "reference" / f"{name}.md").read_text("utf-8")
    contents, sections = page.split("\n## Contents\n")[1].split("\n#", 1)
    assert re.findall(r"\[(.+?)\]\(#", contents) == re.findall(r"(?m)^##+ (.+)", f"#{sections}")


def test_the_error_messages_are_those_of_the_source() -> None:
    page = (DOCS / "operations/troubleshooting.md").read_text()
    cells = re.findall(r"^\| (`[^`]+`(?:, `[^`]+`)*) \|", page, re.MULTILINE)
    messages = re.findall(r"`(.+?)`", "".join(cells))
    code = "".join(each.text for each in read_tree() if each.is_python and not each.path.startswith("tests/"))
    assert messages
    assert [message for message in messages if message not in code] == []


def test_releases_are_named_by_version() -> None:
    """A commit's hash belongs only to the method of a measurement, and to the install guide."""
    pages = [ROOT / "CHANGELOG.md", *ROOT.glob("README*.md"), *DOCS.rglob("*.md"), *DOCS.rglob("*.json")]
    by_hash = re.compile(r"\b[Rr]eleases?\s+(?=\w*\d)[0-9a-f]{7,}\b")
    assert [page for page in pages if by_hash.search(page.read_text("utf-8"))] == []


def test_the_install_guide_has_the_commit_of_every_release() -> None:
    rows = re.findall(r"^\| ([\d.]+) \| `(\w+)` \|$", (DOCS / "install.md").read_text("utf-8"), re.MULTILINE)
    assert rows == [(release.version, release.commit) for release in reversed(RELEASES)]

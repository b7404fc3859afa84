"""The manual as a whole: its index is complete, and it names only real messages and versions."""

import re
from pathlib import Path

import pytest

from tests.style.rules import read_tree
from tests.support import ROOT
from tests.support.releases import RELEASES

DOCS = ROOT / "docs"
REFERENCE = DOCS / "reference"


def linked_pages(index: Path) -> list[Path]:
    """Return the pages of the manual to which an index links."""
    targets = re.findall(r"\]\(([^)#]+)", index.read_text("utf-8"))
    paths = [(index.parent / target).resolve() for target in targets]
    return [path for path in paths if path.is_relative_to(DOCS)]


def test_the_index_leads_to_every_guide_and_once_to_the_reference() -> None:
    linked = linked_pages(DOCS / "README.md")
    guides = {path for path in DOCS.rglob("*.md") if path.parent != REFERENCE} - {DOCS / "README.md"}
    assert {path for path in linked if path.parent != REFERENCE} == guides
    assert [path for path in linked if path.parent == REFERENCE] == [REFERENCE / "README.md"]


def test_the_index_of_the_reference_lists_every_page_once() -> None:
    index = REFERENCE / "README.md"
    pages = {*REFERENCE.glob("*.md"), *REFERENCE.glob("*.json")} - {index}
    assert sorted(path for path in linked_pages(index) if path.parent == REFERENCE) == sorted(pages)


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
    """A commit's hash belongs only to the method of a measurement, and to the table of releases."""
    pages = [ROOT / "CHANGELOG.md", *ROOT.glob("README*.md"), *DOCS.rglob("*.md"), *DOCS.rglob("*.json")]
    by_hash = re.compile(r"\b[Rr]eleases?\s+(?=\w*\d)[0-9a-f]{7,}\b")
    assert [page for page in pages if by_hash.search(page.read_text("utf-8"))] == []


def test_the_changelog_has_the_commit_of_every_release() -> None:
    rows = re.findall(
        r"^\| ([\d.]+) \| `(\w+)` \|$", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE
    )
    assert rows == [(release.version, release.commit) for release in reversed(RELEASES)]

"""The documents agree with the tree: every link, every page that a comment cites and every path exists."""

import re
from collections.abc import Iterator
from functools import cache
from os.path import normpath
from pathlib import Path

import pytest

from tests.style.rules import Source, read_tree
from tests.support import ROOT

TREE = read_tree()
PAGES = [source for source in TREE if source.path.endswith(".md")]
TOP = {source.path.removeprefix("tests/").split("/")[0] for source in TREE if "/" in source.path} | {"tests"}
_CODE_BLOCK = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
_LINK = re.compile(r"\]\(([^)\s#]*)(?:#([^)\s]*))?\)")
_CITED = re.compile(r"\b(?:docs|design|tests)/[\w/-]+\.md\b")
# Keys of the store begin with quorumlog/tx/.
_PATH = re.compile(r"(?!quorumlog/tx/)[\w.-]+(?:/[\w.-]+)+/?|[\w.-]+/")
# Addresses, such as 10.0.0.1, and the versions of other programs, such as jetcd 0.8.6, do not match.
_RELEASE = re.compile(r"(?<![\d.])0\.\d+\.0(?!\.?\d)|\b(?:[Rr]elease|quorumlog) 0\.\d+")


@cache
def anchors(page: str) -> set[str]:
    """Return the anchors that GitHub gives to the headings of a page."""
    headings = re.findall(r"^#+ (.+)$", _CODE_BLOCK.sub("", page), re.MULTILINE)
    plain = (re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading) for heading in headings)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in plain}


def broken_links(source: Source) -> Iterator[str]:
    for target, anchor in _LINK.findall(_CODE_BLOCK.sub("", source.text)):
        if target.startswith(("http://", "https://")):
            continue
        path = (ROOT / source.path).parent / target if target else ROOT / source.path
        if not path.exists():
            yield f"{source.path}: no {target}"
        elif anchor and anchor not in anchors(path.read_text(encoding="utf-8") if target else source.text):
            yield f"{source.path}: {target} has no heading #{anchor}"


def missing_paths(source: Source) -> Iterator[str]:
    """Yield each `path` and `path::name` that does not exist, neither here nor below tests/."""
    for code in re.findall(r"`([^`\n]+)`", _CODE_BLOCK.sub("", source.text)):
        path, _, name = code.partition("::")
        if not _PATH.fullmatch(path) or path.split("/")[0] not in TOP:
            continue
        found = next((place for place in (ROOT / path, ROOT / "tests" / path) if place.exists()), None)
        if found is None:
            yield f"{source.path}: no {path}"
        elif name and not re.search(rf"\b(def|class) {name}\b", found.read_text(encoding="utf-8")):
            yield f"{source.path}: {path} has no {name}"


def test_every_link_leads_somewhere() -> None:
    assert len(PAGES) > 30
    assert not [fault for source in PAGES for fault in broken_links(source)]


def test_the_readme_leads_to_every_page() -> None:
    pages = {source.path: source.text for source in PAGES if not source.path.startswith("tests/")}
    reached, pending = set(), ["README.md"]
    while pending:
        path = pending.pop()
        if path in pages and path not in reached:
            reached.add(path)
            pending += [normpath(Path(path).parent / target) for target, _ in _LINK.findall(pages[path])]
    assert reached == set(pages)


def test_every_page_that_is_cited_exists() -> None:
    sources = [source for source in TREE if not source.path.startswith("tests/style/")]  # which invent some
    cited = {(source.path, page) for source in sources for page in _CITED.findall(source.text)}
    assert len(cited) > 30
    assert not [pair for pair in cited if not (ROOT / pair[1]).exists()]


def test_only_two_pages_name_a_release() -> None:
    """The manual describes the present. Benchmarks says which release was measured."""
    pages = [source for source in PAGES if source.path.startswith("docs/")]
    naming = {source.path for source in pages if _RELEASE.search(source.text)}
    assert naming - {"docs/benchmarks.md"} == {"docs/reference/upgrading.md"}


def test_every_path_exists() -> None:
    assert not [fault for source in PAGES for fault in missing_paths(source)]


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("[a](docs/none.md)", "README.md: no docs/none.md"),
        ("[a](docs/tour.md#none)", "README.md: docs/tour.md has no heading #none"),
        ("# One two\n[a](#one-three)", "README.md:  has no heading #one-three"),
        ("see `raft/none.py`", "README.md: no raft/none.py"),
        ("see `raft/core/raft.py::none`", "README.md: raft/core/raft.py has no none"),
    ],
)
def test_a_page_that_is_wrong_is_seen(text: str, fault: str) -> None:
    source = Source("README.md", text)
    assert [*broken_links(source), *missing_paths(source)] == [fault]


def test_a_page_that_is_right_passes() -> None:
    links = "[a](#one-two) [b](docs/tour.md) [c](https://x.example/y)"
    text = f"# One, `two`\n{links} `raft/core/` `tests/run` `and/or`"
    source = Source("README.md", text)
    assert not [*broken_links(source), *missing_paths(source)]

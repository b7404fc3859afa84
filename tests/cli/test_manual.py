"""The manual comes with the program, and messages name its pages."""

import re
from pathlib import Path

import pytest

from quorumlog_cli.commands import manual
from tests.cli.helpers import quorumlog
from tests.style.rules import ROOT, read_tree


@pytest.mark.slow
def test_the_list_names_every_page_and_example_file() -> None:
    lines = quorumlog("manual").text.splitlines()[1:]
    word = re.compile(r"[\u4e00-\u9fff]|\S+")  # Chinese has no spaces between words
    assert [line for line in lines if len(word.findall(line)) < 4] == [], (
        "a page does not say what it is about"
    )
    listed = [line.split("  ")[0] for line in lines]
    files = [
        source.path
        for source in read_tree()
        if re.match(r"(docs/(?!images/|reference/\w+\.py)|deploy/|examples/(?!\.))", source.path)
    ]
    names = [re.sub(r"^(docs/examples|docs|deploy|examples)/|\.md$", "", file) for file in files]
    assert {"install", "operations/members", "shop.py", "saga/stock.py", "job_queue.py"} <= set(names)
    assert sorted(listed) == sorted([*names, "dtm.proto"])


@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("members", "docs/operations/members.md"),
        ("members.md", "docs/operations/members.md"),
        ("operations/members", "docs/operations/members.md"),
        ("docs/operations/members.md", "docs/operations/members.md"),
        ("../operations/members.md#anchor", "docs/operations/members.md"),
        ("../../design/long-runs.md#results", "design/long-runs.md"),
        ("../../ngrpc/README.md", "ngrpc/README.md"),
        ("docs/examples/job_queue.py", "docs/examples/job_queue.py"),
        ("examples/saga/stock.py", "examples/saga/stock.py"),
    ],
)
def test_a_page_is_printed_as_it_is(name: str, file: str) -> None:
    assert quorumlog("manual", name).text == (ROOT / file).read_text()


def test_no_page_hides_another_of_the_same_name() -> None:
    names = [path.name for path in (ROOT / "docs").glob("*/*.md")]
    assert len(set(names)) == len(names)


def test_a_page_that_does_not_exist() -> None:
    refused = quorumlog("manual", "memebrs")
    assert refused.status == 2 and "did you mean 'members'?" in refused.stderr


def test_every_page_that_a_message_names_exists() -> None:
    sources = [*ROOT.glob("quorumlog_*/**/*.py"), *(ROOT / "deploy").iterdir()]
    text = "".join(path.read_text() for path in sources)
    named = set(re.findall(r"`quorumlog manual ([\w.-]+)`", text))
    assert "semi-sync" in named
    pages = dict(manual._pages())
    assert [name for name in named if Path(manual._find(name, pages)).name not in (name, f"{name}.md")] == []

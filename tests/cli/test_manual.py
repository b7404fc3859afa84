"""The manual comes with the program, and messages name its pages."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from quorumlog_cli.commands import manual
from tests.cli.helpers import quorumlog

ROOT = Path(__file__).parents[2]


def test_the_list_names_every_page_and_example_file() -> None:
    lines = quorumlog("manual").text.splitlines()[1:]
    word = re.compile(r"[\u4e00-\u9fff]|\S+")  # Chinese has no spaces between words
    assert [line for line in lines if len(word.findall(line)) < 4] == [], (
        "a page does not say what it is about"
    )
    listed = [line.split("  ")[0] for line in lines]
    pages = {path.stem for path in (ROOT / "docs").glob("*.md")}
    schemas = {path.name for path in (ROOT / "docs").glob("*.json")}
    assert {"install", "operations"} <= pages
    files = {path.name for path in (ROOT / "deploy").iterdir()}
    programs = {str(path.relative_to(ROOT / "examples")) for path in (ROOT / "examples").rglob("*.py")}
    assert {"shop.py", "saga/stock.py"} <= programs
    assert sorted(listed) == sorted(pages | schemas | files | programs)


@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("tls", "docs/tls.md"),
        ("tls.md", "docs/tls.md"),
        ("docs/tls.md", "docs/tls.md"),
        ("examples/saga/stock.py", "examples/saga/stock.py"),
    ],
)
def test_a_page_is_printed_as_it_is(name: str, file: str) -> None:
    assert quorumlog("manual", name).text == (ROOT / file).read_text()


def test_a_page_that_does_not_exist() -> None:
    refused = quorumlog("manual", "opertions")
    assert refused.status == 2 and "did you mean 'operations'?" in refused.stderr


def test_every_page_that_a_message_names_exists() -> None:
    sources = [*ROOT.glob("quorumlog_*/**/*.py"), *(ROOT / "deploy").iterdir()]
    text = "".join(path.read_text() for path in sources)
    named = set(re.findall(r"`quorumlog manual ([\w.-]+)`", text))
    assert "ack-policy" in named
    assert named <= dict(manual._pages()).keys()

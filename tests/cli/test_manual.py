"""The manual comes with the program, and messages name its pages."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from quorumlog_cli.commands import manual
from tests.cli.helpers import quorumlog
from tests.style.rules import ROOT, read_tree

FLAT_NAMES = """
ack-policy actions auth backup bench checkout children cli client concepts consistency coordinator
coordinator.openapi.json databases disks etcd etcd-settings fault-injection fault-matrix histories
history.schema.json install invariants library limits members migrating-from-etcd monitoring mysql ngrpc
on-call operations outbox patterns patterns.zh plants proof records recovery security services signed-calls
sizing store stories tables testing tls tour tracing transactions traps two-data-centres values workers
workflows xa
"""
"""Every page that docs/ had before it had folders, from release 0.1.0 on."""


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
        if re.match(
            r"(docs/(?!images/|internals/adr/|reference/generate)|deploy/|examples/(?!\.))", source.path
        )
    ]
    names = [re.sub(r"^(docs/examples|docs|deploy|examples)/|\.md$", "", file) for file in files]
    assert {"install", "operations/members", "shop.py", "saga/stock.py", "job_queue.py"} <= set(names)
    assert sorted(listed) == sorted(names)


@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("tls", "docs/operations/tls.md"),
        ("tls.md", "docs/operations/tls.md"),
        ("operations/tls", "docs/operations/tls.md"),
        ("docs/operations/tls.md", "docs/operations/tls.md"),
        ("../operations/tls.md#clients", "docs/operations/tls.md"),
        ("workflows", "docs/workflows/writing.md"),
        ("docs/examples/job_queue.py", "docs/examples/job_queue.py"),
        ("examples/saga/stock.py", "examples/saga/stock.py"),
    ],
)
def test_a_page_is_printed_as_it_is(name: str, file: str) -> None:
    assert quorumlog("manual", name).text == (ROOT / file).read_text()


@pytest.mark.parametrize("name", FLAT_NAMES.split())
def test_a_former_name_still_works(name: str) -> None:
    path = manual._find(name, dict(manual._pages()))
    assert manual._find(f"docs/{name}", dict(manual._pages())) == path
    assert "/internals/" not in path or name in {"fault-matrix", "invariants", "plants", "proof", "traps"}


def test_no_page_hides_another_of_the_same_name() -> None:
    names = [path.name for path in (ROOT / "docs").glob("*/*.md") if path.parent.name != "internals"]
    assert len(set(names)) == len(names)


def test_a_page_that_does_not_exist() -> None:
    refused = quorumlog("manual", "opertions")
    assert refused.status == 2 and "did you mean 'operations'?" in refused.stderr


def test_every_page_that_a_message_names_exists() -> None:
    sources = [*ROOT.glob("quorumlog_*/**/*.py"), *(ROOT / "deploy").iterdir()]
    text = "".join(path.read_text() for path in sources)
    named = set(re.findall(r"`quorumlog manual ([\w.-]+)`", text))
    assert "semi-sync" in named
    pages = dict(manual._pages())
    assert [name for name in named if Path(manual._find(name, pages)).name not in (name, f"{name}.md")] == []

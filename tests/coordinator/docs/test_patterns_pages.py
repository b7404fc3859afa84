"""The guide to the patterns: its example and commands are right, and both languages have the same rows."""

import json
import re
import subprocess
import sys

import pytest

from coordinator.api import bodies
from coordinator.api.fields import Fields
from coordinator.api.lint import late_refusals
from coordinator.transaction import Options
from quorumlog_cli.main import build_parser
from tests.support import ROOT

ENGLISH, CHINESE = (
    (ROOT / "docs/transactions" / name).read_text("utf-8") for name in ("patterns.md", "patterns.zh.md")
)
both = pytest.mark.parametrize("page", [ENGLISH, CHINESE], ids=["English", "Chinese"])


@pytest.mark.sampled(cases=1)
@both
def test_the_example_is_a_saga_that_can_be_undone_until_it_is_decided(page: str) -> None:
    [program] = (each for each in re.findall(r"^```python\n(.*?)^```", page, re.M | re.S) if "Saga()" in each)
    names = 'STOCK, WALLET, POINTS = "http://a.example", "http://b.example", "http://c.example"'
    whole = f"import json; from quorumlog import Saga; {names}\n{program}\nprint(json.dumps(saga.to_wire()))"
    sent = subprocess.run([sys.executable, "-c", whole], cwd=ROOT, capture_output=True, check=True).stdout
    body = Fields(json.loads(sent) | {"gid": "any"}, "")
    assert len(bodies.read_transaction(body, lambda url: None).branches) == 3
    assert not late_refusals(body, Options())


@pytest.mark.sampled(cases=1)
@both
def test_every_command_exists(page: str) -> None:
    commands = re.findall(r"`quorumlog ([^`]+)`", page)
    assert commands
    for command in commands:
        build_parser().parse_args(command.split())


def test_both_languages_compare_the_same_patterns() -> None:
    def examples(page: str) -> list[str]:
        """Return the link of each row. Headings are translated, so links to them are numbered instead."""
        page = page.replace("(patterns.md#", "(#").replace(".zh.md", ".md")
        links = re.findall(r"^\|.*\]\((.+?)\)", page, re.M)
        return [f"#{links.index(link)}" if link.startswith("#") else link for link in links]

    assert len(examples(ENGLISH)) >= 7
    assert examples(ENGLISH) == examples(CHINESE.partition("## 术语对照")[0])  # its glossary is extra

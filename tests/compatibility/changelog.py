"""Reads the part of the changelog that must explain each difference from the previous release."""

import re
from pathlib import Path

from tests.support import ROOT
from tests.support.releases import PREVIOUS


def unreleased(root: Path = ROOT) -> str:
    """Return the text above the section of the previous release."""
    text = (root / "CHANGELOG.md").read_text("utf-8")
    return text[: text.index(f"\n## {PREVIOUS} ")]


def entries(text: str) -> list[str]:
    """Return the items of its lists, each on one line."""
    return [" ".join(entry.split()) for entry in re.findall(r"(?m)^- (?!<!--)(.+(?:\n  .+)*)", text)]

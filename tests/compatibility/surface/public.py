"""Decides which new Python names a release must keep: those that the manual has."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from tests.compatibility.surface.names import MODULES
from tests.support import ROOT

_CODE = re.compile(r"```.*?```|`[^`]+`", re.DOTALL)


def manual() -> list[str]:
    return [page.read_text("utf-8") for page in (*ROOT.glob("docs/**/*.md"), ROOT / "ngrpc" / "README.md")]


def public_facts(facts: Iterable[str], released: Collection[str], pages: Iterable[str]) -> list[str]:
    """Return the facts about the names that were released before, or that the pages have as code."""
    words = {word for page in pages for code in _CODE.findall(page) for word in re.findall(r"\w+", code)}

    def is_public(path: str) -> bool:
        owner, _, name = path.rpartition(".")
        return path in released or (name in words and (owner in MODULES or is_public(owner)))

    return [fact for fact in facts if is_public(re.split(r"[ (]", fact)[0])]

"""A full translation has the same examples and diagrams as its English page."""

from __future__ import annotations

import pytest

from tests.docs.pages import Page


@pytest.mark.parametrize("page", ["docs/raft/how-it-works", "docs/raft/semi-sync"])
def test_the_code_blocks_are_the_same(page: str) -> None:
    assert Page.read(f"{page}.zh.md").blocks() == Page.read(f"{page}.md").blocks()

"""A full translation has the same examples and diagrams as its English page."""

import pytest

from tests.docs.pages import FULL_TRANSLATIONS, Command, Page


@pytest.mark.parametrize("page", ["docs/raft/how-it-works", "docs/raft/semi-sync", "docs/transactions/kafka"])
def test_the_code_blocks_are_the_same(page: str) -> None:
    assert Page.read(f"{page}.zh.md").blocks() == Page.read(f"{page}.md").blocks()


def steps_without_comments(path: str) -> list[tuple]:
    return [
        (step.words, step.shown) if isinstance(step, Command) else step for step in Page.read(path).steps()
    ]


@pytest.mark.parametrize("path", FULL_TRANSLATIONS)
def test_the_steps_are_the_same(path: str) -> None:
    assert steps_without_comments(path) == steps_without_comments(path.replace(".zh", ""))

"""Which tests `./tests/run` and `./tests/run --changed` select."""

from __future__ import annotations

import pytest

from tests.changed import TESTS, folders_with_tests, selected
from tests.scheduling import BASIC_TESTS, part_of


def test_a_test_module_selects_its_folder():
    assert selected(["tests/cli/test_typos.py"]) == ["cli", "style"]


@pytest.mark.parametrize(
    "path",
    [
        "raft/core/raft.py",
        "docs/raft/embedding.md",
        "packages/client/quorumlog/testing/virtual_loop.py",
        "deploy/alerts.yaml",
        "quorumlog_cli/pytest_plugin.py",
        "tests/cli/helpers.py",
    ],
)
def test_any_other_change_selects_everything(path):
    assert set(selected([path])) == folders_with_tests()


def test_the_basic_tests_exist():
    for folder, prefixes in BASIC_TESTS.items():
        assert all((TESTS / folder / prefix).exists() for prefix in prefixes), folder


def test_a_file_that_is_not_listed_belongs_to_the_rest():
    assert part_of("tests/raft/core/paper/test_new.py") == "basic"
    assert part_of("tests/raft/test_new.py") == part_of("tests/new/test_new.py") == "rest"

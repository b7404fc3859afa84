"""Which tests `./tests/run` and `./tests/run --changed` select."""

from __future__ import annotations

import re

import pytest

from tests.changed import ABOVE_RAFT, RAFT_TESTS, TESTS, folders_with_tests, selected
from tests.scheduling import BASIC_TESTS, part_of
from tests.support import ROOT


@pytest.mark.parametrize("path", ["kvstore/store.py", "quorumlog_cli/main.py", "deploy/alerts.yaml"])
def test_a_change_above_raft_skips_only_the_tests_of_raft(path):
    assert set(selected([path])) == folders_with_tests() - RAFT_TESTS


def test_a_test_module_selects_its_folder():
    assert selected(["tests/cli/test_typos.py"]) == ["cli", "style"]


@pytest.mark.parametrize(
    "path",
    [
        "raft/core/raft.py",
        "docs/raft/embedding.md",
        "packages/client/quorumlog/testing/virtual_loop.py",
        "pyproject.toml",
        "quorumlog_cli/pytest_plugin.py",
        "tests/cli/helpers.py",
    ],
)
def test_any_other_change_selects_everything(path):
    assert set(selected([path])) == folders_with_tests()


def test_the_tests_of_raft_and_their_helpers_use_no_higher_layer():
    names = "|".join(ABOVE_RAFT)
    use = re.compile(rf'(?:^ *from |^ *import |"-m", "|ROOT / ")(?:{names})\b', re.MULTILINE)
    files = [path for folder in RAFT_TESTS for path in (TESTS / folder).rglob("*.py")]
    for path in files:  # grows by the helpers that they import
        text = path.read_text("utf-8")
        assert not use.search(text), path
        for module, name in re.findall(r"from (tests[\w.]*) import (\w*)", text):
            base = ROOT / module.replace(".", "/")
            helpers = base.with_suffix(".py"), base / "__init__.py", base / f"{name}.py"
            files.extend(each for each in helpers if each.exists() and each not in files)


def test_the_basic_tests_exist():
    for folder, prefixes in BASIC_TESTS.items():
        assert all((TESTS / folder / prefix).exists() for prefix in prefixes), folder


def test_a_file_that_is_not_listed_belongs_to_the_rest():
    assert part_of("tests/raft/core/paper/test_new.py") == "basic"
    assert part_of("tests/raft/test_new.py") == part_of("tests/new/test_new.py") == "rest"

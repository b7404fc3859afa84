"""Which tests `./tests/run` selects with each of its options."""

from __future__ import annotations

import re
import subprocess
import sys
from collections import Counter

import pytest

from tests.scheduling import BASIC_TESTS, part_of
from tests.suites.changed import selected
from tests.suites.table import SUITES, suite_of
from tests.support import ROOT


def test_every_test_file_has_one_suite():
    files = [path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")]
    assert [file for file in files if not suite_of(file)] == []
    assert set(map(suite_of, files)) == set(SUITES)
    prefixes = [prefix for suite in SUITES.values() for prefix in suite.tests.split()]
    assert len(prefixes) == len(set(prefixes))


@pytest.mark.slow
def test_pytest_collects_each_slow_test_in_exactly_one_suite():
    def collected(*options):
        command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "slow", *options]
        lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
        return Counter(line for line in lines if "::" in line)

    suites = [collected("-p", "tests.suites.plugin", f"--suites={name}") for name in SUITES]
    assert all(suites)
    assert sum(suites, Counter()) == collected()


@pytest.mark.parametrize("name", SUITES)
def test_a_suite_names_only_what_exists(name):
    suite = SUITES[name]
    for prefix in [*suite.sources.split(), *(f"tests/{each}" for each in suite.tests.split())]:
        assert any(ROOT.glob(f"{prefix}*")), prefix
    [installable] = re.findall(r"set -- (.*)", (ROOT / "tests/install-servers").read_text())
    assert set(suite.needs.split()) <= set(installable.split())


def test_the_guide_for_contributors_shows_the_table():
    section = (ROOT / "CONTRIBUTING.md").read_text("utf-8").partition("### The slow tests")[2]
    rows = re.findall(r"(?m)^\| `([\w-]+)` \|[^|]*\|([^|]*)\|", section.partition("\n## ")[0])
    shown = {name: re.findall("`(.*?)`", sources) for name, sources in rows}
    assert shown == {name: suite.sources.split() for name, suite in SUITES.items()}


@pytest.mark.parametrize(
    ("path", "suites"),
    [
        ("docs/tour.md", "docs"),
        ("README.md", "docs"),
        ("raft/core/raft.py", "raft mutations explorer store clusters members faults"),
        ("coordinator/coordinator.py", "clusters transactions workflows workflow-seeds"),
        ("tests/cli/test_typos.py", "cli"),
        ("tests/library/databases/test_xa.py", "databases"),
        ("tests/library/conftest.py", "transactions workflows databases"),
        ("tests/raft/core/scenarios/figure_8.txt", "raft"),
    ],
)
def test_a_change_selects_the_suites_of_its_folder(path, suites):
    assert selected([path]) == suites.split()


@pytest.mark.parametrize(
    "path", ["pyproject.toml", "tests/conftest.py", "tests/support/ports.py", "new/a.py"]
)
def test_any_other_change_selects_every_suite(path):
    assert selected([path]) == list(SUITES)


def test_the_basic_tests_exist():
    for folder, prefixes in BASIC_TESTS.items():
        assert all((ROOT / "tests" / folder / prefix).exists() for prefix in prefixes), folder


def test_a_file_that_is_not_listed_belongs_to_the_rest():
    assert part_of("tests/raft/core/paper/test_new.py") == "basic"
    assert part_of("tests/raft/test_new.py") == part_of("tests/new/test_new.py") == "rest"

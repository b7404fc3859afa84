"""Which tests `./tests/run` selects with each of its options."""

import re
import subprocess
import sys
from collections import Counter

import pytest

from tests.scheduling import BASIC_TESTS, needs_only_python, part_of
from tests.suites.changed import digest_of_inputs, selected
from tests.suites.table import SUITES, owner_of, suite_of
from tests.support import ROOT
from tests.support.releases import RELEASES


def test_every_test_file_has_one_suite():
    files = [path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")]
    assert [file for file in files if not owner_of(file)] == []
    prefixes = [prefix for suite in SUITES.values() if not suite.keywords for prefix in suite.tests.split()]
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


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("tests/partitions -v", True),
        ("./tests/process/test_faults.py::test_one tests/kvstore/mvcc", True),
        ("tests/raft -k vote", True),
        ("tests/process", False),
        ("tests/partitions tests/cli/ui", False),
        ("tests", False),
        ("-k partition", False),
        ("--rest", False),
    ],
)
def test_basic_tests_install_nothing(arguments, expected, monkeypatch):
    monkeypatch.chdir(ROOT)
    assert needs_only_python(arguments.split()) == expected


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
        ("raft/core/raft.py", "raft explorer store clusters members faults upgrades"),
        ("raft/testing/check.py", "raft store clusters members faults upgrades mutations"),
        ("tests/cluster_simulator/world/disk.py", "clusters cluster-mutations"),
        ("tests/sites/test_cases.py", "clusters"),
        ("coordinator/coordinator.py", "clusters transactions workflows workflow-seeds interop upgrades"),
        ("tests/cli/test_typos.py", "cli"),
        ("tests/library/databases/test_xa.py", "databases"),
        ("tests/library/conftest.py", "transactions workflows databases"),
        ("tests/raft/core/scenarios/figure_8.txt", "raft"),
    ],
)
def test_a_change_selects_the_suites_of_its_folder(path, suites):
    assert selected([path]) == suites.split()


def test_every_package_that_can_store_something_selects_the_upgrades():
    """Any of their files may define a stored format: a key, a hash, a sentence that is parsed later."""
    packages = [*ROOT.glob("*/__init__.py"), *ROOT.glob("packages/*/*/__init__.py"), *ROOT.glob("proto/*/")]
    paths = {path.relative_to(ROOT).as_posix() for path in packages}
    others = {path.partition("/")[0] for path in paths if "upgrades" not in selected([path])}
    assert len(paths) > 8 and others <= {"bench", "examples", "ngrpc", "tests"}


@pytest.mark.parametrize(
    "path", ["pyproject.toml", "tests/conftest.py", "tests/support/ports.py", "new/a.py"]
)
def test_any_other_change_selects_every_suite(path):
    assert selected([path]) == list(SUITES)


@pytest.mark.parametrize(
    ("test", "suite"),
    [
        ("sites/test_a.py::test_a_planted_bug_is_found[a]", "cluster-mutations"),
        ("workflow_simulator/test_planted_bugs.py::test_a", "workflow-mutations"),
        ("kvstore/test_a.py::test_a_planted_bug_is_found", "store"),
        (f"compatibility/test_a.py::test_a[{RELEASES[-1]}-log]", "upgrades"),
        (f"compatibility/test_a.py::test_a[{RELEASES[-2]}-log]", "older-releases"),
    ],
)
def test_planted_bugs_and_older_releases_have_suites_of_their_own(test, suite):
    assert suite_of(f"tests/{test}") == suite


@pytest.mark.parametrize(
    ("path", "repeated"),
    [
        ("docs/tour.md", "quick docs"),
        ("tests/sites/test_new.py", "quick cluster-mutations"),
        ("raft/core/raft.py", "quick docs upgrades cluster-mutations"),
    ],
)
def test_a_pass_holds_until_a_file_changes_that_may_affect_it(path, repeated, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    subprocess.run(["git", "init", "--quiet"], check=True)
    (tmp_path / path).parent.mkdir(parents=True)
    (tmp_path / path).write_text("old")
    before = {name: digest_of_inputs(name) for name in ("quick", "docs", "upgrades", "cluster-mutations")}
    (tmp_path / path).write_text("new")
    assert [name for name in before if digest_of_inputs(name) != before[name]] == repeated.split()


def test_the_basic_tests_exist():
    for folder, prefixes in BASIC_TESTS.items():
        assert all((ROOT / "tests" / folder / prefix).exists() for prefix in prefixes), folder


def test_a_file_that_is_not_listed_belongs_to_the_rest():
    assert part_of("tests/raft/core/paper/test_new.py") == "basic"
    assert part_of("tests/raft/test_new.py") == part_of("tests/new/test_new.py") == "rest"


@pytest.mark.slow
def test_the_cases_of_a_sampled_test_are_divided_between_ci_and_its_suite():
    def collected(marks):
        test = "tests/explorer/test_explorer.py::test_a_short_run_is_safe"
        command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", marks, test]
        lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
        return [line for line in lines if "::" in line]

    quick, slow = collected("not slow"), collected("slow")
    assert len(quick) == 8
    assert sorted(quick + slow) == sorted(collected(""))

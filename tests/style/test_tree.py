"""The house rules, held against every file of the project."""

import os
import subprocess

import pytest

from raft.release import RELEASE
from tests.style import rules
from tests.style.rules import Source
from tests.support import ROOT
from tests.support.distributions import needed_distributions

TREE = rules.read_tree()
RAFT_NAMES = rules.public_names((ROOT / "raft" / "__init__.py").read_text(encoding="utf-8"))


def place_of(source: Source) -> str:
    return source.layer if source.layer in (*rules.LAYERS, "tests") else "elsewhere"


RULES = [
    rules.function_length,
    rules.core_is_pure,
    rules.raft_by_its_public_names(RAFT_NAMES),
    rules.no_import_of_tests,
    rules.tests_share_through_support,
    rules.no_code_from_data,
    rules.introspection_in_one_folder,
    rules.annotations_are_not_strings,
    rules.no_print_in_libraries,
    rules.one_tls_context_for_clients,
    rules.messages_name_what_is_installed,
    rules.no_unfinished_work,
    rules.no_expired_markers(RELEASE - 1),
    rules.no_machine_paths,
    rules.no_registry_hosts,
    rules.no_install_by_our_names,
]


@pytest.mark.parametrize("place", [*rules.LAYERS, "tests", "elsewhere"])
def test_every_file_keeps_the_rules(place: str) -> None:
    sources = [source for source in TREE if place == place_of(source)]
    assert sources
    faults = [fault for source in sources for rule in RULES for fault in rule(source)]
    assert not faults, "\n" + "\n".join(faults)


def test_the_tree_was_read() -> None:
    """Guards the test above: a rule held against no file is kept by all."""
    paths = {source.path for source in TREE}
    assert {"raft/core/types.py", "cluster.sh", "tests/run", ".ci/run", "README.md"} <= paths
    assert {"proto/generate", "tests/style/rules.py", "constraints.txt"} <= paths
    assert not [path for path in paths if "_pb2" in path]
    assert "Node" in RAFT_NAMES


SHELL_SCRIPTS = [source for source in TREE if source.is_shell]


@pytest.mark.parametrize("source", SHELL_SCRIPTS, ids=lambda source: source.path)
def test_shell_script(source: Source) -> None:
    script = ROOT / source.path
    assert os.access(script, os.X_OK), "not executable"
    parsed = subprocess.run(["bash", "-n", script], capture_output=True, text=True)
    assert parsed.returncode == 0, parsed.stderr
    if len(source.text.splitlines()) > 5:
        assert "set -euo pipefail" in source.text


def test_constraints_are_names_and_versions() -> None:
    lines = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
    pins = [line for line in lines if line and not line.startswith("#")]
    bad = [pin for pin in pins if not rules.is_pin(pin)]
    assert pins and not bad


def test_everything_needed_is_pinned() -> None:
    """What pyproject.toml leads to and constraints.txt does not name would float from day to day."""
    lines = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
    pinned = {rules.canonical_name(line.split("==")[0]) for line in lines if "==" in line}
    needed = needed_distributions(["quorumlog[dev]"])
    assert {"grpcio", "pytest", "typing-extensions"} <= needed
    assert sorted(needed - pinned - {"quorumlog", "setuptools"}) == []

"""Which tests `./tests/run --changed` selects."""

from __future__ import annotations

import tomllib

import pytest

from tests.changed import LAYERS, folders_with_tests, selected
from tests.support import ROOT


@pytest.mark.parametrize(
    ("path", "runs", "skips"),
    [
        ("raft/core/raft.py", {"raft", "explorer", "kvstore", "coordinator", "process"}, {"ngrpc"}),
        ("kvstore/store.py", {"kvstore", "library", "cli"}, {"raft", "explorer", "ngrpc"}),
        ("packages/client/quorumlog/barrier.py", {"library", "coordinator"}, {"raft", "kvstore"}),
        ("quorumlog_cli/main.py", {"cli", "docs", "process"}, {"server", "coordinator"}),
        ("docs/tour.md", {"docs", "style"}, {"cli", "raft"}),
        ("tests/cli/test_tx.py", {"cli", "release", "style"}, {"raft", "process"}),
        ("tests/raft_simulator/hosts/host.py", {"raft"}, {"raft_simulator", "library"}),
    ],
)
def test_a_change_selects_its_layer_and_those_above(path, runs, skips):
    found = set(selected([path]))
    assert runs <= found and not skips & found


@pytest.mark.parametrize("path", ["pyproject.toml", "tests/conftest.py", "tests/support/ports.py", "proto/x"])
def test_a_change_outside_the_layers_selects_everything(path):
    assert set(selected([path])) == folders_with_tests()


def test_the_layers_are_those_that_are_enforced():
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    enforced = settings["tool"]["importlinter"]["contracts"][0]["layers"]
    assert [min(sources) for sources, _ in LAYERS] == enforced[::-1]
    assert set().union(*(tests for _, tests in LAYERS)) <= folders_with_tests()

"""An application's modules do not replace ours in the nodes."""

import os
import sys

import pytest

from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.shadowing import (
    SERVER_PACKAGES,
    check_client_is_importable,
    without_shadowing_paths,
)
from tests.support import ROOT


def test_all_packages_with_common_names_are_listed():
    packages = {path.parent.name for path in ROOT.glob("*/__init__.py")} - {"bench", "tests"}
    assert {name for name in packages if not name.startswith("quorumlog")} == set(SERVER_PACKAGES)


@pytest.mark.parametrize(
    ("file", "shadows"),
    [("coordinator.py", True), ("raft/__init__.py", True), ("raft/notes.txt", False), ("app.py", False)],
)
@pytest.mark.parametrize("entry", ["", "."])
def test_only_paths_that_shadow_are_dropped(tmp_path, monkeypatch, file, shadows, entry):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    monkeypatch.chdir(tmp_path)
    found = without_shadowing_paths({"PYTHONPATH": f"{entry}{os.pathsep}{ROOT}", "A": "b"})
    assert found == {"PYTHONPATH": str(ROOT) if shadows else f"{tmp_path}{os.pathsep}{ROOT}", "A": "b"}


def test_a_module_that_shadows_the_client_is_named(tmp_path, monkeypatch):
    check_client_is_importable()
    (tmp_path / "kvstore.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "kvstore", raising=False)
    with pytest.raises(ClusterError, match=r"kvstore\.py shadows .* Rename it"):
        check_client_is_importable()

"""The libraries work in an environment that lacks what only a server needs."""

import runpy
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

WITHOUT = "import sys; sys.modules.update(plyvel=None, plyvel_next=None, uvloop=None); import "


@pytest.mark.slow
@pytest.mark.parametrize("module", ["raft", "kvstore.client.sync"])
def test_import(module: str) -> None:
    finished = subprocess.run([sys.executable, "-c", WITHOUT + module], stderr=subprocess.PIPE, text=True)
    assert finished.returncode == 0, finished.stderr


def test_plyvel_is_found_under_its_other_name(monkeypatch: pytest.MonkeyPatch) -> None:
    other = ModuleType("plyvel_next")
    for name in ("DB", "CorruptionError", "Error", "IOError", "repair_db"):
        setattr(other, name, f"plyvel_next.{name}")
    monkeypatch.setitem(sys.modules, "plyvel", None)
    monkeypatch.setitem(sys.modules, "plyvel_next", other)
    names = runpy.run_path(str(Path(__file__).parents[2] / "kvstore" / "storage" / "plyvel.py"))
    assert names["DB"] == "plyvel_next.DB"


def test_ngrpc_says_that_it_was_not_compiled() -> None:
    script = "import sys; sys.modules['ngrpc._http2'] = None; import ngrpc; print(ngrpc.WHY_GRPCIO)"
    said = subprocess.check_output([sys.executable, "-c", script], text=True)
    assert said == "it was not compiled\n"


@pytest.mark.slow
def test_the_test_cluster_needs_no_compiled_module() -> None:
    """NGRPC=grpcio does not show this, since the modules can still be imported."""
    missing = dict.fromkeys(
        [
            "ngrpc._http2",
            "raft._file_writer",
            "raft._frames",
            "kvstore.accelerated._apply",
            "kvstore.accelerated._gather",
            "kvstore.accelerated._known_keys",
        ]
    )
    script = f"import sys; sys.modules.update({missing}); import quorumlog_cli.testing.search.pytest_runs"
    subprocess.run([sys.executable, "-c", script], check=True)

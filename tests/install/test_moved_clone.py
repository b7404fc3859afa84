"""cluster.sh in a clone that is updated and moved while its node runs."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.docs.environment import Environment
from tests.support import ROOT
from tests.support.cluster.script import Script
from tests.support.ports import port_block

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("version", "is_replaced"), [("3.13", True), ("3.14", False), ("3.15", False)])
def test_no_command_runs_on_a_python_that_is_too_old(version: str, is_replaced: bool, tmp_path: Path) -> None:
    shutil.copy(ROOT / "cluster.sh", tmp_path)
    (tmp_path / f".venv/lib/python{version}/site-packages/psutil").mkdir(parents=True)
    (tmp_path / ".venv/bin").mkdir()
    for name in ("setup.sh", ".venv/bin/python"):
        (tmp_path / name).write_text(f"#!/bin/sh\necho {name}\n")
        (tmp_path / name).chmod(0o755)
    assert (
        "setup.sh" in subprocess.check_output([tmp_path / "cluster.sh", "stop"], text=True)
    ) == is_replaced


def test_a_clone_is_updated_and_moved_while_its_node_runs(tmp_path: Path) -> None:
    def run(*arguments: str) -> str:
        variables = Script(clone / ".cluster", port).environment({})
        done = subprocess.run(
            [clone / "cluster.sh", *arguments], env=variables, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    clone, port = tmp_path / "clone", port_block()
    shutil.copytree(ROOT, clone, ignore=shutil.ignore_patterns(".*", "build", "tests", "*.c"))
    (clone / "setup.sh").write_text("#!/bin/sh\n")  # `Environment` does its work
    Environment(clone)
    try:
        assert "old code" not in run("start", "1")
        (clone / "raft/__init__.py").touch()
        assert "old code" in run("start")

        clone = clone.rename(tmp_path / "another name")
        assert "n1 will fail without a restart" in run("status")
        run("ctl", "put", "greeting", "hello")
        printed = run("start")
        assert "restarting n1" in printed and "will fail" not in printed and "old code" not in printed
        assert "hello" in run("ctl", "get", "greeting")
    finally:
        Script(clone / ".cluster", port).run("wipe")

"""The package quorumlog-client, which has the same sources as packages/client/quorumlog."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

from tests.style.rules import ROOT

HERE = ROOT / "packages/client"
TESTING = ROOT / "packages/testing"

USE = """
import sys
sources, *places = sys.argv[1:]
sys.path[:] = [*places, *(path for path in sys.path if path != sources)]
from quorumlog import *
import quorumlog
from quorumlog import Refused, Saga, aiohttp_participant, create_table
create_table(lambda: __import__("sqlite3").connect("shop.db"))
aiohttp_participant(lambda: None)(print)
print(quorumlog.__file__, "coordinator" in sys.modules, Refused)
"""


def run(*command: str | Path, **options: Any) -> str:
    finished = subprocess.run(command, capture_output=True, text=True, timeout=300, **options)
    assert finished.returncode == 0, finished.stdout + finished.stderr
    return finished.stdout


def project(path: Path) -> dict[str, Any]:
    return dict(tomllib.loads((path / "pyproject.toml").read_text())["project"])


def test_it_is_released_with_the_server() -> None:
    server, client, testing = project(ROOT), project(HERE), project(TESTING)
    assert testing["version"] == client["version"]
    assert testing["dependencies"] == [f"quorumlog-client=={client['version']}"]
    assert client["version"] == server["version"]
    assert client["requires-python"] == server["requires-python"]
    assert set(client["dependencies"]) <= set(server["dependencies"])
    assert client["optional-dependencies"].items() <= server["optional-dependencies"].items()


def test_it_needs_nothing_of_the_server(tmp_path: Path) -> None:
    used = run(sys.executable, "-c", USE, ROOT, HERE, cwd=tmp_path)
    assert used == f"{HERE / 'quorumlog.py'} False <class 'quorumlog.Refused'>\n"


def test_it_has_one_command() -> None:
    start = "import runpy, sys; sys.path.remove(sys.argv.pop(1)); sys.path.insert(0, sys.argv.pop(1)); "
    start += "runpy.run_module('quorumlog', run_name='__main__')"
    command = [sys.executable, "-c", start, ROOT, HERE]
    ran = subprocess.run(command, capture_output=True, text=True, cwd="/")
    assert (ran.returncode, "pip install quorumlog" in ran.stderr) == (1, True)
    assert "quorumlog outbox relay" in run(*command, "outbox", "--help", cwd="/")


def test_beside_the_server_its_names_come_from_there(tmp_path: Path) -> None:
    for installed in (
        HERE / "quorumlog.py",
        HERE / "_quorumlog_client",
        ROOT / "quorumlog",
        ROOT / "coordinator",
    ):
        (tmp_path / installed.name).symlink_to(installed)
    used = run(sys.executable, "-c", USE, ROOT, tmp_path, cwd=tmp_path)
    assert used == f"{tmp_path / 'quorumlog/__init__.py'} True <class 'quorumlog.Refused'>\n"


def test_it_makes_way_for_a_server_that_is_found_later(tmp_path: Path) -> None:
    """As with sources that were installed by `pip install -e`."""
    used = run(sys.executable, "-c", USE, ROOT, HERE, ROOT, cwd=tmp_path)
    assert used == f"{ROOT / 'quorumlog/__init__.py'} True <class 'quorumlog.Refused'>\n"
    environment = os.environ | {"PYTHONPATH": f"{HERE}:{ROOT}"}
    for command in (
        ["-c", "from quorumlog_cli.main import main; main(['version'])"],
        ["-m", "quorumlog", "version"],
    ):
        assert "quorumlog 0." in run(sys.executable, *command, cwd=tmp_path, env=environment)


def build(package: Path, directory: Path) -> Path:
    """Return a wheel of a package, in a new directory."""
    sources = directory / "sources"
    shutil.copytree(package, sources, ignore=shutil.ignore_patterns("build", "*.egg-info", "__pycache__"))
    run(sys.executable, "-m", "pip", "wheel", "--no-deps", "-w", directory, sources)
    [wheel] = directory.glob("*.whl")
    return wheel


@pytest.mark.slow
def test_pip_installs_it(tmp_path: Path) -> None:
    environment, wheel = tmp_path / "environment", build(HERE, tmp_path / "client")
    assert wheel.name.endswith("py3-none-any.whl")
    run(sys.executable, "-m", "venv", environment)
    run(environment / "bin/pip", "install", "--no-compile", "-c", ROOT / "constraints.txt", wheel)
    [packages] = environment.glob("lib/python*/site-packages")
    ours = [path for name in ("*quorumlog*", "h11*") for path in packages.glob(name)]
    # Bytecode repeats the path of its source, and those of pytest are longer than a service's.
    compiling = ["-m", "compileall", "-q", "-s", environment, "-p", "/opt/service", *ours]
    run(environment / "bin/python", *compiling)
    files = [file for path in ours for file in (path, *path.rglob("*")) if file.is_file()]
    assert any(file.suffix == ".pyc" for file in files)
    assert 100_000 < sum(file.stat().st_size for file in files) < 1_000_000
    run(environment / "bin/python", "-c", "from quorumlog import Saga, run_sync", cwd=tmp_path)
    use = [environment / "bin/python", "-c", "from quorumlog import testing; testing.everywhere"]
    missing = subprocess.run(use, capture_output=True, text=True, cwd=tmp_path)
    assert "pip install quorumlog-testing" in missing.stderr
    run(environment / "bin/pip", "install", "--no-deps", build(TESTING, tmp_path / "testing"))
    run(*use, cwd=tmp_path)

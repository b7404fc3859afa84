"""The program as `pip` installs it: from a wheel, into its own environment, far from the source tree."""

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Any

import pytest

from tests.cli.helpers import quorumlog
from tests.support import ROOT
from tests.support.ports import port_block
from tools.release import LIBRARY, build


def run(*command: str | Path, **options: Any) -> str:
    finished = subprocess.run(command, capture_output=True, text=True, timeout=600, **options)
    assert finished.returncode == 0, finished.stdout + finished.stderr
    return finished.stdout


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """The wheels of the server and of the library: those that the release command has built, or new ones."""
    if given := os.environ.get("QUORUMLOG_TEST_WHEELS"):
        server, library = map(Path, given.split(os.pathsep))
        return server, library
    directory = tmp_path_factory.mktemp("wheels")
    sources = build.copy_sources(directory / "sources")
    sdists = [build.sdist(project, directory) for project in (sources, sources / LIBRARY)]
    shutil.rmtree(sources)
    return build.wheel(sdists[0], directory), build.wheel(sdists[1], directory)


def install(wheel: Path, environment: Path) -> Path:
    """Create a virtual environment with only this wheel and its dependencies."""
    run(sys.executable, "-m", "venv", environment)
    run(environment / "bin/pip", "install", "--no-compile", "-c", ROOT / "constraints.txt", wheel)
    return environment


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory, wheels: tuple[Path, Path]) -> Path:
    return install(wheels[0], tmp_path_factory.mktemp("environment"))


@pytest.mark.slow
def test_a_wheel_serves(tmp_path: Path, environment: Path) -> None:
    program = environment / "bin/quorumlog"
    cluster = {"QUORUMLOG_CLUSTER_DIR": "cluster", "QUORUMLOG_CLUSTER_PORT": str(port_block())}
    there: dict[str, Any] = {"cwd": tmp_path, "env": os.environ | cluster}
    try:
        run(program, "cluster", "start", **there)
        assert run(program, "cluster", "ctl", "put", "greeting", "hello", **there) == "OK\n"
        run(program, "cluster", "kill", "leader", **there)
        assert (
            run(program, "cluster", "ctl", "--timeout", "60", "get", "greeting", **there)
            == "greeting\nhello\n"
        )
        run(program, "cluster", "ctl", "snapshot", "save", "backup.snap", **there)
        assert run(program, "cluster", "stop", **there) == "stopped\n"
    finally:
        run(program, "cluster", "wipe", **there)
    assert "revision 2" in run(program, "snapshot", "restore", "backup.snap", "--bump-revision=0", **there)
    assert run(program, "manual", **there) == quorumlog("manual").text
    pages = "docs/operations/members.md", "docs/examples/job_queue.py", "examples/saga/order.py"
    for path in *pages, "examples/node/bank.mjs", "proto/coordinator/pb/dtm.proto":
        assert run(program, "manual", path, **there) == (ROOT / path).read_text()


@pytest.mark.slow
def test_a_wheel_brings_the_pytest_fixture(tmp_path: Path, environment: Path) -> None:
    run(environment / "bin/pip", "install", "--no-compile", "-c", ROOT / "constraints.txt", "pytest")
    example = (ROOT / "docs/tour.md").read_text().partition("# test_partition.py\n")[2].partition("```")[0]
    (tmp_path / "test_partition.py").write_text(example)
    assert "1 passed" in run(environment / "bin/pytest", "-W", "error", cwd=tmp_path)


@pytest.mark.slow
def test_both_wheels_have_the_same_library(wheels: tuple[Path, Path]) -> None:
    def library_in(wheel: Path) -> dict[str, bytes]:
        with zipfile.ZipFile(wheel) as archive:
            files = (each.filename for each in archive.infolist() if not each.is_dir())
            return {name: archive.read(name) for name in files if name.startswith("quorumlog/")}

    server, library = map(library_in, wheels)
    assert {"quorumlog/py.typed", "quorumlog/testing/__init__.py"} <= library.keys()
    assert server == library


@pytest.mark.slow
def test_the_wheel_of_the_library_works_alone(tmp_path: Path, wheels: tuple[Path, Path]) -> None:
    python = install(wheels[1], tmp_path / "environment") / "bin/python"
    program = "from quorumlog import *; from quorumlog import outbox, testing; from importlib import util; "
    program += "assert not util.find_spec('coordinator')"
    run(python, "-c", program, cwd=tmp_path)
    assert "CREATE TABLE" in run(python, "-m", "quorumlog", "tables", "sqlite", cwd=tmp_path)


@pytest.mark.slow
def test_both_wheels_in_one_environment(tmp_path: Path, environment: Path, wheels: tuple[Path, Path]) -> None:
    python, pip, program = (environment / "bin" / name for name in ("python", "pip", "quorumlog"))
    imports = "import coordinator.coordinator, quorumlog.outbox, quorumlog.testing"
    run(python, "-c", imports, cwd=tmp_path)
    run(pip, "install", wheels[1])
    run(python, "-c", imports, cwd=tmp_path)
    assert "--initial-cluster" in run(python, "-m", "quorumlog", "serve", "--help", cwd=tmp_path)

    run(pip, "uninstall", "--yes", "quorumlog-client")
    broken = subprocess.run([program, "outbox", "--help"], capture_output=True, text=True, cwd=tmp_path)
    assert "--force-reinstall" in broken.stderr and "Traceback" not in broken.stderr
    run(pip, "install", "--force-reinstall", "--no-deps", wheels[0])
    run(python, "-c", imports, cwd=tmp_path)

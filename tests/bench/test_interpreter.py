"""Systems written in Python are compared only if they run on the same interpreter binary as quorumlog."""

import shlex
import sys
import venv
from pathlib import Path

import pytest

from bench import coordinator
from bench.interpreter import mismatch


def script(path: Path, line: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{line}\n")
    path.chmod(0o755)
    return path


def another_build(path: Path) -> Path:
    """Create a program that says that its binary is not ours."""
    return script(path, "echo /bin/sh")


@pytest.mark.slow
@pytest.mark.parametrize("symlinks", [True, False])
def test_an_environment_created_with_our_interpreter_is_accepted(tmp_path: Path, symlinks: bool) -> None:
    venv.create(tmp_path, symlinks=symlinks)
    assert mismatch(tmp_path / "bin/python") is None


def test_a_wrapper_of_our_interpreter_is_accepted(tmp_path: Path) -> None:
    assert mismatch(script(tmp_path / "shim", f'exec {shlex.quote(sys.executable)} "$@"')) is None


def test_a_program_that_is_not_python_is_refused(tmp_path: Path) -> None:
    assert "not a Python interpreter" in mismatch(script(tmp_path / "other", "exit 0"))
    assert "cannot run" in mismatch(tmp_path / "missing")


@pytest.mark.parametrize("option", ["--dbos", "--base"])
def test_another_build_is_refused_with_the_remedy(
    option: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    python = another_build(tmp_path / ".venv/bin/python")
    (tmp_path / ".venv/bin/quorumlog").touch()
    with pytest.raises(SystemExit):
        coordinator.main([option, str(python if option == "--dbos" else tmp_path)])
    error = capsys.readouterr().err
    assert "runs /bin/sh, but quorumlog runs" in error
    assert f"{sys.executable} -m venv" in error

"""Builds sdists from a copy of the checkout, and wheels from those sdists, which proves them complete."""

import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tools.release import ROOT
from tools.release.commands import run

_NOT_SOURCES = shutil.ignore_patterns(".*", "__pycache__", "build", "dist", "*.egg-info", "*.c", "*.so")


def copy_sources(destination: Path) -> Path:
    """Copy the checkout without the products of earlier builds, which setuptools would pack again."""

    def ignored(directory: str, names: list[str]) -> set[str]:
        return _NOT_SOURCES(directory, names) - {
            ".gitignore",
            ".python-version",
        }  # tests and setup.sh read them

    return shutil.copytree(ROOT, destination, ignore=ignored)


def sdist(project: Path, directory: Path) -> Path:
    with _scratch() as scratch:
        run(sys.executable, "-m", "build", "--sdist", "--outdir", scratch, project, cwd=scratch)
        return _move_only_file(scratch, directory)


def wheel(source: Path, directory: Path, python: Path = Path(sys.executable)) -> Path:
    """Build the wheel of an sdist for an interpreter. The compiler's messages go to a log beside it."""
    # Debug symbols are stripped. The default command of conda's Python would also embed its own path.
    linker = {"LDSHARED": f"{os.environ.get('CC', 'cc')} -shared -s"} if sys.platform == "linux" else {}
    pip = (sys.executable, "-m", "pip", "--python", python)
    with _scratch() as scratch:
        options = ("--verbose", "--no-deps", "--no-cache-dir", "--wheel-dir", scratch)
        output = run(*pip, "wheel", *options, source, variables=linker)
        built = _move_only_file(scratch, directory)
    built.with_suffix(".log").write_text(output)
    return built


def self_contained(built: Path, directory: Path) -> Path:
    """Return a manylinux wheel that also contains the shared libraries that `built` needs."""
    tools = {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}  # for patchelf
    with _scratch() as scratch:
        run(sys.executable, "-m", "auditwheel", "repair", "--wheel-dir", scratch, built, variables=tools)
        return _move_only_file(scratch, directory)


@contextmanager
def _scratch() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as directory:
        yield Path(directory)


def _move_only_file(scratch: Path, directory: Path) -> Path:
    [file] = scratch.iterdir()
    directory.mkdir(parents=True, exist_ok=True)
    return Path(shutil.move(file, directory))

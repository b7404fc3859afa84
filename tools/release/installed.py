"""Installs the wheels as a user without a compiler would, and runs the project's tests on them."""

import os
import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path

from tools.release import LIBRARY
from tools.release.commands import run
from tools.release.contents import names_in
from tools.release.interpreters import Python

SUITES = {
    "the README": ["tests/docs/test_pages.py::test_page[README.md]"],
    "installations": ["tests/release/test_installed.py"],
    "earlier releases": [
        *("tests/compatibility/test_surface.py", "tests/compatibility/test_stored_data.py"),
        *("-k", "not slow or test_a_cluster_resumes"),
    ],
    "the library": ["tests/library", "-m", "not slow"],
}
"""The arguments of pytest for each suite."""

_NO_COMPILER = {"CC": "false", "CXX": "false"}


class Installation:
    """A virtual environment for the wheels, beside a copy of the checkout that lacks their packages.

    The tests run in that copy, so whatever they import or start can only come from the wheels.
    """

    def __init__(self, directory: Path, sources: Path, server: Path, library: Path) -> None:
        self._sources, self._server, self._library = sources, server, library
        self._tree = directory / "tree"
        self._python = directory / "environment/bin/python"

    def install(self, python: Python, extensions: Iterable[str]) -> None:
        """Install both wheels, and only wheels of their dependencies. Then load the compiled modules."""
        shutil.copytree(self._sources, self._tree, ignore=shutil.ignore_patterns("*.egg-info"))
        for package in {Path(name).parts[0] for name in names_in(self._server)}:
            for copy in (self._tree / package, self._tree / LIBRARY / package):
                if copy.exists():
                    shutil.rmtree(copy)
        run(python.executable, "-m", "venv", self._python.parents[1])
        self._pip_install("--only-binary", ":all:", self._server, self._library)
        run(self._python, "-c", f"import {', '.join(extensions)}", cwd=self._tree)

    def install_test_tools(self) -> None:
        self._pip_install(f"{self._server}[dev]")

    def test(self, arguments: Sequence[str]) -> None:
        variables = {
            "PATH": f"{self._python.parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(self._tree),  # for the programs in tests/
            "QUORUMLOG_TEST_WHEELS": f"{self._server}{os.pathsep}{self._library}",
            "CI": "",  # a test may be skipped, such as one whose database is not installed
        }
        pytest = (self._python, "-m", "pytest", "--quiet")
        run(*pytest, *arguments, variables=variables | _NO_COMPILER, cwd=self._tree, is_shown=True)

    def _pip_install(self, *arguments: str | Path) -> None:
        options = ("--no-compile", "--constraint", self._tree / "constraints.txt")
        run(self._python, "-m", "pip", "install", *options, *arguments, variables=_NO_COMPILER)

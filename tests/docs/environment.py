"""A virtual environment that has only what a user would have installed.

Installing means linking the files of a distribution from the development environment. That needs no network,
and takes milliseconds.
"""

import sys
import sysconfig
import tomllib
import venv
from collections.abc import Iterable, Iterator
from functools import cache
from importlib import metadata
from pathlib import Path, PurePath

from packaging.requirements import Requirement

from tests.support import ROOT
from tests.support.distributions import needed_distributions

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
RUNTIME: list[str] = PROJECT["dependencies"]
SOURCE_DIRECTORIES = (".", "packages/client")
"""What setup.sh puts on Python's path."""

_SCRIPT = """\
#!/bin/sh
exec "{python}" -P -c 'import sys, {module}; sys.argv[0] = "{name}"; sys.exit({module}.{function}())' "$@"
"""


class Environment:
    """`.venv` in a copy of the source tree, as `./cluster.sh start` installs it."""

    def __init__(self, clone: Path) -> None:
        self.directory = clone / ".venv"
        venv.create(self.directory, symlinks=True)
        self._packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(self.directory)}))
        (self._packages / "sources.pth").write_text("\n".join(str(clone / d) for d in SOURCE_DIRECTORIES))
        self._installed: set[str] = set()
        # Of an editable installation this leaves the metadata, and of a wheel everything.
        self._link_distribution(PROJECT["name"], without=(".pth",))
        for name, target in PROJECT["scripts"].items():
            self._add_script(name, *target.split(":"))
        self.install(RUNTIME)

    def install(self, arguments: Iterable[str]) -> None:
        """Do what `pip install` does with these arguments."""
        for name in distributions_for(arguments) - self._installed:
            self._installed.add(name)
            self._link_distribution(name)
            for script in metadata.distribution(name).entry_points.select(group="console_scripts"):
                self._add_script(script.name, script.module, script.attr)

    def _link_distribution(self, name: str, without: tuple[str, ...] = ()) -> None:
        source = Path(sysconfig.get_path("purelib"))
        for path in _own_paths(name):
            if path.suffix not in without:
                (self._packages / path).parent.mkdir(exist_ok=True)
                (self._packages / path).symlink_to(source / path)

    def _add_script(self, name: str, module: str, function: str) -> None:
        script = self.directory / "bin" / name
        python = script.with_name("python")
        script.write_text(_SCRIPT.format(python=python, name=name, module=module, function=function))
        script.chmod(0o755)


def distributions_for(arguments: Iterable[str]) -> set[str]:
    """Return the third-party distributions that `pip install` would install for these arguments."""
    return needed_distributions(each for argument in arguments for each in _requirements(argument))


@cache
def importable_modules(*arguments: str) -> set[str]:
    """Return the top-level modules of an environment after `pip install` with these arguments."""
    packages = (path for each in SOURCE_DIRECTORIES for path in (ROOT / each).glob("*/__init__.py"))
    ours = {path.parent.name for path in packages} - {"tests"}
    paths = (path for name in distributions_for([*RUNTIME, *arguments]) for path in _own_paths(name))
    return {*sys.stdlib_module_names, *ours, *(path.parts[0].partition(".")[0] for path in paths)}


def _requirements(argument: str) -> Iterator[str]:
    """Yield the argument itself or, for a path like `./packages/client[kafka]`, its dependencies."""
    if not argument.startswith("."):
        assert not Requirement(argument).name.startswith(PROJECT["name"]), f"{argument} is not published"
        yield argument
        return
    path, _, extras = argument.removesuffix("]").partition("[")
    project = tomllib.loads((ROOT / path / "pyproject.toml").read_text("utf-8"))["project"]
    yield from project["dependencies"]
    for extra in filter(None, extras.split(",")):
        yield from project["optional-dependencies"][extra]


@cache
def _own_paths(name: str) -> set[PurePath]:
    """Return the files and directories of a distribution in site-packages.

    Distributions can share a namespace package, such as `google`, so for those this returns the entries.
    """
    [distribution] = metadata.distributions(name=name, path=[sysconfig.get_path("purelib")])
    files = {line.rsplit(",", 2)[0] for line in str(distribution.read_text("RECORD")).splitlines()}
    paths = set()
    for file in files:
        top, *below = file.split("/")
        if top not in ("..", "__pycache__"):
            is_namespace = top.isidentifier() and f"{top}/__init__.py" not in files
            paths.add(PurePath(top, *below[: int(is_namespace)]))
    return paths

"""Finds the interpreters for which wheels are built."""

import re
import shutil
from pathlib import Path
from typing import NamedTuple

from tools.release import ReleaseError
from tools.release.commands import run

_VERSION = re.compile(r"3\.\d+")


class Python(NamedTuple):
    version: str
    """Major and minor, as in "3.14"."""
    executable: Path


def supported_versions(classifiers: list[str]) -> list[str]:
    """Return the versions of Python that a distribution claims to support, oldest first."""
    versions = filter(_VERSION.fullmatch, (each.rpartition(" :: ")[2] for each in classifiers))
    return sorted(versions, key=lambda version: int(version.partition(".")[2]))


def find(name: str, supported: list[str], directory: Path) -> Python:
    """Return the interpreter with this name or path. A bare version is installed below `directory`."""
    if _VERSION.fullmatch(name):
        _require_supported(name, supported)
        return Python(name, _install(name, directory / f"conda-{name}"))
    executable = shutil.which(name)
    if executable is None:
        raise ReleaseError(f"--python {name} is neither a version, such as {supported[-1]}, nor a program")
    version = run(executable, "-c", "import sys; print('%d.%d' % sys.version_info[:2])").strip()
    _require_supported(version, supported)
    return Python(version, Path(executable).absolute())


def _require_supported(version: str, supported: list[str]) -> None:
    if version not in supported:
        raise ReleaseError(f"pyproject.toml supports Python {', '.join(supported)}, but not {version!r}")


def _install(version: str, prefix: Path) -> Path:
    if shutil.which("micromamba") is None:
        raise ReleaseError(
            f"micromamba is needed to install Python {version}. Put it on your PATH, or name an interpreter "
            f"of your own, as in --python python{version}"
        )
    channel = ("--no-rc", "--override-channels", "--channel", "conda-forge")
    run("micromamba", "create", "--yes", "--prefix", prefix, *channel, f"python={version}")
    return prefix / "bin/python"

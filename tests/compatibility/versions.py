"""The version of the two distributions. Between releases it is a development version of the next one."""

import re
import tomllib
from pathlib import Path

from packaging.version import Version

PROJECTS = ("pyproject.toml", "packages/client/pyproject.toml")
RELEASE_MODULES = ("raft/release.py", "packages/client/quorumlog/_protocol/release.py")
"""Each has the minor version as the constant `RELEASE`, which processes tell each other."""


def version_of(project: Path) -> Version:
    return Version(tomllib.loads(project.read_text("utf-8"))["project"]["version"])


def begin_next_version(root: Path, released: Version) -> str:
    """Raise the version of both distributions and their `RELEASE`, and return the version. Otherwise pip
    would take later code for the release, and not upgrade to it."""
    following = f"{released.major}.{released.minor + 1}.0.dev0"
    for project in PROJECTS:
        _assign(root / project, "version", f'"{following}"')
    for module in RELEASE_MODULES:
        _assign(root / module, "RELEASE: Final", str(released.minor + 1))
    return following


def _assign(path: Path, name: str, value: str) -> None:
    text, count = re.subn(rf"(?m)^{name} = \S+", f"{name} = {value}", path.read_text("utf-8"), count=1)
    assert count, f"{path} does not assign {name}"
    path.write_text(text, "utf-8")

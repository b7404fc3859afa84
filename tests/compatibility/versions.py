"""The version of the two distributions. Between releases it is a development version of the next one."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from packaging.version import Version

PROJECTS = ("pyproject.toml", "packages/client/pyproject.toml")


def version_of(project: Path) -> Version:
    return Version(tomllib.loads(project.read_text("utf-8"))["project"]["version"])


def begin_next_version(root: Path, released: Version) -> str:
    """Raise the version of both distributions, and return it. Otherwise pip would take later code for the
    release, and not upgrade to it."""
    following = f"{released.major}.{released.minor + 1}.0.dev0"
    for path in (root / project for project in PROJECTS):
        text = re.sub(r'(?m)^version = "[^"]*"', f'version = "{following}"', path.read_text("utf-8"), count=1)
        path.write_text(text, "utf-8")
    return following

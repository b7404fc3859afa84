"""Builds earlier releases with their compiled modules, as users have them, and caches the builds."""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path

from release import ReleaseError
from release.commands import run
from tests.support import ROOT
from tests.support.releases import Release

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "quorumlog-releases"


def built(release: Release) -> Path:
    """Return a directory with the packages of a release. Its dependencies are those of this environment."""
    cached = CACHE / f"{release.commit}-{sys.implementation.cache_tag}"
    if cached.exists():
        return cached
    print(f"Building {release} in {cached}", flush=True)
    CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as work:
        source, packages = Path(work, "source"), Path(work, "packages")
        run("git", "archive", "--prefix=source/", f"--output={source}.tar", release.commit, cwd=ROOT)
        run("tar", "-x", "-f", f"{source}.tar", "-C", work)
        install = sys.executable, "-m", "pip", "install", "--no-deps", "--target", packages, source
        run(*install, variables={"CFLAGS": "-O0"})  # optimizing would take longer than all programs
        for module in source.glob("*/*.pyx"):  # they are optional, so pip succeeds without them
            if not any(packages.glob(f"{module.parent.name}/{module.stem}.*.so")):
                raise ReleaseError(
                    f"{module.name} of {release} was not compiled. Install a C compiler and nghttp2's headers"
                )
        packages.rename(cached)
    return cached

"""Builds a release with its compiled modules, as users have it, and caches the build."""

import fcntl
import os
import sys
import tempfile
from pathlib import Path

from tests.support import ROOT
from tools.release import ReleaseError
from tools.release.commands import run

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "quorumlog-releases"


def built(commit: str) -> Path:
    """Return a directory with the packages of a commit. Its dependencies are those of this environment."""
    cached = CACHE / f"{commit}-{sys.implementation.cache_tag}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # tests in other processes wait for this build
        if not cached.exists():
            _build(commit, cached)
    return cached


def _build(commit: str, target: Path) -> None:
    print(f"Building {commit} in {target}", flush=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as work:
        source, packages = Path(work, "source"), Path(work, "packages")
        run("git", "archive", "--prefix=source/", f"--output={source}.tar", commit, cwd=ROOT)
        run("tar", "-x", "-f", f"{source}.tar", "-C", work)
        modules = [path.relative_to(source) for path in source.rglob("*.pyx")]
        run(sys.executable, "-m", "pip", "install", "--no-deps", "--target", packages, source)
        for module in modules:  # they are optional, so pip succeeds without them
            if not any(packages.glob(f"{module.with_suffix('')}.*.so")):
                raise ReleaseError(
                    f"{module} of {commit} was not compiled. Install a C compiler and nghttp2's headers"
                )
        packages.rename(target)

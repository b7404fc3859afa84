"""Handles application modules that shadow our packages, such as a user's own `coordinator.py`.

A test process imports neither `coordinator` nor `raft`, so the application may use those names there. Nodes
need all our packages, so their path excludes the working directory (`python -P`) and any PYTHONPATH entry
that shadows a package.
"""

import os
from collections.abc import Mapping
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from quorumlog_cli.cluster.node import ClusterError

CLIENT_PACKAGES: Final = ("kvstore", "ngrpc")
SERVER_PACKAGES: Final = (*CLIENT_PACKAGES, "coordinator", "raft")
"""The server's packages whose names do not start with "quorumlog"."""


def without_shadowing_paths(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment without the PYTHONPATH entries that shadow a server package."""
    result = dict(environ)
    if paths := result.pop("PYTHONPATH", ""):
        if kept := [path for path in map(os.path.abspath, paths.split(os.pathsep)) if not _shadows(path)]:
            result["PYTHONPATH"] = os.pathsep.join(kept)
    return result


def check_client_is_importable() -> None:
    """Check that no module shadows a package of the store's client. Raises ClusterError."""
    for name in CLIENT_PACKAGES:
        if file := _shadowing_file(find_spec(name)):
            raise ClusterError(
                f"{file} shadows quorumlog's package {name}, which the test cluster and its clients need. "
                "Rename it, or move it into a package of your application"
            )


def _shadows(path: str) -> bool:
    return any(_shadowing_file(PathFinder.find_spec(name, [path])) for name in SERVER_PACKAGES)


def _shadowing_file(spec: ModuleSpec | None) -> str | None:
    """Return the path of a module if it shadows one of our packages, or None if it is quorumlog's own. A
    namespace package (a directory without `__init__.py`) shadows nothing."""
    if spec is None or spec.origin is None:
        return None
    file = Path(spec.origin)
    is_ours = file.stem == "__init__" and file.parent.with_name("quorumlog_server").is_dir()
    return None if is_ours else spec.origin

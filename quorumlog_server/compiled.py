"""Detects missing compiled modules, and advises the user on how to build them.

Installation succeeds without them, and pip and uv hide compiler failures. A member therefore reports them in
its log and metrics, where `quorumlog cluster start` and `quorumlog doctor` look.

In a clone, the usual cause is a `git pull` that added or changed a module. The remedy there is setup.sh,
which cluster.sh runs too. No `quorumlog` command compiles anything.
"""

import shlex
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from quorumlog_server.build_tools import install_advice
from quorumlog_server.source_tree import SOURCE_TREE, setup_script

MISSING_METRIC: Final = "quorumlog_compiled_modules_missing"

CONSEQUENCE: Final = "compiled modules are missing, so requests can use many times more CPU"
_REINSTALL: Final = "Then reinstall quorumlog from its source, and restart."
_MANUAL: Final = "See `quorumlog manual install`."


def general_remedy() -> str:
    """Return the remedy for a member on any machine."""
    install = (
        "a C compiler and the headers of Python and nghttp2 (Debian: gcc libc6-dev libnghttp2-dev; "
        f"Homebrew: libnghttp2). {_REINSTALL}"
    )
    if SOURCE_TREE is None:
        return f"Install {install}"
    return f"If the member runs from this clone, {_setup_steps(SOURCE_TREE)}. Otherwise install {install}"


def local_remedy(steps_in_clone: str = "") -> str:
    """Return the remedy for this installation. `steps_in_clone` replaces "run setup.sh, and restart"."""
    if SOURCE_TREE is None:
        return f"{install_advice()} {_REINSTALL} {_MANUAL}"
    steps = steps_in_clone or _setup_steps(SOURCE_TREE)
    if _has_setup_failed(SOURCE_TREE):
        return f"{install_advice()} Then {steps}. {_MANUAL}"
    return f"To build the compiled modules, {steps}. {_MANUAL}"


def _setup_steps(clone: Path) -> str:
    venv = clone / ".venv"  # setup.sh compiles for this venv's Python
    program = "" if Path(sys.prefix) == venv else f" with `{_quoted(venv / 'bin/quorumlog')}`"
    return f"run `{_quoted(setup_script(clone))}`, and restart{program}"


def _has_setup_failed(clone: Path) -> bool:
    """Return whether setup.sh recorded that it could not compile a module."""
    return any(b"\nuncompiled " in facts.read_bytes() for facts in clone.glob(".venv/installed-*"))


def _quoted(path: Path) -> str:
    return shlex.quote(str(path))


def missing_modules() -> Mapping[str, str]:
    """Return the name of each compiled module that this member could not load, with the reason."""
    from ngrpc import WHY_GRPCIO, extensions  # imported late: commands need only the texts above

    return ({} if WHY_GRPCIO is None else {"ngrpc._http2": WHY_GRPCIO}) | extensions.unavailable

"""Which compiled modules this process lacks, and what to tell the user about that.

An installation succeeds without them, and pip and uv do not show that the compiler has failed. So a member
reports it in its log and its metrics, where `quorumlog cluster start` and `quorumlog doctor` find it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from quorumlog_server.build_tools import install_advice

MISSING_METRIC: Final = "quorumlog_compiled_modules_missing"

CONSEQUENCE: Final = "compiled modules are missing, so requests can take many times the CPU time"
_REINSTALL: Final = "Then reinstall quorumlog from its source, and restart."
REMEDY: Final = (
    "Install a C compiler and the headers of Python and nghttp2 (Debian: gcc python3-dev libnghttp2-dev; "
    f"Homebrew: libnghttp2). {_REINSTALL}"
)
"""For a member on any machine."""


def local_remedy() -> str:
    """Return the remedy for this machine, with the command of its package manager."""
    return f"{install_advice()} {_REINSTALL} See `quorumlog manual install`."


def missing_modules() -> Mapping[str, str]:
    """Return the name of each compiled module that this member could not load, with the reason."""
    from ngrpc import WHY_GRPCIO, extensions  # imported late: commands need only the texts above

    return ({} if WHY_GRPCIO is None else {"ngrpc._http2": WHY_GRPCIO}) | extensions.unavailable

"""Which compiled modules this process lacks, and what to tell the user about that.

An installation succeeds without them, and pip and uv do not show that the compiler has failed. So a member
reports it in its log and its metrics, where `quorumlog cluster start` and `quorumlog doctor` find it.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from importlib import import_module
from typing import Final

MODULES: Final = (
    "raft._file_writer",
    "raft._flat",
    "kvstore._apply",
    "kvstore._gather",
    "kvstore._known_keys",
)
"""The compiled modules, except ngrpc._http2: `ngrpc.WHY_GRPCIO` says whether that one is in use."""

MISSING_METRIC: Final = "quorumlog_compiled_modules_missing"

CONSEQUENCE: Final = "compiled modules are missing, so requests can take many times the CPU time"
REMEDY: Final = (
    "Install a C compiler and the headers of Python and nghttp2 (Debian: gcc python3-dev libnghttp2-dev; "
    "Homebrew: libnghttp2). Then reinstall quorumlog from its source, and restart."
)


@cache
def missing_modules() -> Mapping[str, str]:
    """Return the name of each compiled module that is not in use, with the reason."""
    import ngrpc  # imported late: commands need only the texts above

    missing = {} if ngrpc.WHY_GRPCIO is None else {"ngrpc._http2": ngrpc.WHY_GRPCIO}
    for name in MODULES:
        try:
            import_module(name)
        except ModuleNotFoundError:
            missing[name] = "it was not compiled"
        except ImportError as error:
            missing[name] = str(error)
    return missing

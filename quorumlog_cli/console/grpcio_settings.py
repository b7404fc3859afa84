"""The settings of grpcio in the process of a command. A program that imports our packages keeps its own."""

from __future__ import annotations

import os


def configure_grpcio(*, imports_user_code: bool = False) -> None:
    """Call this before grpcio is imported. What the user has set stays."""
    # gRPC writes its own lines to standard error whenever a connection ends. Whatever matters is an exception
    # as well, and we report that ourselves.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    # On macOS `subprocess` forks, and grpcio's fork handlers can abort the child before its exec
    # (grpc/grpc#43062). Our own code never uses grpcio in a forked child, but a user's may. `putenv` leaves
    # `os.environ` unchanged, so the users' programs that `lock` and `watch` run do not inherit the setting.
    if not imports_user_code and "GRPC_ENABLE_FORK_SUPPORT" not in os.environ:
        os.putenv("GRPC_ENABLE_FORK_SUPPORT", "0")

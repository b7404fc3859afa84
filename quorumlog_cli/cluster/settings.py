"""Where a local cluster is: its directory and ports, from the environment."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from quorumlog_cli.cluster.numbering import COORDINATOR_PORT_VARIABLE, PORT_VARIABLE, chosen_port
from quorumlog_cli.console.exits import UsageError
from quorumlog_server.environment import given, plain_setting, unexpanded_directory
from quorumlog_server.source_tree import SOURCE_TREE

PROGRAM: Final = "./cluster.sh" if SOURCE_TREE else "quorumlog cluster"
"""The command that reports tell their readers to type."""


class Settings(NamedTuple):
    directory: Path
    port: int | None = None
    """The first client port, if the user chose one."""
    coordinator_port: int | None = None
    program: str = "quorumlog cluster"
    """The command as the user typed it, for hints in messages."""
    warnings: tuple[str, ...] = ()


def settings_of(environ: Mapping[str, str], program: str) -> Settings:
    """Raises UsageError."""
    directory = plain_setting(environ, "QUORUMLOG_CLUSTER_DIR")
    return Settings(
        Path(os.path.abspath(directory)) if directory else default_directory(environ),
        chosen_port(environ, PORT_VARIABLE),
        chosen_port(environ, COORDINATOR_PORT_VARIABLE),
        program,
        tuple(unexpanded_directory("QUORUMLOG_CLUSTER_DIR", directory or "")),
    )


def default_directory(environ: Mapping[str, str], source_tree: Path | None = SOURCE_TREE) -> Path:
    """Return `.cluster` in a source tree, as cluster.sh does, and otherwise a directory of the user's.
    Raises UsageError if the user has no home."""
    if source_tree is not None:
        return source_tree / ".cluster"
    state = given(environ, "XDG_STATE_HOME")
    if state is None or not os.path.isabs(state):  # the XDG specification ignores relative paths
        state = os.path.expanduser("~/.local/state")
    if not os.path.isabs(state):
        raise UsageError("there is no home directory: choose a directory with QUORUMLOG_CLUSTER_DIR")
    return Path(state, "quorumlog", "cluster")

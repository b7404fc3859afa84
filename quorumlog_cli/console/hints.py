"""Spells the commands in hints so that the user can paste them, even if `quorumlog` is not on the PATH."""

import os
import re
import sys
from contextlib import suppress
from contextvars import ContextVar
from typing import Final

from quorumlog_cli.console.command_names import COMMAND_NAMES

CLUSTER_PROGRAM: Final[ContextVar[str | None]] = ContextVar("cluster_program", default=None)
"""How the user has called `quorumlog cluster`, while its `ctl` runs. Hints then address the same cluster."""

_HINT: Final = (
    rf"(?:(?<=`)|(?<=: )|(?<=try '))quorumlog (?:(cluster )|(?=(?:--help|{'|'.join(COMMAND_NAMES)})\b))"
)
"""Where a message names a command: after a backtick, a colon, or "try"."""


def pasteable(text: str) -> str:
    """Return a message of ours, with each `quorumlog COMMAND` in it as the user must type it."""

    def spell(hint: re.Match[str]) -> str:
        if cluster := CLUSTER_PROGRAM.get():
            return f"{cluster} " if hint[1] else f"{cluster} ctl "
        return f"{program()} {hint[1] or ''}"

    return re.sub(_HINT, spell, text)


def program() -> str:
    """Return the command that runs `quorumlog` in the user's shell."""
    if any(os.access(os.path.join(directory, "quorumlog"), os.X_OK) for directory in os.get_exec_path()):
        return "quorumlog"
    script = os.path.join(os.path.dirname(sys.executable), "quorumlog")
    return shell_path(script) if os.path.isfile(script) else f"{shell_path(sys.executable)} -m quorumlog"


def shell_path(path: str | os.PathLike[str]) -> str:
    """Return an absolute path as a word for the shell: relative, if it is below the current directory."""
    import shlex

    text = os.fspath(path)
    with suppress(OSError):  # the current directory may be gone
        if (below := text.removeprefix(os.getcwd() + os.sep)) != text:
            text = below if os.sep in below else f".{os.sep}{below}"
    return shlex.quote(text)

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

_COMMAND: Final = rf"quorumlog (?:(cluster) |(?=(?:--help|{'|'.join(COMMAND_NAMES)})\b))"


def pasteable(message: str) -> str:
    """Respell the commands that a message quotes. The rest stays, since it may be the user's own text."""
    return re.sub(rf"(?:(?<=`)|(?<=\(try ')){_COMMAND}", _spell, message)


def pasteable_advice(advice: str) -> str:
    """Respell all commands in a text that is entirely ours."""
    return re.sub(rf"(?<![^` ]){_COMMAND}", _spell, advice)


def _spell(command: re.Match[str]) -> str:
    if command[1]:
        return f"{CLUSTER_PROGRAM.get() or f'{program()} cluster'} "
    return f"{client_program()} "


def client_program() -> str:
    """Return the command that sends requests to the same cluster as the running command."""
    return f"{cluster} ctl" if (cluster := CLUSTER_PROGRAM.get()) else program()


def program() -> str:
    """Return the command that runs this installation of `quorumlog` in the user's shell."""
    script = os.path.join(os.path.dirname(sys.executable), "quorumlog")
    candidates = (os.path.join(directory, "quorumlog") for directory in os.get_exec_path())
    found = next((path for path in candidates if os.path.isfile(path)), None)
    if os.path.isfile(script):
        return "quorumlog" if found and os.path.samefile(found, script) else shell_path(script)
    return "quorumlog" if found else f"{shell_path(sys.executable)} -m quorumlog"


def shell_path(path: str | os.PathLike[str]) -> str:
    """Return an absolute path as a word for the shell: relative, if it is below the current directory."""
    import shlex

    text = os.fspath(path)
    with suppress(OSError):  # the current directory may be gone
        if (below := text.removeprefix(os.getcwd() + os.sep)) != text:
            text = below if os.sep in below else f".{os.sep}{below}"
    return shlex.quote(text)

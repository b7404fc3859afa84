"""Checks what a kill in the middle of `apply` or `flush` would leave in a machine's directory.

One machine applies a prefix of the log. Python modifies files only through C functions, so a profiler hook
inspects the directory after each C call, and records every new state. A machine is then started from each
recorded state, and must match the reference for the rest of the log.
"""

import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from types import FrameType
from typing import Final

from raft.replicas.machine import ReadyMadeMachine
from raft.runtime.state_machine import StateMachine, finish_write
from raft.testing.checkers.invariants import Violation
from raft.testing.reference import Digest, Factory, apply_entry, make_machine, state_of
from raft.testing.second_process import Applied, describe

ENTRIES_MAX: Final = 30
ENTRIES_PER_FLUSH: Final = 10

READ_BYTES_MAX: Final = 128 * 1024 * 1024
"""The search stops after reading this many bytes, which bounds its time and memory."""
FILE_OVERHEAD_BYTES: Final = 4096

_IN_MEMORY: Final = (str, bytes, bytearray, int, list, dict, set)
"""Types whose methods never modify files."""

type _Content = tuple[tuple[Path, bytes | None], ...]
"""Relative paths with their data, which is None for a directory. Parents come first."""


class _Recorder:
    """A profiler hook that records each distinct state of a directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._read_bytes = 0
        self.contents: dict[_Content, str] = {}
        """Each observed directory state, and the line of code at which it was first seen."""

    def __call__(self, frame: FrameType, event: str, function: object) -> None:
        if event != "c_return" or self._read_bytes > READ_BYTES_MAX:
            return
        if isinstance(getattr(function, "__self__", None), _IN_MEMORY) or function in (len, isinstance):
            return
        try:
            content = self._read()
            # Read twice, since one of the machine's background threads may have been writing.
            if content and content not in self.contents and content == self._read():
                self.contents[content] = _user_code_line(frame)
        except FileNotFoundError:
            return  # a background thread removed a file

    def _read(self) -> _Content:
        paths = sorted(self._directory.rglob("*"))
        self._read_bytes += sum(path.stat().st_size for path in paths) + FILE_OVERHEAD_BYTES * (
            len(paths) + 1
        )
        if self._read_bytes > READ_BYTES_MAX:
            return ()
        return tuple(
            (path.relative_to(self._directory), path.read_bytes() if path.is_file() else None)
            for path in paths
        )


def _user_code_line(frame: FrameType) -> str:
    """Return the innermost line of the stack that is outside the standard library."""
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in sys.stdlib_module_names:
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


def check_crash_points(factory: Factory, digest: Digest | None, log: Sequence[Applied], root: Path) -> None:
    """Restart a machine from each crash point, in new directories under `root`. Raises Violation."""
    log = log[:ENTRIES_MAX]
    for number, (content, line) in enumerate(_record(factory, log, root / "killed").items()):
        directory = root / f"killed-{number}"
        directory.mkdir()
        for path, data in content:
            if data is None:
                (directory / path).mkdir()
            else:
                (directory / path).write_bytes(data)
        try:
            with closing(make_machine(factory, directory)) as machine:
                mismatch = None if getattr(machine, "is_lost", False) else _resume(machine, digest, log)
        except Exception as error:
            raise Violation(
                "writes_are_atomic", f"after a kill at {line}, a restart raises {error!r}"
            ) from error
        if mismatch:
            raise Violation("writes_are_atomic", f"after a kill at {line} and a restart, {mismatch}")


def _record(factory: Factory, log: Sequence[Applied], directory: Path) -> dict[_Content, str]:
    directory.mkdir()
    recorder = _Recorder(directory)
    with closing(make_machine(factory, directory)) as machine:
        # No user code writes a ready-made machine's files. An active profiler could not be restored.
        if ReadyMadeMachine in type(machine).__bases__ or sys.getprofile() is not None:
            return {}
        sys.setprofile(recorder)
        try:
            for entry in log:
                _apply(machine, entry)
                if entry.index % ENTRIES_PER_FLUSH == 0:
                    finish_write(machine)
                    machine.flush()
        finally:
            sys.setprofile(None)
    return recorder.contents


def _resume(machine: StateMachine, digest: Digest | None, log: Sequence[Applied]) -> str | None:
    """Apply the rest of the log. Return the first difference from the reference, if there is one."""
    for entry in log[machine.applied_index :]:
        if (result := _apply(machine, entry)) != entry.result:
            return f"the result at {entry.index} is {result}, but the log gives {entry.result}"
        if (state := describe(state_of(machine, digest))) != entry.state:
            return f"the state at {entry.index} is {state}, but the log gives {entry.state}"
    return None


def _apply(machine: StateMachine, entry: Applied) -> str:
    command = None if entry.command is None else bytes.fromhex(entry.command)
    results = apply_entry(machine, entry.index, entry.term, command)
    return describe(results[0]) if results else ""

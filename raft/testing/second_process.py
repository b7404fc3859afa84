"""Replays the committed log of simulated runs in a separate process, to detect nondeterminism.

All nodes of a simulated cluster share one Python process, so they agree on things that differ between the
members of a real cluster: the iteration order of a set of strings, the date, and object addresses. All of
these differ in the second process, yet every result and state must still be the same.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import fields, is_dataclass
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple

from raft.core.types import LogIndex, Term
from raft.testing import functions
from raft.testing.reference import Digest, Factory, apply_entry, make_machine, state_of

TIMEOUT_S: Final = 600.0
"""The replay timeout, which is generous even on a busy machine."""

TEXT_CHARS_MAX: Final = 200
"""Longer descriptions are truncated, and end with a hash of the full text."""

STABLE_REPR_MODULES: Final = frozenset({"builtins", "datetime", "decimal", "fractions", "uuid"})
"""Modules whose types give equal values the same repr in every process."""

DAY_S: Final = 24 * 60 * 60


class Applied(NamedTuple):
    """A log entry, with the result and the state that it produced in the first process."""

    index: LogIndex  # type: ignore[assignment] # shadows tuple.index
    term: Term
    command: str | None
    """The command in hex, or None for an internal entry."""
    result: str
    state: str


class Difference(NamedTuple):
    seed: int
    kind: str
    """Either "results" or "state"."""
    index: LogIndex  # type: ignore[assignment] # shadows tuple.index
    first: str
    second: str


class ReplayUnavailable(Exception):
    """The second process could not run the replay. The message gives the reason."""


is_replay_process = False


def describe(value: object) -> str:
    """Return a description that is identical for equal values in any process."""
    text = _text(value)
    if len(text) > TEXT_CHARS_MAX:
        return f"{text[:TEXT_CHARS_MAX]}... ({sha256(text.encode(errors='replace')).hexdigest()[:16]})"
    return text


def _text(value: object) -> str:
    kind = type(value)
    if isinstance(value, set | frozenset):
        return f"{{{', '.join(sorted(map(_text, value)))}}}"
    if isinstance(value, dict):
        return f"{{{', '.join(sorted(f'{_text(key)}: {_text(item)}' for key, item in value.items()))}}}"
    if isinstance(value, tuple):
        return f"({', '.join(map(_text, value))})"
    if isinstance(value, list):
        return f"[{', '.join(map(_text, value))}]"
    if isinstance(value, BaseException):
        return f"{kind.__name__}{_text(value.args)}"
    if is_dataclass(value):
        return f"{kind.__name__}{_text({field.name: getattr(value, field.name) for field in fields(value)})}"
    if kind.__module__ in STABLE_REPR_MODULES and kind.__repr__ is not object.__repr__:
        return repr(value)
    return kind.__name__  # its repr may contain an address


def repeat(factory: Factory, digest: Digest | None, runs: dict[int, list[Applied]]) -> Difference | None:
    """Replay the logs in `runs`, keyed by seed, in a second process. Return the first difference.
    Raises ReplayUnavailable."""
    try:
        job = {"factory": functions.serialize(factory), "digest": functions.serialize(digest), "runs": runs}
    except functions.NotSerializable as error:
        raise ReplayUnavailable(str(error)) from None
    except RecursionError, ValueError:
        raise ReplayUnavailable("it uses objects that refer to each other") from None
    with tempfile.TemporaryDirectory(prefix="raft-check-") as directory:
        Path(directory, "order.json").write_text(json.dumps(job))
        code = "from raft.testing.second_process import main; main()"
        try:
            process = subprocess.run(
                [sys.executable, "-c", code, directory],
                env=_environment(),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                timeout=TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise ReplayUnavailable(f"it took longer than {TIMEOUT_S:g} s") from None
        if process.returncode:
            lines = process.stderr.decode(errors="replace").strip().splitlines()
            raise ReplayUnavailable(lines[-1] if lines else f"it exited with status {process.returncode}")
        difference = json.loads(Path(directory, "difference.json").read_text())
    return Difference(*difference) if difference else None


def _environment() -> dict[str, str]:
    """Return an environment that differs from this process's as much as possible."""
    is_east = time.localtime().tm_gmtoff > 0
    return {
        **os.environ,
        "PYTHONPATH": os.pathsep.join(path or os.getcwd() for path in sys.path),
        "PYTHONHASHSEED": "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1",
        "PYTHONUTF8": "1",  # the locale changes how strings are sorted, not how files are read
        "LC_ALL": "C",
        "TZ": "YESTERDAY+24:59" if is_east else "TOMORROW-24:59",
    }


# In the second process


def main() -> None:
    global is_replay_process
    is_replay_process = True
    directory = Path(sys.argv.pop())
    job = json.loads((directory / "order.json").read_text())
    _move_clock()
    factory, digest = functions.deserialize(job["factory"]), functions.deserialize(job["digest"])
    difference = None
    for seed, entries in job["runs"].items():
        (directory / seed).mkdir()
        mismatch = _first_difference(
            factory, digest, directory / seed, [Applied(*entry) for entry in entries]
        )
        if mismatch is not None:
            difference = [int(seed), *mismatch]
            break
    (directory / "difference.json").write_text(json.dumps(difference))


def _move_clock() -> None:
    """Shift `time.time` to another day. The time zone does the same for local times."""
    now, now_ns = time.time, time.time_ns
    time.time = lambda: now() + 400 * DAY_S
    time.time_ns = lambda: now_ns() + 400 * DAY_S * 1_000_000_000


def _first_difference(
    factory: Factory,
    digest: Digest | None,
    directory: Path,
    entries: Sequence[Applied],
) -> tuple[str, int, str, str] | None:
    machine = make_machine(factory, directory)
    for index, term, command, result, state in entries:
        try:
            results = apply_entry(machine, index, term, None if command is None else bytes.fromhex(command))
        except Exception as error:
            return "results", index, result, f"a raised exception: {describe(error)}"
        if (actual := describe(results[0]) if results else "") != result:
            return "results", index, result, actual
        if (actual := describe(state_of(machine, digest))) != state:
            return "state", index, state, actual
    machine.close()
    return None

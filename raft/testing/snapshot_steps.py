"""Checks what a kill after each step of installing a snapshot would leave in a machine's directory.

One machine applies a prefix of the log, and takes a snapshot. For each step, a lagging machine installs the
snapshot up to that step, and its directory is copied. A machine started from the copy must have the old state
before `commit`, and the new state afterwards. It then installs the snapshot if necessary, and applies the
rest of the log.

State in a database server is not part of the copy, so each step needs its own receiver. The receiver is then
stopped the way a node would stop it, which releases its locks and preserves its state.
"""

import shutil
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, NamedTuple, cast

from raft.core.types import LogIndex
from raft.runtime.state_machine import SnapshotMachine, SnapshotSink, can_snapshot, finish_write
from raft.testing.checkers.invariants import Violation
from raft.testing.reference import Digest, Factory, apply_entry, deep_copy, is_same, make_machine, state_of
from raft.testing.second_process import Applied

ENTRIES_MAX: Final = 40

_STEPS: Final = ("begin_restore", "write", "finish", "commit", "restore")


class _Kill(NamedTuple):
    """The files left by a kill after `step`."""

    step: str
    directory: Path
    indexes: range
    """The applied indexes at which a machine may start from these files."""


def check_snapshot_steps(factory: Factory, digest: Digest | None, log: Sequence[Applied], root: Path) -> None:
    """Restart a machine after each step of an installation, in new directories under `root`. Raises
    Violation, and propagates the machine's exceptions."""
    if log:
        _Installation(factory, digest, log[:ENTRIES_MAX], root).check()


class _Installation:
    """Installs one snapshot repeatedly, and checks a restart after each step."""

    def __init__(self, factory: Factory, digest: Digest | None, log: Sequence[Applied], root: Path) -> None:
        self._factory = factory
        self._digest = digest
        self._log = log
        self._root = root
        # The receiver flushes after a quarter of the log, and gets the snapshot after half of it.
        self._flush_index, self._behind_index = len(log) // 4, len(log) // 2
        self._snapshot_index = len(log) - len(log) // 4
        self._chunks: list[bytes] = []
        self._results: dict[LogIndex, object] = {}
        self._states: dict[LogIndex, object] = {}
        """The sender's results and states, by index."""

    def check(self) -> None:
        with closing(self._open(self._new_directory("sender"))) as sender:
            if not can_snapshot(sender):
                return
            self._send(sender)
        for step in _STEPS:
            if (step != "write" or self._chunks) and (kill := self._receive_until(step)):
                with closing(self._open(kill.directory)) as machine:
                    self._resume(machine, kill)

    def _send(self, sender: SnapshotMachine) -> None:
        self._states[0] = deep_copy(state_of(sender, self._digest))
        for entry in self._log:
            self._results[entry.index] = deep_copy(_apply(sender, entry))
            self._states[entry.index] = deep_copy(state_of(sender, self._digest))
            if entry.index == self._snapshot_index:
                with closing(sender.open_snapshot()) as source:
                    self._chunks = [bytes(chunk.data) for chunk in source.chunks(None) if chunk.data]

    def _receive_until(self, step: str) -> _Kill | None:
        """Run a new receiver through `step`, and return a copy of its files; None if copying fails."""
        directory, when = self._new_directory(f"until-{step}"), "before a snapshot"
        with closing(self._open(directory)) as receiver:
            self._advance(receiver, self._flush_index, when)
            finish_write(receiver)
            indexes = range(receiver.flush(), self._behind_index + 1)
            self._advance(receiver, self._behind_index, when)
            sink = receiver.begin_restore()
            steps = self._install(receiver, sink)
            next(done for done in steps if done == step)
            kill, copy = None, self._root / f"after-{step}"
            if is_committed := step in ("commit", "restore"):
                indexes = range(self._snapshot_index, self._snapshot_index + 1)
            with suppress(shutil.Error):  # one of the machine's background threads removed a file
                shutil.copytree(directory, copy, symlinks=True)
                kill = _Kill(step, copy, indexes)
            if is_committed:
                list(steps)
            else:
                sink.discard()
        return kill

    def _install(self, machine: SnapshotMachine, sink: SnapshotSink) -> Iterator[str]:
        """Install the snapshot through a new `sink`, and yield each step's name when it completes. Only the
        first write counts as a step."""
        yield "begin_restore"
        for number, data in enumerate(self._chunks):
            sink.write(data)
            if number == 0:
                yield "write"
        sink.finish()
        yield "finish"
        sink.commit()
        yield "commit"
        machine.restore(sink, self._snapshot_index)
        if (index := machine.applied_index) != self._snapshot_index:
            raise Violation(
                "restored_index", f"applied index is {index} after restoring snapshot {self._snapshot_index}"
            )
        self._check_state(machine, "after `restore`")
        yield "restore"

    def _resume(self, machine: SnapshotMachine, kill: _Kill) -> None:
        when = f"after a kill that follows a snapshot's `{kill.step}`"
        is_lost, index = getattr(machine, "is_lost", False), machine.applied_index
        if not is_lost:
            if index < kill.indexes.start:
                problem = f"a machine starts at {index}, although {kill.indexes.start} must be durable"
                raise Violation("flushed_state_survives", f"{when}, {problem}")
            if index >= kill.indexes.stop:
                problem = f"a machine starts at {index}, although its log ends at {kill.indexes.stop - 1}"
                raise Violation("state_is_within_log", f"{when}, {problem}")
            self._check_state(machine, when)
            self._advance(machine, self._behind_index, when)
        if is_lost or index < self._snapshot_index:
            list(self._install(machine, machine.begin_restore()))
        self._advance(machine, len(self._log), when)

    def _advance(self, machine: SnapshotMachine, index: LogIndex, when: str) -> None:
        """Apply the log up to `index`, and compare each result and state with the sender's."""
        for entry in self._log[machine.applied_index : index]:
            actual, expected = _apply(machine, entry), self._results[entry.index]
            if not is_same(actual, expected):
                problem = f"the result at {entry.index} is {actual!r}, but the log gives {expected!r}"
                raise Violation("results_follow_the_log", f"{when}, {problem}")
            self._check_state(machine, when)

    def _check_state(self, machine: SnapshotMachine, when: str) -> None:
        index = machine.applied_index
        if (actual := state_of(machine, self._digest)) != self._states[index]:
            problem = f"the state at {index} is {actual!r}, but the log gives {self._states[index]!r}"
            raise Violation("state_follows_the_log", f"{when}, {problem}")

    def _new_directory(self, name: str) -> Path:
        (self._root / name).mkdir()
        return self._root / name

    def _open(self, directory: Path) -> SnapshotMachine:
        return cast(SnapshotMachine, make_machine(self._factory, directory))


def _apply(machine: SnapshotMachine, entry: Applied) -> object:
    """Return the result of the entry's command, or None if it has no command."""
    command = None if entry.command is None else bytes.fromhex(entry.command)
    return next(iter(apply_entry(machine, entry.index, entry.term, command)), None)

"""Reads and replays the log of a stopped member, for disaster recovery.

A member applies only entries that it knows are committed. That is not enough after the permanent loss of a
majority: the rest of the log may have been committed and acknowledged without this member's knowledge.
`replay_log` therefore applies everything. The result is inconsistent with the old cluster, but can seed a new
one.
"""

from collections.abc import Iterator
from itertools import takewhile
from typing import Final, NamedTuple

from raft.common.origin import SWITCH, version_of
from raft.core.errors import StorageError
from raft.core.types import LogIndex, Term
from raft.runtime.log_entries import LogEntry
from raft.runtime.state_check import CheckedMachine
from raft.runtime.state_machine import Command, StateMachine, UnawaitedCommand, VersionedCommand, finish_write
from raft.storage.inspection import Inspection, Verdict
from raft.storage.log_index import TermRuns

BATCH_ENTRIES_MAX: Final = 256
BATCH_BYTES_MAX: Final = 1024 * 1024


def logged_commands(found: Inspection, *, after: LogIndex = 0) -> Iterator[LogEntry]:
    """Yield the log entries after index `after`, in order, skipping overwritten and dropped entries.

    Entries may be uncommitted; `found.hard_state` has the member's last known commit index. Raises OSError,
    and ValueError if the log cannot be scanned completely.
    """
    if found.scan is None:
        raise ValueError(f"the log of {found.path} cannot be read as a whole")
    for info, data in found.entries_with_data(after + 1):
        if info.is_current:
            yield LogEntry(info.index, info.term, info.kind, data)


def _decode_commands(entries: list[LogEntry]) -> Iterator[Command]:
    for entry in entries:
        if (data := entry.command) is not None:
            command, version = UnawaitedCommand(entry.index, entry.term, data), version_of(entry.data)
            yield VersionedCommand.of(command, version) if version else command


class StateLost(StorageError):
    """The state is lost, and the log does not reach back far enough to rebuild it."""


class ReplayedLog(NamedTuple):
    """The result of `replay_log`: which entries the state now contains."""

    last_index: LogIndex
    """The index of the last entry in the state."""
    last_term: Term
    """The term of that entry, or 0 if the log lacks it. Among several members, the most up-to-date log has
    the highest last term, and then the highest last index."""
    committed_index: LogIndex
    """The highest index that the member knew to be committed."""
    has_lost_data: bool = False
    """The log has lost a tail that was once durable: more may have been acknowledged."""

    @property
    def uncommitted(self) -> int:
        """How many entries may never have been committed."""
        return self.last_index - self.committed_index


def replay_log(found: Inspection, machine: StateMachine, *, is_only_committed: bool = False) -> ReplayedLog:
    """Apply the log entries that follow the state of `machine`, and flush it. Blocking. With
    `is_only_committed`, skip entries that the member did not know to be committed.

    `found` comes from `inspect_directory("data/1")`. To continue from the flushed state, copy `data/1/state`
    and first call `machine.use_directory("COPY")`.

    No entries are applied unless the state is known to match an entry of this log. It may not if it has just
    been installed from a snapshot, or is newer than a log that has lost its tail (ADR 0014).

    Raises StorageError if the log is corrupt or begins too late, OSError, and any error from `machine`.
    """
    if found.verdict in (Verdict.DAMAGED, Verdict.UNKNOWN):
        raise StorageError(found.findings[-1].text)
    applied = machine.applied_index
    # A member that was never started has no log to scan.
    terms = found.scan.terms if found.scan is not None else TermRuns()
    if applied < terms.first_index - 1 or getattr(machine, "is_lost", False):
        raise StateLost(
            f"the state is lost, and the log in {found.path}, which begins at entry {terms.first_index}, "
            "cannot rebuild it. What to do: use the data directory of another member, or a backup"
        )
    has_lost_data = found.verdict is Verdict.RECOVERING
    if applied > terms.last_index or not _log_continues_state(found, terms, applied):
        return ReplayedLog(applied, 0, applied, has_lost_data)
    last_index, committed = terms.last_index, max(_commit_index(found), applied)
    if is_only_committed:
        last_index = min(last_index, committed)
    entries = takewhile(lambda entry: entry.index <= last_index, logged_commands(found, after=applied))
    if isinstance(machine, CheckedMachine):
        machine.follow_log()
    for batch in _batch_entries(entries):
        if batch[0].data == SWITCH and isinstance(machine, CheckedMachine):
            machine.apply_switch()
        machine.apply(list(_decode_commands(batch)), batch[-1].index)
        if machine.flush_wanted():
            finish_write(machine)
            machine.flush()
    finish_write(machine)
    machine.flush()
    return ReplayedLog(last_index, terms.term(last_index), committed, has_lost_data)


def _commit_index(found: Inspection) -> LogIndex:
    return found.hard_state.commit_index if found.hard_state is not None else 0


def _log_continues_state(found: Inspection, terms: TermRuns, applied: LogIndex) -> bool:
    """Whether the log continues a state at index `applied`, which must not be beyond the log's end."""
    if found.installing is not None and found.installing[0] == applied:
        return terms.term(applied) == found.installing[1]
    return found.verdict is not Verdict.RECOVERING or applied <= _commit_index(found)


def _batch_entries(entries: Iterator[LogEntry]) -> Iterator[list[LogEntry]]:
    batch: list[LogEntry] = []
    size = 0
    for entry in entries:
        if batch and entry.data == SWITCH:
            yield batch
            batch, size = [], 0
        batch.append(entry)
        size += len(entry.data)
        if len(batch) >= BATCH_ENTRIES_MAX or size >= BATCH_BYTES_MAX:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch

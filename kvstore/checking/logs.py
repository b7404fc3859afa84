"""Uses the logs of the members to find out what became of writes with unknown outcomes, and checks the
logs.

A client without an answer does not know whether its write happened. The logs do: what is committed in
them has happened or will happen, and what is in none of them never will. Requests are unique by the
values that they write, so a request in a log identifies its call. Equal requests (such as two deletes of
one key) are counted.

An entry counts as committed if a member recorded it as committed, or if the logs of all voters are there
and agree on it, because nobody could be elected without it. Entries after that may still be committed or
replaced, and their outcome stays unknown. So does that of a call that is in no log if the logs begin
late: compaction may have removed it. Only the logs of all voters together can prove that a write never
happened. A majority of complete logs can prove that an acknowledged write is missing, because one of them
must have it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from typing import Literal, NamedTuple

from kvstore.checking.history import (
    Kv,
    Operation,
    Range,
    Request,
    apply,
    update,
    written_values,
)
from kvstore.checking.revision_checker import Violation

Found = Literal["once", "absent", "unresolved"]


class LogEntry(NamedTuple):
    index: int  # type: ignore[assignment] # shadows tuple.index, which nobody calls
    term: int
    request: Request | None
    """None if a history cannot have such a request."""
    is_write: bool
    """Whether it may have changed keys. If there is no request, it is a write that cannot be replayed."""
    more: tuple[Request, ...] = ()
    """Requests that share the entry, and were applied after `request`."""
    tags: tuple[tuple[bytes, int], ...] = ()
    """The session and the sequence number of each request, if they have any."""
    is_skipped: bool | None = False
    """Whether it has no effect, because users or roles changed after its check. None if this log cannot
    tell."""

    @property
    def requests(self) -> tuple[Request, ...]:
        return () if self.request is None else (self.request, *self.more)


@dataclass(frozen=True, slots=True)
class NodeLog:
    """The log of one member, in order of index."""

    name: str
    commit_index: int
    entries: Sequence[LogEntry]

    @property
    def first_index(self) -> int:
        """The index of its first entry; after the commit index if it has none."""
        return self.entries[0].index if self.entries else self.commit_index + 1


@dataclass(slots=True)
class Resolution:
    found: dict[int, Found] = field(default_factory=dict)
    """What became of each write with an unknown outcome, by the id of the operation."""
    violations: list[Violation] = field(default_factory=list)
    committed: Sequence[LogEntry] = ()
    commit_index: int = 0
    is_complete: bool = False
    """Whether a write that is in none of the logs certainly never happened: they reach back to the first
    entry ever, and include the logs of all voters."""
    missing: int = 0
    """Acknowledged writes that are in no log, although that proves no fault."""
    others: int = 0
    """Committed writes that match no call of the history."""

    def count(self, found: Found) -> int:
        return sum(one == found for one in self.found.values())

    def apply(self, operations: Sequence[Operation]) -> list[Operation]:
        """Return the operations with everything that the logs prove: a write that is in none of them has
        failed."""
        return [
            replace(one, outcome="fail", error=f"{one.error} (it is in no log)")
            if self.found.get(one.id) == "absent"
            else one
            for one in operations
        ]


def without_retries(entries: Iterable[LogEntry]) -> list[LogEntry]:
    """Return the entries without the requests that have no effect, because they are skipped, or their
    session has reached their sequence number before."""
    latest: dict[bytes, int] = {}

    def is_new(session: bytes, sequence: int) -> bool:
        before = latest.get(session, -1)
        latest[session] = max(before, sequence)
        return sequence > before

    def executed(entry: LogEntry) -> LogEntry:
        if entry.is_skipped is None:
            return entry
        if entry.is_skipped:
            return LogEntry(entry.index, entry.term, None, False)
        are_new = [is_new(*tag) for tag in entry.tags]
        if all(are_new):
            return entry
        new = tuple(compress(entry.requests, are_new))
        return LogEntry(entry.index, entry.term, new[0] if new else None, any(are_new), new[1:])

    return [executed(entry) for entry in entries]


def is_quorum(
    logs: Sequence[NodeLog], members: Sequence[int], configurations: Sequence[frozenset[int]]
) -> bool:
    """Return whether there are complete logs of a majority of the voters.

    `members` are the owners of the logs. `configurations` are the voters of every configuration in the
    logs. There must be a majority of each, because nobody knows under which one a write was committed.
    """
    whole = {
        member for log, member in zip(logs, members, strict=True) if log.first_index == 1 and log.entries
    }
    return bool(configurations) and all(2 * len(whole & voters) > len(voters) for voters in configurations)


def resolve(
    operations: Sequence[Operation],
    logs: Sequence[NodeLog],
    *,
    has_all_voters: bool,
    has_quorum: bool = False,
    is_from_empty: bool = True,
) -> Resolution:
    """Look for every call in `logs`. `has_all_voters`: the log of each member with a vote is among them.
    `has_quorum`: the whole logs of a majority of these are. `is_from_empty`: the history began with an empty
    store, as the logs do. If not, these have earlier writes too, and a delete in them names no call."""
    resolution = Resolution()
    agreed = _agreed(logs) if has_all_voters and logs else 0
    resolution.commit_index = max(agreed, *(log.commit_index for log in logs), 0)
    committed, resolution.violations = _merge(logs, agreed)
    resolution.committed = without_retries(committed[index] for index in sorted(committed))
    # Without all voters, a lagging log may lack entries that a missing one has.
    is_whole = len(committed) == resolution.commit_index > 0
    resolution.is_complete = has_all_voters and is_whole
    has_acknowledged = resolution.is_complete or (has_quorum and is_whole)
    logged = Counter(request for entry in resolution.committed for request in entry.requests)
    pending: Counter[Request] = Counter()
    for log in logs:
        own = Counter(
            request
            for entry in without_retries(log.entries)
            if entry.index > resolution.commit_index
            for request in entry.requests
        )
        pending |= own
    uncertain = Counter(
        request for entry in resolution.committed if entry.is_skipped is None for request in entry.requests
    )
    logged, pending = logged - uncertain, pending + uncertain
    groups: dict[Request, list[Operation]] = defaultdict(list)
    for operation in operations:
        if not isinstance(operation.request, Range):
            groups[operation.request].append(operation)
    for request, group in groups.items():
        if is_from_empty or written_values((request,)):
            _resolve_group(group, logged[request], pending[request], resolution, has_acknowledged)
        else:
            resolution.found.update((one.id, "unresolved") for one in group if one.outcome == "info")
    resolution.others = sum(count for request, count in logged.items() if request not in groups)
    resolution.others += sum(e.request is None and e.is_write for e in resolution.committed)
    return resolution


def _resolve_group(
    group: Sequence[Operation], logged: int, pending: int, resolution: Resolution, has_acknowledged: bool
) -> None:
    """Resolve the calls that have the same request, which is `logged` times in the logs. With
    `has_acknowledged`, every acknowledged write must be in them."""
    acknowledged = [one for one in group if one.outcome == "ok"]
    unknown = [one for one in group if one.outcome == "info"]
    refused = [one for one in group if one.outcome == "fail"]
    # A call that changed nothing need not be in the log.
    needed = [one for one in acknowledged if one.is_applied_write]
    if logged > len(acknowledged) + len(unknown):
        if refused and logged <= len(group):
            text = "was definitely refused, but is in the log"
            resolution.violations.append(Violation("refused-but-applied", text, tuple(refused)))
        else:
            text = f"called {len(acknowledged) + len(unknown)} times, and is in the log {logged} times"
            resolution.violations.append(Violation("doubled-write", text, tuple(group)))
    if logged + pending < len(needed):
        if has_acknowledged:
            text = f"was acknowledged, and is in the logs {logged + pending} times of {len(needed)}"
            resolution.violations.append(Violation("lost-write", text, tuple(needed)))
        else:
            resolution.missing += len(needed) - logged - pending
    for operation in unknown:
        if logged >= len(acknowledged) + len(unknown):
            resolution.found[operation.id] = "once"
        elif logged + pending <= len(needed) and resolution.is_complete:
            resolution.found[operation.id] = "absent"
        else:
            resolution.found[operation.id] = "unresolved"


def _agreed(logs: Sequence[NodeLog]) -> int:
    """Return the highest index at which all logs hold the same entry; by the log matching property they hold
    the same below it."""
    terms = [{entry.index: entry.term for entry in log.entries} for log in logs]
    common = set.intersection(*(set(one.items()) for one in terms))
    return max((index for index, _ in common), default=0)


def _merge(logs: Sequence[NodeLog], agreed: int) -> tuple[dict[int, LogEntry], list[Violation]]:
    """Merge the committed entries of the logs, each of which may have been compacted.

    A log is trusted up to its own member's commit index, and, by the log matching property, up to
    the last entry that it shares with a trusted log; what follows may be replaced.
    """
    committed: dict[int, LogEntry] = {}
    witness: dict[int, str] = {}
    violations: list[Violation] = []
    for log in sorted(logs, key=lambda log: -log.commit_index):
        shared = (e.index for e in log.entries if e.index in committed and committed[e.index].term == e.term)
        trusted_to = max(log.commit_index, agreed, *shared, 0)
        for entry in log.entries:
            if entry.index > trusted_to:
                break
            other = committed.setdefault(entry.index, entry)
            if other is entry:
                witness[entry.index] = log.name
            elif other._replace(is_skipped=entry.is_skipped) != entry:
                text = (
                    f"entry {entry.index} is committed on {witness[entry.index]} and {log.name}, and differs"
                )
                violations.append(Violation("logs-differ", text))
                break
    return committed, violations


def records_of(
    resolution: Resolution, first_revision: int, initial: Mapping[bytes, Kv]
) -> dict[int, dict[bytes, bytes | None]] | None:
    """Return what each revision changed, from a replay of the logs; None if they cannot be replayed.

    Only for a history that began with an empty store, as the log does. It is a witness for the revision
    checker, which verifies it against every answer.
    """
    if not resolution.is_complete or first_revision != 1 or initial:
        return None
    state: dict[bytes, Kv] = {}
    records: dict[int, dict[bytes, bytes | None]] = {}
    revision = first_revision
    for entry in resolution.committed:
        if entry.is_skipped is None or (entry.request is None and entry.is_write):
            return None
        for request in entry.requests:
            _, effects = apply(state, request, revision + 1)
            if effects:
                revision += 1
                records[revision] = {key: kv.value if kv else None for key, kv in effects.items()}
                update(state, effects)
    return records

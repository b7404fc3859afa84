"""Resolves writes with unknown outcomes from the members' logs, and checks the logs themselves.

A client without a response cannot tell whether its write happened, but the logs can: a committed entry has
been or will be applied, and a write that is in no log never will be. Requests write unique values, so a
logged request identifies its call. Identical requests, such as two deletes of one key, are matched by count.

An entry counts as committed if a member recorded it as committed, or if all voters' logs are available and
agree on it, because no leader could be elected without it. Later entries may still be committed or replaced,
so their outcome stays unknown. If the logs do not reach back to the first entry, a call that is in no log
also stays unknown: compaction may have removed it. Proving that a write never happened takes the logs of all
voters. Proving that an acknowledged write is missing takes only a majority of complete logs, since at least
one of them must contain it.
"""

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
    index: int  # type: ignore[assignment] # shadows tuple.index, which is unused
    term: int
    request: Request | None
    """None if the entry holds no request that a history can represent."""
    is_write: bool
    """Whether the entry may have changed keys. If `request` is None, such a write cannot be replayed."""
    more: tuple[Request, ...] = ()
    """Requests that share the entry and were applied after `request`."""
    tags: tuple[tuple[bytes, int], ...] = ()
    """The session and the sequence number of each request, if they have any."""
    is_skipped: bool | None = False
    """Whether the entry has no effect because users or roles changed after its permission check. None if this
    cannot be determined from the log."""

    @property
    def requests(self) -> tuple[Request, ...]:
        return () if self.request is None else (self.request, *self.more)


@dataclass(frozen=True, slots=True)
class NodeLog:
    """The log of one member, in index order."""

    name: str
    commit_index: int
    entries: Sequence[LogEntry]

    @property
    def first_index(self) -> int:
        """The index of the first entry, or the index after the commit index if the log is empty."""
        return self.entries[0].index if self.entries else self.commit_index + 1


@dataclass(slots=True)
class Resolution:
    """The result of looking up a history's writes in the members' logs."""

    found: dict[int, Found] = field(default_factory=dict)
    """The resolution of each write with an unknown outcome, by operation id."""
    violations: list[Violation] = field(default_factory=list)
    committed: Sequence[LogEntry] = ()
    commit_index: int = 0
    is_complete: bool = False
    """Whether absence from the logs proves that a write never happened. This requires the logs of all voters,
    reaching back to the very first entry."""
    missing: int = 0
    """The number of acknowledged writes that are in no log, if the logs are too partial to prove a loss."""
    others: int = 0
    """The number of committed writes that match no call in the history."""

    def count(self, found: Found) -> int:
        return sum(value == found for value in self.found.values())

    def apply(self, operations: Sequence[Operation]) -> list[Operation]:
        """Return the operations, with each write that the logs prove absent marked as failed."""
        return [
            replace(op, outcome="fail", error=f"{op.error} (it is in no log)")
            if self.found.get(op.id) == "absent"
            else op
            for op in operations
        ]


def without_retries(entries: Iterable[LogEntry]) -> list[LogEntry]:
    """Return the entries without their no-op requests: skipped requests, and retries whose sequence number
    the session had already reached."""
    latest: dict[bytes, int] = {}

    def is_new(session: bytes, sequence: int) -> bool:
        previous = latest.get(session, -1)
        latest[session] = max(previous, sequence)
        return sequence > previous

    def strip_noops(entry: LogEntry) -> LogEntry:
        if entry.is_skipped is None:
            return entry
        if entry.is_skipped:
            return LogEntry(entry.index, entry.term, None, False)
        are_new = [is_new(*tag) for tag in entry.tags]
        if all(are_new):
            return entry
        new = tuple(compress(entry.requests, are_new))
        return LogEntry(entry.index, entry.term, new[0] if new else None, any(are_new), new[1:])

    return [strip_noops(entry) for entry in entries]


def is_quorum(
    logs: Sequence[NodeLog], members: Sequence[int], configurations: Sequence[frozenset[int]]
) -> bool:
    """Return whether there are complete logs of a majority of the voters.

    `members` are the owners of the logs. `configurations` are the voter sets of all configurations in the
    logs. A majority of each is required, since a write may have been committed under any of them.
    """
    complete = {
        member for log, member in zip(logs, members, strict=True) if log.first_index == 1 and log.entries
    }
    return bool(configurations) and all(2 * len(complete & voters) > len(voters) for voters in configurations)


def resolve(
    operations: Sequence[Operation],
    logs: Sequence[NodeLog],
    *,
    has_all_voters: bool,
    has_quorum: bool = False,
    is_from_empty: bool = True,
) -> Resolution:
    """Look up every call in `logs`. `has_all_voters` means that they include every voter's log, and
    `has_quorum` the complete logs of a majority. `is_from_empty` means that the history began with an empty
    store. Otherwise the logs also contain earlier writes, and a logged delete cannot be matched to a call."""
    resolution = Resolution()
    common_index = _last_common_index(logs) if has_all_voters and logs else 0
    resolution.commit_index = max(common_index, *(log.commit_index for log in logs), 0)
    committed, resolution.violations = _merge(logs, common_index)
    resolution.committed = without_retries(committed[index] for index in sorted(committed))
    # Without all voters, a lagging log may lack entries that a missing log has.
    has_no_gaps = len(committed) == resolution.commit_index > 0
    resolution.is_complete = has_all_voters and has_no_gaps
    must_have_all = resolution.is_complete or (has_quorum and has_no_gaps)
    logged = Counter(request for entry in resolution.committed for request in entry.requests)
    pending: Counter[Request] = Counter()
    for log in logs:
        uncommitted = Counter(
            request
            for entry in without_retries(log.entries)
            if entry.index > resolution.commit_index
            for request in entry.requests
        )
        pending |= uncommitted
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
            _resolve_group(group, logged[request], pending[request], resolution, must_have_all)
        else:
            resolution.found.update((op.id, "unresolved") for op in group if op.outcome == "info")
    resolution.others = sum(count for request, count in logged.items() if request not in groups)
    resolution.others += sum(e.request is None and e.is_write for e in resolution.committed)
    return resolution


def _resolve_group(
    group: Sequence[Operation], logged: int, pending: int, resolution: Resolution, must_have_all: bool
) -> None:
    """Resolve calls that made identical requests. The request occurs in `logged` committed entries, and in
    `pending` entries that may yet take effect. `must_have_all` means that no acknowledged write may be
    missing from the logs."""
    acknowledged = [op for op in group if op.outcome == "ok"]
    unknown = [op for op in group if op.outcome == "info"]
    refused = [op for op in group if op.outcome == "fail"]
    # A call that changed nothing need not be in the log.
    required = [op for op in acknowledged if op.is_applied_write]
    if logged > len(acknowledged) + len(unknown):
        if refused and logged <= len(group):
            text = "the write was definitely refused, but appears in the log"
            resolution.violations.append(Violation("refused-but-applied", text, tuple(refused)))
        else:
            text = f"the write was sent {len(acknowledged) + len(unknown)} times but logged {logged} times"
            resolution.violations.append(Violation("doubled-write", text, tuple(group)))
    if logged + pending < len(required):
        if must_have_all:
            text = f"the write was acknowledged {len(required)} times but logged {logged + pending} times"
            resolution.violations.append(Violation("lost-write", text, tuple(required)))
        else:
            resolution.missing += len(required) - logged - pending
    for operation in unknown:
        if logged >= len(acknowledged) + len(unknown):
            resolution.found[operation.id] = "once"
        elif logged + pending <= len(required) and resolution.is_complete:
            resolution.found[operation.id] = "absent"
        else:
            resolution.found[operation.id] = "unresolved"


def _last_common_index(logs: Sequence[NodeLog]) -> int:
    """Return the highest index at which all logs hold the same entry. By the log matching property, they also
    agree on all earlier entries."""
    terms = [{entry.index: entry.term for entry in log.entries} for log in logs]
    common = set.intersection(*(set(by_index.items()) for by_index in terms))
    return max((index for index, _ in common), default=0)


def _merge(logs: Sequence[NodeLog], common_index: int) -> tuple[dict[int, LogEntry], list[Violation]]:
    """Merge the committed entries of the logs, each of which may have been compacted.

    A log is trusted up to its own member's commit index, and, by the log matching property, up to
    the last entry that it shares with a trusted log. Later entries may still be overwritten.
    """
    committed: dict[int, LogEntry] = {}
    witness: dict[int, str] = {}
    violations: list[Violation] = []
    for log in sorted(logs, key=lambda log: -log.commit_index):
        shared = (e.index for e in log.entries if e.index in committed and committed[e.index].term == e.term)
        last_trusted = max(log.commit_index, common_index, *shared, 0)
        for entry in log.entries:
            if entry.index > last_trusted:
                break
            other = committed.setdefault(entry.index, entry)
            if other is entry:
                witness[entry.index] = log.name
            elif other._replace(is_skipped=entry.is_skipped) != entry:
                text = f"committed entry {entry.index} differs between {witness[entry.index]} and {log.name}"
                violations.append(Violation("logs-differ", text))
                break
    return committed, violations


def replay_records(
    resolution: Resolution, first_revision: int, initial: Mapping[bytes, Kv]
) -> dict[int, dict[bytes, bytes | None]] | None:
    """Return what each revision changed, from a replay of the logs; None if they cannot be replayed.

    This works only for a history that began with an empty store. The result is a witness for the revision
    checker, which verifies it against every response.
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

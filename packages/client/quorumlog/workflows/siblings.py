"""Tells apart concurrent steps whose digests are equal, so that a replay does not swap their results.

*Siblings* are steps of one function with one digest, at the same position in tasks or branches that run
together. They differ only in what a digest leaves out, such as a date or a parameter called `key`.

Each sibling after the first records how it differs from that one (`Entry.sibling`): the first one's id, the
fingerprints that only it has, and those that only the first has. The first cannot know whether others
will follow, and records only its dates and `PublicValues`. So nothing is stored about a shared credential.

In a replay, a step is the sibling whose fingerprints it matches best (`Score`). If it matches none, as with a
new time, it keeps its position. So it does if its values identify both the sibling there and another one, as
after a token was rotated between the two. If its values identify only other siblings, and several, the
workflow halts. Only the author knows whether it is the order that has changed or the values, so the worker
logs a warning unless the match is beyond doubt.

Shorter fingerprints would reveal less of a credential that differs. But a rotated token or a new time would
then match some sibling by chance, and swap the results of a correct program.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from .._protocol.entries import Entry
from .._protocol.redaction import redact
from ..advice import warn_once
from .digests import Digest
from .fingerprints import PublicValues, Value, input_of, inputs_of, opaque_ids, scalars_left_out, values_in
from .scopes import Operation

_IN_DOUBT: Final = (
    "workflow %s: the replay cannot be sure which of the concurrent steps of %s is which, so their results"
    " may be swapped. They differ only in values such as keys, clients or times. Give each step an argument"
    " that identifies it, such as item_id"
)

logger = logging.getLogger("quorumlog.workflows")


class Siblings:
    """The siblings that a journal has, and those that the function asks for."""

    def __init__(self, function: str, recorded: Sequence[Entry], arguments: str) -> None:
        """`function` is the name of the workflow's function, and `arguments` are its arguments, as JSON."""
        self._function = function
        self._recorded = {entry.id for entry in recorded}
        self._public = PublicValues(arguments, recorded)
        # Scores are compared with earlier ones, so the groups do not learn of new entries.
        self.groups = _read_groups(recorded, PublicValues(arguments, recorded)) if recorded else {}
        """For each recorded step that has fingerprints or siblings: its group."""
        self._first: dict[Hashable, tuple[str, Digest]] = {}

    def receive(self, entries: Sequence[Entry]) -> None:
        """Take the next entries of the journal."""
        self._public.add(entries)

    def group_of(self, step: Operation) -> Group | None:
        """Return the recorded siblings of a step, which may itself be new."""
        first_id, _ = self._first.get(_key(step), ("", None))
        return self.groups.get(step.id) or self.groups.get(first_id)

    def add(self, step: Operation, digest: Digest) -> None:
        """Note a concurrent step. If it is new, put into its entry what tells it from its siblings."""
        own_id = (step.twin or step).id
        first_id, first = self._first.setdefault(_key(step), (own_id, digest))
        if first is not digest and any(map(self._is_in_doubt, (first_id, own_id))):
            has_moved = own_id in self.groups and self.groups[own_id].has_moved
            if has_moved or any(_differences(digest, first)) or opaque_ids(digest) != opaque_ids(first):
                name = redact(step.entry.name)
                warn_once(logger, (self._function, name), _IN_DOUBT, digest.salt, name)
        if step.is_recorded:
            return
        if first is digest:
            public = (value for value in scalars_left_out(digest) if value.is_date or value in self._public)
            if text := " ".join(value.fingerprint(digest.salt) for value in public):
                step.entry = step.entry._replace(sibling=f"{first_id}:{text}:")
        else:
            only_own, only_first = _differences(digest, first)
            step.entry = step.entry._replace(sibling=f"{first_id}:{only_own}:{only_first}")
            step.differs_from_sibling = bool(only_own or only_first)

    def _is_in_doubt(self, step_id: str) -> bool:
        group = self.groups.get(step_id)
        return step_id in self._recorded and (group is None or group.is_in_doubt(step_id))

    def discard(self) -> None:
        """Drop the arguments, which may refer to the execution."""
        self._first.clear()
        self.groups.clear()


class Score(NamedTuple):
    """How well a step matches a recorded one. Sets compare by inclusion, so this is a partial order."""

    is_public: bool = False
    """Whether no other sibling had all the matching `PublicValues`. They outrank what a process supplies,
    such as today's date or a client from a pool."""
    is_unique: bool = False
    """Whether no other sibling had all the matching values."""
    matching: frozenset[str] = frozenset()
    """The fingerprints of those values."""


class Group:
    """Recorded steps that are siblings of each other."""

    def __init__(self, public: PublicValues) -> None:
        self._public = public
        self.holders: dict[str, set[str]] = {}
        """For each fingerprint: the steps that had it."""
        self.has_moved = False
        """Whether a step has not matched the one at its position."""
        self._contested: set[str] = set()
        """The steps that were taken by one that also has a value of another sibling."""
        self._inputs: set[int] = set()
        self._free: dict[str, None] = {}
        self._taken: dict[str, Score] = {}
        """The steps that the function has asked for again, each with the score of that match."""

    def add(self, step_id: str, fingerprints: Iterable[str]) -> None:
        self._free[step_id] = None
        for each in fingerprints:
            self.holders.setdefault(each, set()).add(step_id)
            self._inputs.add(input_of(each))

    def is_unidentified(self, step_id: str) -> bool:
        """Return whether one of several steps was taken without a value that identifies it."""
        has_siblings = len(self._free) + len(self._taken) > 1
        return has_siblings and step_id in self._taken and not self._taken[step_id].is_unique

    def is_in_doubt(self, step_id: str) -> bool:
        """Return whether a step's result may have gone to another sibling."""
        score = self._taken.get(step_id, Score())
        return not score.is_unique or step_id in self._contested or (self.has_moved and not score.is_public)

    def values(self, digest: Digest) -> dict[str, Value]:
        """Return by fingerprint what a step has in those inputs in which the siblings differed."""
        return _fingerprints(digest, self._inputs)

    def best(self, digest: Digest) -> dict[str, Score]:
        """Return the free steps that match best; none if a worse match has taken those, or on a conflict."""
        candidates = self._candidates(self._matches(digest))
        return {} if _is_conflict(candidates) else {k: v for k, v in candidates.items() if k in self._free}

    def take(self, preferred: str, digest: Digest) -> str:
        """Return the id of the step that had these arguments; "" if it is taken, or in doubt."""
        matches = self._matches(digest)
        if preferred not in self._free and preferred not in self._taken:  # it is new
            is_lost = any(score > self._taken.get(key, score) for score in matches for key in matches[score])
            return "" if is_lost else preferred
        candidates = self._candidates(matches)
        for step_id in [preferred] if _is_conflict(candidates) else [preferred, *sorted(candidates)]:
            if step_id in candidates and step_id in self._free:
                score = self._taken[step_id] = candidates[step_id]
                del self._free[step_id]
                self.has_moved |= step_id != preferred
                if not all(other.matching <= score.matching for other in matches):
                    self._contested.add(step_id)
                return step_id
        return ""

    def _candidates(self, matches: Mapping[Score, set[str]]) -> dict[str, Score]:
        """Return the steps that no other one outranks, among those that are free or had a worse match."""
        top: dict[Score, list[str]] = {}
        for score in sorted(matches, key=lambda s: (s.is_public, s.is_unique, len(s.matching)), reverse=True):
            if not any(better > score for better in top):
                if steps := [key for key in matches[score] if key in self._free or score > self._taken[key]]:
                    top[score] = steps
        return {key: score for score in top for key in top[score]} or dict.fromkeys(self._free, Score())

    def _matches(self, digest: Digest) -> dict[Score, set[str]]:
        """Return by their score the steps that had any of these values. What all had does not count."""
        values, size = self.values(digest), len(self._free) + len(self._taken)
        known = frozenset(each for each in values if 0 < len(self.holders.get(each, ())) < max(size, 2))
        public = {each for each in known if values[each] in self._public}
        complete = self._holders_of(known)  # these outrank all others
        parts = self._partition(known) if self._free.keys().isdisjoint(complete) else {known: complete}
        return {
            Score(self._is_unique(matching & public), self._is_unique(matching), matching): steps
            for matching, steps in parts.items()
        }

    def _partition(self, fingerprints: Iterable[str]) -> dict[frozenset[str], set[str]]:
        """Group the steps by which of these fingerprints they had. Thousands may share one."""
        parts: dict[frozenset[str], set[str]] = {}
        for each in fingerprints:
            holders = self.holders[each]
            split = {frozenset([each]): holders.difference(*parts.values())}
            for matching, steps in parts.items():
                split[matching | {each}], split[matching] = steps & holders, steps - holders
            parts = {matching: steps for matching, steps in split.items() if steps}
        return parts

    def _is_unique(self, fingerprints: frozenset[str]) -> bool:
        return len(self._holders_of(fingerprints)) == 1

    def _holders_of(self, fingerprints: frozenset[str]) -> set[str]:
        """Return the steps that had all these fingerprints; none if there are no fingerprints."""
        holders = sorted((self.holders[each] for each in fingerprints), key=len)
        return set.intersection(*holders) if holders else set()


def _is_conflict(candidates: Mapping[str, Score]) -> bool:
    """Return whether some values of a step identify one sibling, and others another."""
    return sum(score.is_unique for score in candidates.values()) > 1


def _differences(step: Digest, other: Digest) -> tuple[str, str]:
    """Return the fingerprints that only `step` has, and those that only `other` has, as they are stored."""
    inputs, others = inputs_of(step), inputs_of(other)
    differing = [number for number in inputs | others if inputs.get(number) is not others.get(number)]
    ours, theirs = ({*_fingerprints(each, differing)} for each in (step, other))
    return " ".join(sorted(ours - theirs)), " ".join(sorted(theirs - ours))


def _key(step: Operation) -> Hashable:
    return step.position, step.entry.name, step.entry.arguments


def _fingerprints(digest: Digest, numbers: Iterable[int]) -> dict[str, Value]:
    inputs = inputs_of(digest)
    values = (value for number in numbers for value in values_in(number, inputs.get(number)))
    return {value.fingerprint(digest.salt): value for value in values}


def _read_groups(recorded: Sequence[Entry], public: PublicValues) -> dict[str, Group]:
    differences = {entry.id: entry.sibling.split(":") for entry in recorded if entry.sibling}
    fingerprints: defaultdict[str, set[str]] = defaultdict(set)
    for step_id, (first_id, only_own, only_first) in differences.items():
        fingerprints[first_id].update((only_own if step_id == first_id else only_first).split())
    groups: dict[str, Group] = {}
    for step_id, (first_id, only_own, only_first) in differences.items():
        fingerprints[step_id].update(only_own.split(), fingerprints[first_id].difference(only_first.split()))
        groups[step_id] = groups.setdefault(first_id, Group(public))
    for step_id, group in groups.items():
        group.add(step_id, fingerprints[step_id])
    return groups

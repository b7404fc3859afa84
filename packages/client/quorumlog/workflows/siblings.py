"""Tells apart concurrent steps whose digests are equal, so that a replay does not swap their results.

*Siblings* are steps of one function with one digest, at the same position in tasks or branches that run
together. They differ only in what a digest leaves out, such as a date or a parameter called `key`.

Each sibling after the first records how it differs from that one (`Entry.sibling`): the first one's id, the
fingerprints that only it has, and those that only the first has. The first cannot know whether others
will follow, and records only its `PublicValues`. So nothing is stored about a credential that all share.

In a replay, a step is the sibling whose fingerprints it matches best (`Score`). If its values identify two
siblings equally well, the workflow halts. If it matches none, as with a new time, it keeps its position.

Shorter fingerprints would reveal less of a credential that differs. But a rotated token or a new time would
then match some sibling by chance, and swap the results of a correct program.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from typing import NamedTuple

from .._protocol.entries import Entry
from .digests import Digest
from .fingerprints import PublicValues, Value, input_of, inputs_of, scalars_left_out, values_in
from .scopes import Operation


class Siblings:
    """The siblings that a journal has, and those that the function asks for."""

    def __init__(self, recorded: Sequence[Entry], arguments: str) -> None:
        """`arguments` are those of the workflow, as JSON."""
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
        first_id, first = self._first.setdefault(_key(step), ((step.twin or step).id, digest))
        if step.is_recorded:
            return
        if first is digest:
            public = (value for value in scalars_left_out(digest) if value in self._public)
            if text := " ".join(value.fingerprint(digest.salt) for value in public):
                step.entry = step.entry._replace(sibling=f"{first_id}:{text}:")
        else:
            ours, theirs = inputs_of(digest), inputs_of(first)
            differing = [number for number in ours | theirs if ours.get(number) is not theirs.get(number)]
            own, other = ({*_fingerprints(each, differing)} for each in (digest, first))
            parts = first_id, " ".join(sorted(own - other)), " ".join(sorted(other - own))
            step.entry, step.differs_from_sibling = step.entry._replace(sibling=":".join(parts)), own != other

    def discard(self) -> None:
        """Drop the arguments, which may refer to the execution."""
        self._first.clear()
        self.groups.clear()


class Score(NamedTuple):
    """How well a step matches a recorded one. A value counts the more, the fewer siblings had it."""

    public: float = 0
    """The matching `PublicValues`. They outrank what a process supplies, such as a client from a pool."""
    is_unique: bool = False
    """Whether it has a value that only this sibling had."""
    shared: float = 0
    """The matching values that other siblings had too."""


class Group:
    """Recorded steps that are siblings of each other."""

    def __init__(self, public: PublicValues) -> None:
        self._public = public
        self.holders: dict[str, list[str]] = {}
        """For each fingerprint: the steps that had it."""
        self._inputs: set[int] = set()
        self._free: dict[str, None] = {}
        self._taken: dict[str, Score] = {}
        """The steps that the function has asked for again, each with the score of that match."""

    def add(self, step_id: str, fingerprints: Iterable[str]) -> None:
        self._free[step_id] = None
        for each in fingerprints:
            self.holders.setdefault(each, []).append(step_id)
            self._inputs.add(input_of(each))

    def is_uncertain(self, step_id: str) -> bool:
        """Return whether one of several steps was taken without a value that identifies it."""
        has_siblings = len(self._free) + len(self._taken) > 1
        return has_siblings and step_id in self._taken and not self._taken[step_id].is_unique

    def values(self, digest: Digest) -> dict[str, Value]:
        """Return by fingerprint what a step has in those inputs in which the siblings differed."""
        return _fingerprints(digest, self._inputs)

    def best(self, digest: Digest) -> dict[str, Score]:
        """Return the free steps that match best; none if a worse match has taken those, or on a conflict."""
        matches = self._scores(digest).items()
        scores = {key: score for key, score in matches if key in self._free or score > self._taken[key]}
        if not scores:
            return dict.fromkeys(self._free, Score())
        top = max(scores.values())
        if sum(score.is_unique and score.public == top.public for score in scores.values()) > 1:
            return {}
        return {key: top for key, score in scores.items() if score == top and key in self._free}

    def take(self, preferred: str, digest: Digest) -> str:
        """Return the id of the step that had these arguments; "" if it is taken, or in doubt."""
        if preferred not in self._free and preferred not in self._taken:  # it is new
            is_lost = any(score > self._taken.get(key, score) for key, score in self._scores(digest).items())
            return "" if is_lost else preferred
        best = self.best(digest)
        if step_id := preferred if preferred in best else next(iter(best), ""):
            self._taken[step_id] = best[step_id]
            del self._free[step_id]
        return step_id

    def _scores(self, digest: Digest) -> dict[str, Score]:
        public: defaultdict[str, float] = defaultdict(float)
        shared: defaultdict[str, float] = defaultdict(float)
        unique: set[str] = set()
        size = len(self._free) + len(self._taken)
        for fingerprint, value in sorted(self.values(digest).items()):
            holders = self.holders.get(fingerprint, ())
            if not holders or len(holders) == size > 1:
                continue
            is_public = value in self._public
            for step_id in holders:
                public[step_id] += is_public / len(holders)
                if len(holders) == 1:
                    unique.add(step_id)
                else:
                    shared[step_id] += 1 / len(holders)
        return {key: Score(weight, key in unique, shared[key]) for key, weight in public.items()}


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

"""Tells apart concurrent steps whose digests are equal, so that a replay does not swap their results.

*Siblings* are steps of one function with one digest, at the same position in tasks or branches that run
together. They differ only in what a digest leaves out, such as a date or a parameter called `key`.

Each sibling after the first records how it differs from that one (`Entry.sibling`): the first one's id, the
fingerprints that only it has, and those that only the first has. So nothing is stored about a value that all
siblings share, such as a credential. In a replay, a step is the sibling whose fingerprints it matches best.
If it matches none, as with the current time, it keeps its position.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from math import inf

from .._protocol.entries import Entry
from .digests import Digest
from .fingerprints import Value, input_of, inputs_of, values_in
from .scopes import Operation


class Siblings:
    """The siblings that a journal has, and those that the function asks for."""

    def __init__(self, recorded: Sequence[Entry]) -> None:
        self.groups = _read_groups(recorded) if recorded else {}
        """For each recorded step that has siblings: all of them."""
        self._first: dict[Hashable, tuple[str, Digest]] = {}

    def group_of(self, step: Operation) -> Group | None:
        """Return the recorded siblings of a step, which may itself be new."""
        first_id, _ = self._first.get(_key(step), ("", None))
        return self.groups.get(step.id) or self.groups.get(first_id)

    def add(self, step: Operation, digest: Digest) -> None:
        """Note a concurrent step. If it is a new sibling, put into its entry how it differs."""
        first_id, first = self._first.setdefault(_key(step), ((step.twin or step).id, digest))
        if first is not digest and not step.is_recorded:
            ours, theirs = inputs_of(digest), inputs_of(first)
            differing = [number for number in ours | theirs if ours.get(number) is not theirs.get(number)]
            own, other = ({*_fingerprints(each, differing)} for each in (digest, first))
            parts = first_id, " ".join(sorted(own - other)), " ".join(sorted(other - own))
            step.entry, step.differs_from_sibling = step.entry._replace(sibling=":".join(parts)), own != other

    def discard(self) -> None:
        """Drop the arguments, which may refer to the execution."""
        self._first.clear()
        self.groups.clear()


class Group:
    """Recorded steps that are siblings of each other."""

    def __init__(self) -> None:
        self.holders: dict[str, list[str]] = {}
        """For each fingerprint: the steps that had it."""
        self._inputs: set[int] = set()
        self._free: dict[str, None] = {}
        self._taken: dict[str, float] = {}
        """The steps that the function has asked for again, each with the score of that match."""

    def add(self, step_id: str, fingerprints: Iterable[str]) -> None:
        self._free[step_id] = None
        for each in fingerprints:
            self.holders.setdefault(each, []).append(step_id)
            self._inputs.add(input_of(each))

    def is_uncertain(self, step_id: str) -> bool:
        """Return whether a step was taken without a value that identifies it."""
        return self._taken.get(step_id, inf) < inf

    def values(self, digest: Digest) -> dict[str, Value]:
        """Return by fingerprint what a step has in those inputs in which the siblings differed."""
        return _fingerprints(digest, self._inputs)

    def best(self, digest: Digest) -> dict[str, float]:
        """Return the free steps that match best, with their score; none if a worse match has taken those."""
        scores = {
            key: score for key, score in self._scores(digest).items() if score > self._taken.get(key, 0)
        }
        if not scores:
            return dict.fromkeys(self._free, 0)
        top = max(scores.values())
        return {key: top for key, score in scores.items() if score == top and key in self._free}

    def take(self, preferred: str, digest: Digest) -> str:
        """Return the id of the step that had these arguments; "" if another has got that one's result."""
        if preferred not in self._free and preferred not in self._taken:  # it is new
            is_lost = any(score > self._taken.get(key, inf) for key, score in self._scores(digest).items())
            return "" if is_lost else preferred
        best = self.best(digest)
        if step_id := preferred if preferred in best else next(iter(best), ""):
            self._taken[step_id] = best[step_id]
            del self._free[step_id]
        return step_id

    def _scores(self, digest: Digest) -> dict[str, float]:
        """A value that only one sibling had identifies it. Others count the more, the fewer had them."""
        scores: defaultdict[str, float] = defaultdict(float)
        for fingerprint in sorted(self.values(digest)):
            holders = self.holders.get(fingerprint, ())
            for step_id in holders:
                scores[step_id] += 1 / len(holders) if len(holders) > 1 else inf
        return scores


def _key(step: Operation) -> Hashable:
    return step.position, step.entry.name, step.entry.arguments


def _fingerprints(digest: Digest, numbers: Iterable[int]) -> dict[str, Value]:
    inputs = inputs_of(digest)
    values = (value for number in numbers for value in values_in(number, inputs.get(number)))
    return {value.fingerprint(digest.salt): value for value in values}


def _read_groups(recorded: Sequence[Entry]) -> dict[str, Group]:
    differences = {entry.id: entry.sibling.split(":") for entry in recorded if entry.sibling}
    fingerprints: defaultdict[str, set[str]] = defaultdict(set)
    for first_id, _, only_first in differences.values():
        fingerprints[first_id].update(only_first.split())
    groups: dict[str, Group] = {}
    for step_id, (first_id, only_own, only_first) in differences.items():
        fingerprints[step_id].update(only_own.split(), fingerprints[first_id].difference(only_first.split()))
        groups[step_id] = groups.setdefault(first_id, Group())
    for step_id, group in groups.items():
        group.add(step_id, fingerprints[step_id])
    return groups

"""Tells apart concurrent steps whose digests are equal, so that a replay does not swap their results.

*Siblings* are steps of one function with one digest, at the same position in tasks or branches that run
together. They differ only in what a digest leaves out, such as a date or a parameter called `key`.

Each sibling after the first records how it differs from that one (`Entry.sibling`): the first one's id, the
fingerprints that only it has, and those that only the first has. The first cannot know whether others
will follow, and records only its dates and `PublicValues`. So nothing is stored about a shared credential.

In a replay, a step is the sibling whose fingerprints it matches best (`Score`). If it matches none, as with a
new time, it keeps its position. So it does if its values identify both the sibling there and another one, as
after a token was rotated between the two. That is right if the order is fixed, which only the author knows,
so the worker logs a warning. If its values identify only other siblings, and several, the workflow halts.

Shorter fingerprints would reveal less of a credential that differs. But a rotated token or a new time would
then match some sibling by chance, and swap the results of a correct program.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from .._protocol.entries import Entry
from .._protocol.redaction import redact
from ..advice import warn_once
from .digests import Digest
from .fingerprints import PublicValues, Value, input_of, inputs_of, scalars_left_out, secrets_in, values_in
from .scopes import Operation

_BY_POSITION: Final = (
    "workflow %s: the journal does not tell its concurrent steps of %s apart by their arguments, so the"
    " replay has matched them by position. Their results are swapped if they start in another order, as from"
    " a set. Start them in a fixed order, or give each an argument that identifies it, such as item_id"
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
        if first is not digest and any(map(self._is_matched_by_position, (first_id, own_id))):
            if any(_differences(digest, first)) or secrets_in(digest) != secrets_in(first):
                name = redact(step.entry.name)
                warn_once(logger, (self._function, name), _BY_POSITION, digest.salt, name)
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

    def _is_matched_by_position(self, step_id: str) -> bool:
        group = self.groups.get(step_id)
        return step_id in self._recorded and (group is None or step_id not in group.identified)

    def discard(self) -> None:
        """Drop the arguments, which may refer to the execution."""
        self._first.clear()
        self.groups.clear()


class Score(NamedTuple):
    """How well a step matches a recorded one. Sets compare by inclusion, so this is a partial order."""

    public: float = 0
    """The matching `PublicValues`, which count the more, the fewer siblings had them. They outrank what a
    process supplies, such as today's date or a client from a pool."""
    is_unique: bool = False
    """Whether no other sibling had all the matching values."""
    matching: frozenset[str] = frozenset()
    """The fingerprints of those values."""


class Group:
    """Recorded steps that are siblings of each other."""

    def __init__(self, public: PublicValues) -> None:
        self._public = public
        self.holders: dict[str, list[str]] = {}
        """For each fingerprint: the steps that had it."""
        self.identified: set[str] = set()
        """The steps that the function has asked for again, with values that left no doubt."""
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
        candidates = self._candidates(digest)
        return {} if _is_conflict(candidates) else {k: v for k, v in candidates.items() if k in self._free}

    def take(self, preferred: str, digest: Digest) -> str:
        """Return the id of the step that had these arguments; "" if it is taken, or in doubt."""
        if preferred not in self._free and preferred not in self._taken:  # it is new
            is_lost = any(score > self._taken.get(key, score) for key, score in self._scores(digest).items())
            return "" if is_lost else preferred
        candidates = self._candidates(digest)
        is_conflict = _is_conflict(candidates)
        for step_id in [preferred] if is_conflict else [preferred, *candidates]:
            if step_id in candidates and step_id in self._free:
                self._taken[step_id] = candidates[step_id]
                del self._free[step_id]
                if candidates[step_id].is_unique and not is_conflict:
                    self.identified.add(step_id)
                return step_id
        return ""

    def _candidates(self, digest: Digest) -> dict[str, Score]:
        """Return the steps that no other one outranks, among those that are free or had a worse match."""
        matches = self._scores(digest).items()
        scores = {key: score for key, score in matches if key in self._free or score > self._taken[key]}
        if not scores:
            return dict.fromkeys(self._free, Score())
        distinct = {*scores.values()}
        top = {score for score in distinct if not any(other > score for other in distinct)}
        return {key: score for key, score in scores.items() if score in top}

    def _scores(self, digest: Digest) -> dict[str, Score]:
        public: defaultdict[str, float] = defaultdict(float)
        matching: defaultdict[str, frozenset[str]] = defaultdict(frozenset)
        size = len(self._free) + len(self._taken)
        for fingerprint, value in sorted(self.values(digest).items()):
            holders = self.holders.get(fingerprint, ())
            if not holders or len(holders) == size > 1:
                continue
            is_public = value in self._public
            for step_id in holders:
                public[step_id] += is_public / len(holders)
                matching[step_id] |= {fingerprint}
        counts = Counter(matching.values())
        unique = {each for each in counts if counts[each] == 1 and not any(each < other for other in counts)}
        return {key: Score(public[key], each in unique, each) for key, each in matching.items()}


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

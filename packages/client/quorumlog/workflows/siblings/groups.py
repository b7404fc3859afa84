"""Decides which of the recorded siblings (`records.py`) a step of a replay is.

If a step has other values than the one at its position had, then either the order has changed, as with a set,
or the values have, as with a pool or a clock. The first row that applies decides. A kind of value counts only
if it told all the siblings apart. The labels of a step are its index and the arguments of its task.
Data moves a step to another position only if the whole task has moved with it (`task_differences.py`,
`task_ids.py`). A task id alone never moves a step, since it may itself come from a pool or a clock.

    evidence                                             the step is
    ---------------------------------------------------  ------------------------------
    its arguments are unique, and have not changed       the one at its position
    values from the journal identify a sibling           that one
    its labels, task id or data identify its position    the one at its position
    its data, or else its labels, identify a sibling     that one
    its data identifies several, but not its position    unknown, so the workflow halts
    none                                                 the one at its position

A single time proves nothing, since "tomorrow" becomes "today". But no clock turns times into a permutation of
themselves, so `Group.permutation` looks for one when all siblings have been asked for.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence, Set
from typing import NamedTuple

from ..digests import Digest
from ..scopes import Operation
from .fingerprints import TASKS_DIFFER, Kind, Value, input_of, is_label, kind_of, values_of
from .task_ids import task_id_at


class Member(NamedTuple):
    """What the journal has of a sibling."""

    id: str
    digest: str
    seen: int
    fingerprints: Set[str]


class _Evidence(NamedTuple):
    """The fingerprints of each kind that can identify a sibling."""

    journal: Set[str]
    data: Set[str]
    labels: Set[str]


class Group:
    """Recorded steps that are siblings of each other."""

    def __init__(self, members: Sequence[Member], in_journal: Set[str]) -> None:
        """`in_journal` are the fingerprints of values that the journal had."""
        self._task_ids = {each.id: _of_kind(Kind.TASK_ID, each.fingerprints) for each in members}
        steps = {each.id: {*each.fingerprints} - self._task_ids[each.id] - {TASKS_DIFFER} for each in members}
        self._data_identifies_tasks = not any(TASKS_DIFFER in each.fingerprints for each in members)
        self._has_distinct_ids = len({*map(frozenset, self._task_ids.values())}) == len(members)
        self._digests = {each.id: each.digest for each in members}
        self._began_together = len({each.seen for each in members}) == 1
        # If only some siblings have an input from the journal, that is a coincidence.
        inputs = [{*map(input_of, each & in_journal)} for each in steps.values()]
        common, recorded = set.intersection(*inputs), set[str]().union(*steps.values())
        self._from_journal = {each for each in recorded & in_journal if input_of(each) in common}
        self._labels = {*filter(is_label, recorded)}
        self._times, data = _of_kind(Kind.TIME, recorded), _of_kind(Kind.DATA, recorded)
        data |= self._from_journal - self._labels
        self._known = self._labels | self._times | data
        self._is_opaque = self._known != recorded
        self._inputs = {*map(input_of, self._known)}
        self.fingerprints = {step_id: each & self._known for step_id, each in steps.items()}
        self._holders: defaultdict[str, set[str]] = defaultdict(set)
        """For each fingerprint and each digest: the steps that had it."""
        for step_id, fingerprints in self.fingerprints.items():
            for each in (*fingerprints, self._digests[step_id]):
                self._holders[each].add(step_id)
        self._evidence = _Evidence(*map(self._if_distinct, (self._from_journal, data, self._labels)))
        self._taken: dict[str, tuple[Operation, set[str]]] = {}
        """For each recorded step that was asked for again: the new one, with its fingerprints."""
        self.is_in_doubt = False
        """Whether a result may have gone to the wrong sibling."""
        self.is_reordered = False
        """Whether a step was matched with the sibling at another position."""
        self.moved_by_data: set[str] = set()
        """The siblings that have gone to another position, with only their data as evidence."""

    def values(self, digest: Digest) -> dict[str, Value]:
        """Return by fingerprint what a step has in those inputs in which the siblings differed."""
        return {value.fingerprint(digest.salt): value for value in values_of(digest, self._inputs)}

    def assign_to_task(self, position: str, digest: Digest) -> str:
        """Return the id for the first step of a task, whose later steps then follow that sibling's.

        Tasks that began one after the other keep their ids. Otherwise one could hold a semaphore while it
        waits for a result that the journal has only after that of a task that needs the semaphore.
        """
        if not self._began_together:
            return position
        return self._assign(position, digest, self._known.intersection(self.values(digest))) or position

    def take(self, position: str, step: Operation, digest: Digest) -> str:
        """Match a step, and reserve that sibling for it. Return its id; "" if the workflow must halt."""
        own = self._known.intersection(self.values(digest))
        if position not in self.fingerprints:
            return position if self._admit_new_step(digest, own) else ""
        if found := self._assign(position, digest, own):
            self._taken[found] = step, own
            self.is_in_doubt |= not self._is_certain(found, own)
        return found

    def lacks_journal_values(self, step_id: str) -> bool:
        """Return whether a sibling was taken without the values from the journal that identify it."""
        if step_id not in self._taken or not (journal := self._evidence.journal):
            return False
        shares_digest = len(self._holders[self._digests[step_id]]) > 1
        _, own = self._taken[step_id]
        is_identified = self._is_unchanged(step_id, own) or self._identify(step_id, own & journal) == step_id
        return shares_digest and not is_identified

    def permutation(self) -> list[tuple[Operation, str]]:
        """Return the steps that have exchanged times or journal values, each with its recorded id."""
        if len(self._taken) < len(self.fingerprints):
            return []
        decisive = self._times | {each for each in self._from_journal if kind_of(each) is not Kind.PRIVATE}
        misplaced = {
            key for key, (_, own) in self._taken.items() if (own - self.fingerprints[key]) & decisive
        }
        is_enumerated = bool(misplaced) and self._is_enumerated()
        weak = self._labels - self._from_journal
        free, moves = set(misplaced), []
        for step, own in map(self._taken.__getitem__, sorted(misplaced)):
            outranks_labels = is_enumerated and own & decisive & self._from_journal
            if not (candidates := self._holders_of(own - weak if outranks_labels else own) & free):
                return []
            free.remove(found := min(candidates))
            moves.append((step, found))
        return moves

    def _is_enumerated(self) -> bool:
        """Return whether the small integers in which the steps differ count them, rather than being ids."""
        numbers: defaultdict[int, set[int]] = defaultdict(set)
        for step, _ in self._taken.values():
            assert step.digest is not None
            for value in values_of(step.digest, self._inputs):
                if value.kind is Kind.INDEX:
                    numbers[value.input].add(int(value.text))
        return all(min(each) <= 1 and max(each) - min(each) < len(each) for each in numbers.values())

    def _assign(self, position: str, digest: Digest, own: Set[str]) -> str:
        """Return the free sibling for a step with the fingerprints `own`; "" if they contradict each other.

        Moving a step only by its data leaves doubt, since that may come from a pool.
        """
        expected = self.fingerprints[position] - self._labels
        journal, data, labels = (own & each for each in self._evidence)
        if self._is_unchanged(position, own):
            found = position
        elif not (found := self._identify(position, journal)):
            by_data = self._identify(position, data)
            if by_data != position and not self._may_follow_data(by_data, digest):
                by_data, data = "", set()
            is_same_task = self._has_task_id(position, digest)
            by_labels = position if is_same_task else self._only_holder(position, labels)
            found = position if position == by_labels else by_data or by_labels
            if not found and data and data.isdisjoint(expected) and self._is_conflict(position, data):
                return ""
            if found not in ("", position, by_labels) and not self._has_task_id(found, digest):
                self.is_in_doubt = True
                self.moved_by_data.add(found)
        self.is_reordered |= found not in ("", position)
        for step_id in (found or position, position):
            if step_id not in self._taken:
                return step_id
        return min(self._holders[self._digests[position]].difference(self._taken), default="")

    def _is_unchanged(self, step_id: str, own: Set[str]) -> bool:
        """Return whether a step has all the arguments of this sibling, which no other one had."""
        expected = self.fingerprints[step_id] - self._labels
        return expected <= own and self._only_holder(step_id, expected) == step_id

    def _may_follow_data(self, step_id: str, digest: Digest) -> bool:
        """Return whether a step that has the data of this sibling is also in that sibling's task."""
        return self._data_identifies_tasks or (step_id != "" and self._has_task_id(step_id, digest))

    def _has_task_id(self, step_id: str, digest: Digest) -> bool:
        """Return whether a step has the task id of this sibling, if each sibling had its own."""
        return self._has_distinct_ids and any(
            (own := task_id_at(digest, input_of(recorded))) and own.fingerprint(digest.salt) == recorded
            for recorded in self._task_ids[step_id]
        )

    def _identify(self, position: str, fingerprints: Set[str]) -> str:
        """Return the position if some of the fingerprints identify it, or else the step that all identify."""
        unchanged = fingerprints & self.fingerprints[position]
        return self._only_holder(position, unchanged) or self._only_holder(position, fingerprints)

    def _only_holder(self, position: str, fingerprints: Set[str]) -> str:
        """Return the step that had these fingerprints and the position's digest, if exactly one did."""
        holders = self._holders_of([*fingerprints, self._digests[position]]) if fingerprints else ()
        return min(holders) if len(holders) == 1 else ""

    def _is_conflict(self, position: str, fingerprints: Set[str]) -> bool:
        return len({self._only_holder(position, {each}) for each in fingerprints} - {""}) > 1

    def _is_certain(self, step_id: str, own: Set[str]) -> bool:
        """Return whether a step with the fingerprints `own` must be this one, or an equal one."""
        recorded = self.fingerprints[step_id]
        if self._from_journal & (own ^ recorded):  # values from the journal do not change
            return False
        if self._holders_of(own & self._from_journal) == {step_id}:
            return True
        if own - recorded - self._labels or (recorded and not own):  # it has a sibling's value, or none
            return False
        is_equal = recorded - self._labels <= own and not self._is_opaque
        return is_equal or self._only_holder(step_id, own) == step_id

    def _admit_new_step(self, digest: Digest, own: Set[str]) -> bool:
        """Return False if a step at a new position matches a sibling better than the one that took it."""
        holders = self._holders_of(own)
        if len(holders) != 1 or (step_id := holders.pop()) not in self._taken:
            return True
        _, of_other = self._taken[step_id]
        self.is_in_doubt |= not own <= of_other
        has_only_data = own == _of_kind(Kind.DATA, own) - self._from_journal
        return not of_other < own or (has_only_data and not self._may_follow_data(step_id, digest))

    def _holders_of(self, fingerprints: Iterable[str]) -> set[str]:
        """Return the steps that had all these fingerprints; none if there are no fingerprints."""
        holders = sorted((self._holders[each] for each in fingerprints), key=len)
        return set.intersection(*holders) if holders else set()

    def _if_distinct(self, fingerprints: Set[str]) -> Set[str]:
        """Return these fingerprints if they tell all siblings apart, and otherwise none."""
        steps = {
            (self._digests[key], frozenset(own & fingerprints)) for key, own in self.fingerprints.items()
        }
        return fingerprints if len(steps) == len(self.fingerprints) else set()


def _of_kind(kind: Kind, fingerprints: Iterable[str]) -> set[str]:
    return {each for each in fingerprints if kind_of(each) is kind}

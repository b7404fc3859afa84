"""Records how concurrent steps with equal digests differ, so that a replay does not swap their results.

*Siblings* are steps of one function, at the same position in tasks or branches that run together. They differ
only in an index, or in what a digest leaves out, such as a date or a parameter called `key`.

Each sibling after the first records how it differs from that one (`Entry.sibling`): the first one's id, the
fingerprints that only it has, and those that only the first has. The first cannot know whether others will
follow, and records only its dates and `JournalValues`.

`groups.py` matches the steps of a replay with these records.
"""

from __future__ import annotations

import logging
import re
from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from ..._protocol.entries import OUTCOME_KINDS, Entry
from ..._protocol.redaction import redact
from ...advice import warn_once
from ..digests import Digest
from ..scopes import Operation
from .fingerprints import (
    IN_JOURNAL,
    OPAQUE,
    TASKS_DIFFER,
    JournalValues,
    Kind,
    Value,
    differing_inputs,
    is_index,
    is_label,
    opaque_ids,
    scalars_left_out,
    values_of,
)
from .groups import Group, Member
from .task_differences import steps_identify_tasks
from .task_ids import find_task_id

_IN_DOUBT: Final = (
    "workflow %s: the replay cannot be sure which of the concurrent steps of %s is which, so their results"
    " may be swapped. Start them in a fixed order, and pass each a string that identifies it, such as"
    " item_name"
)
_REORDERED: Final = (
    "workflow %s: the concurrent steps of %s got their values in another order than in the first run, and"
    " their results follow those values. If the values come from a pool, pass each step a string that"
    " identifies it, such as item_name. Otherwise start the steps in a fixed order, as with sorted(items)"
)
_UNKNOWN_KIND: Final = re.compile(f"[: ][^:{''.join(Kind)}]")
"""Finds a fingerprint that another version has written, and that this one cannot compare."""

logger = logging.getLogger("quorumlog.workflows")


@dataclass
class _Asked:
    """Siblings that the function has asked for."""

    first_id: str
    first: Digest
    differ: bool = False
    waiting: list[Operation] = field(default_factory=list)
    """The new steps so far, while all are equal. If one differs, the beginnings of all are recorded."""

    def add(self, step: Operation, *, differs: bool) -> None:
        self.waiting.append(step)
        self.differ |= differs
        while self.differ and self.waiting:
            self.waiting.pop().differs_from_sibling = True


class Siblings:
    """The siblings that a journal has, and those that the function asks for."""

    def __init__(self, function: str, recorded: Sequence[Entry], arguments: str) -> None:
        """`function` is the name of the workflow's function, and `arguments` are its arguments, as JSON."""
        self._function = function
        self._journal = JournalValues(arguments, recorded)
        self._binding = {entry.id for entry in recorded if _is_binding(entry)}
        self.groups = _read_groups(recorded) if recorded else {}
        """For each recorded step that has fingerprints or siblings: its group."""
        self._asked: dict[Hashable, _Asked] = {}

    def receive(self, entries: Sequence[Entry]) -> None:
        """Take the next entries of the journal."""
        self._journal.add(entries)

    def group_of(self, step: Operation, digest: Digest) -> Group | None:
        """Return the recorded siblings of a step, which may itself be new."""
        if step.id in self.groups or not self.groups:
            return self.groups.get(step.id)
        asked = self._asked.get(_key(step, digest))
        return self.groups.get(asked.first_id) if asked else None

    def add(self, step: Operation, digest: Digest) -> None:
        """Note a concurrent step. If it is new, put into its entry what tells it from its siblings."""
        own_id = (step.twin or step).id
        asked = self._asked.setdefault(_key(step, digest), _Asked(own_id, digest))
        first_id, first = asked.first_id, asked.first
        if first is not digest:
            if self._is_in_doubt((first_id, own_id), first, digest):
                self.warn(step, digest)
            elif own_id in self.groups and self.groups[own_id].is_reordered:
                self.warn(step, digest, _REORDERED)
        if step.id in self._binding or (step.is_recorded and step.id in self.groups):
            return
        if first is digest:
            public = (value for value in scalars_left_out(digest) if value.is_date or value in self._journal)
            only_own, only_first = self._stored(public, digest.salt), list[str]()
        else:
            only_own, only_first = self._differences(digest, first)
        asked.add(step, differs=first is not digest and _has_more_than_labels(only_own + only_first))
        if only_own or first is not digest:
            step.entry = step.entry._replace(
                sibling=f"{first_id}:{' '.join(only_own)}:{' '.join(only_first)}"
            )

    def warn(self, step: Operation, digest: Digest, message: str = _IN_DOUBT) -> None:
        """Log that a step may have the result of a concurrent one."""
        name = redact(step.entry.name)
        warn_once(logger, (self._function, name), message, digest.salt, name)

    def discard(self) -> None:
        """Drop the arguments, which may refer to the execution."""
        self._asked.clear()
        self.groups.clear()

    def _is_in_doubt(self, ids: Sequence[str], first: Digest, other: Digest) -> bool:
        """Return whether one of two siblings may have another's result."""
        groups = {each: self.groups[each] for each in ids if each in self.groups}
        if any(group.is_in_doubt for group in groups.values()):
            return True
        compared = {each for each, group in groups.items() if len(group.fingerprints) > 1}
        lacks_record = any(each in self._binding and each not in compared for each in ids)
        return lacks_record and any(map(_has_more_than_labels, self._differences(first, other)))

    def _differences(self, step: Digest, other: Digest) -> tuple[list[str], list[str]]:
        """Return the fingerprints that only `step` has, and those that only `other` has."""
        differing = differing_inputs(step, other)
        ours, theirs = ({*values_of(each, differing)} for each in (step, other))
        opaque = [OPAQUE] if opaque_ids(step, differing) != opaque_ids(other, differing) else []
        may_be_pooled = any(each.kind is Kind.DATA and each not in self._journal for each in ours ^ theirs)
        if may_be_pooled and not opaque:  # an opaque value, such as a `SecretStr`, may contain the id
            for values, digest in ((ours, step), (theirs, other)):
                if task_id := find_task_id(digest, differing, self._journal):
                    values.add(task_id)
        only_own = self._stored(ours - theirs, step.salt) + opaque
        if may_be_pooled and not steps_identify_tasks(step, other, differing):
            only_own.append(TASKS_DIFFER)
        return only_own, self._stored(theirs - ours, step.salt)

    def _stored(self, values: Iterable[Value], salt: str) -> list[str]:
        """Return the fingerprints of values, as a journal stores them."""
        stored = set()
        for value in values:
            if value in self._journal:
                stored.add(value.fingerprint(salt) + IN_JOURNAL)
            elif value.kind is not Kind.TASK:
                stored.add(OPAQUE if value.kind is Kind.PRIVATE else value.fingerprint(salt))
        return sorted(stored)


def _key(step: Operation, digest: Digest) -> Hashable:
    """Return what siblings have in common."""
    simple = (
        "" if is_index(each) else text for each, text in zip(digest.arguments, digest.simple, strict=True)
    )
    return step.position, step.entry.name, *simple, *step.entry.arguments.split(":")[2:]


def _has_more_than_labels(fingerprints: Iterable[str]) -> bool:
    return not all(map(is_label, fingerprints))


def _is_binding(entry: Entry) -> bool:
    """Return whether an entry ties a step's id to its arguments: by an outcome, an undo or a barrier."""
    return entry.kind in OUTCOME_KINDS or (
        entry.kind == "begun" and (entry.undo != "" or entry.type != "step")
    )


def _current_records(recorded: Sequence[Entry]) -> dict[str, list[str]]:
    """Return the parts of `Entry.sibling` by step.

    Siblings without any binding entry at a claim start again, in any order, so their records are obsolete.
    """
    records: dict[str, list[str]] = {}
    binding: set[str] = set()
    pending: defaultdict[str, dict[str, list[str]]] = defaultdict(dict)
    for entry in (*recorded, Entry("claim")):
        if entry.kind == "claim":
            for first_id, steps in pending.items():
                if first_id in records or not binding.isdisjoint((first_id, *steps)):
                    records.setdefault(first_id, [first_id, "", ""])
                    records |= steps
            pending.clear()
        if _is_binding(entry):
            binding.add(entry.id)
        if entry.sibling and not _UNKNOWN_KIND.search(entry.sibling):
            parts = entry.sibling.split(":")
            pending[parts[0]][entry.id] = parts
    return records


def _read_groups(recorded: Sequence[Entry]) -> dict[str, Group]:
    fingerprints: defaultdict[str, set[str]] = defaultdict(set)
    records = _current_records(recorded)
    in_journal = {
        each.removesuffix(IN_JOURNAL)
        for parts in records.values()
        for each in " ".join(parts).split()
        if each.endswith(IN_JOURNAL)
    }
    for first_id, _, only_first in records.values():
        fingerprints[first_id] |= _parse(only_first)
    roots: dict[str, str] = {}  # after a replay in another order, new steps refer to another first one
    members: defaultdict[str, list[Member]] = defaultdict(list)
    entries = {entry.id: entry for entry in reversed(recorded) if entry.kind in ("begun", *OUTCOME_KINDS)}
    digests = {entry.id: entry.arguments for entry in recorded if entry.arguments}
    for step_id, (first_id, only_own, only_first) in records.items():
        fingerprints[step_id] |= _parse(only_own) | (fingerprints[first_id] - _parse(only_first))
        root = roots[step_id] = roots.get(first_id, first_id)
        if entry := entries.get(step_id):
            members[root].append(Member(step_id, digests.get(step_id, ""), entry.seen, fingerprints[step_id]))
    groups = {
        root: Group(steps, in_journal)
        for root, steps in members.items()
        if any(_has_more_than_labels(each.fingerprints) for each in steps)
    }
    return {step_id: groups[root] for step_id, root in roots.items() if root in groups}


def _parse(stored: str) -> set[str]:
    return {*stored.replace(IN_JOURNAL, "").split()}

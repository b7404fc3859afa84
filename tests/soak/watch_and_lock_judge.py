"""Compares what clients were told with what happened.

A watch of all keys gives the past of the store (tests.soak.changes). All the rest must fit that.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.checking.changes import Change
from tests.soak.changes import Past, by_revision, difference

if TYPE_CHECKING:
    from kvstore.client import KeyValue
    from tests.soak.watch_and_lock_clients import Watch

DATA: Final = b"data/"
LEASED: Final = b"leased/"
"""Only the end of its lease deletes a key below this."""
LOCKS: Final = tuple(b"locks/%d" % number for number in range(3))
ELECTIONS: Final = tuple(b"elections/%d" % number for number in range(2))
GUARDED: Final = b"guarded/"
"""Below it is a key for each lock. Its values begin with the token of the lock's holder."""


class Read(NamedTuple):
    """The value of a key that was read at a revision."""

    revision: int
    key: bytes
    value: bytes | None


class Turn(NamedTuple):
    """The answer to a candidate: at this revision, its key was the first below the name."""

    revision: int
    name: bytes
    key: bytes
    token: int


@dataclass
class Told:
    """What clients were told since the last check."""

    problems: list[str] = field(default_factory=list)
    """What is wrong whatever happened."""
    counts: Counter[str] = field(default_factory=Counter)
    written: list[Change] = field(default_factory=list)
    """What was acknowledged. Only revision, key and value are known."""
    refused: set[bytes] = field(default_factory=set)
    """Values that were certainly not written."""
    reads: list[Read] = field(default_factory=list)
    turns: list[Turn] = field(default_factory=list)
    revision: int = 0
    """The newest one that was acknowledged. No later read may be older."""
    lives_until_s: dict[int, float] = field(default_factory=dict)
    """By lease: when its time is over for the client that renewed it. Nobody has revoked it."""
    gone_s: dict[int, float] = field(default_factory=dict)
    """By lease: when a watch was first told that it took a key along."""
    inside: dict[bytes, int] = field(default_factory=dict)
    """By lock: the token of the client that believes to have it."""

    def answered(self, revision: int) -> None:
        self.revision = max(self.revision, revision)

    def forget(self) -> None:
        """Begin anew, except for the counts and what can come much later."""
        for notes in (self.problems, self.written, self.reads, self.turns, self.lives_until_s, self.gone_s):
            notes.clear()


def compare(
    judge: Judge, told: Told, watches: Sequence[Watch], revision: int, found: Iterable[KeyValue]
) -> Iterator[str]:
    """Yield what is wrong up to `revision`, at which `found` are all keys. Forget what was compared.

    The first watch is of all keys, and has everything since the last check. It tells what happened.
    """
    changes = watches[0].take(revision)
    yield from judge.judge(changes, told)
    told.forget()
    for watch in watches[1:]:
        if wrong := difference(watch.take(revision), list(filter(watch.concerns, changes))):
            yield f"the watch from {watch.key!r} to {watch.end!r}: {wrong}"
    kept = {kv.key: (kv.value, kv.mod_revision, kv.version) for kv in found}
    if kept != {one.key: (one.value, one.revision, one.version) for one in judge.past.keys.values()}:
        yield f"the keys at revision {revision} are not what all changes together give"


class Judge:
    """Knows the past up to the last check."""

    def __init__(self) -> None:
        self.past = Past(leased=LEASED)
        self._tokens: dict[bytes, int] = defaultdict(int)
        """The highest one of each lock in a guarded write."""
        self._holders: dict[tuple[bytes, int], bytes] = {}
        self._values: dict[bytes, int] = {}
        """By value: the revision that wrote it."""

    def judge(self, changes: Sequence[Change], told: Told) -> Iterator[str]:
        """Yield what is wrong. `changes`: all since the last check."""
        yield from told.problems
        answers: dict[int, list[Read | Turn]] = defaultdict(list)
        for answer in (*told.reads, *told.turns):
            answers[answer.revision].append(answer)
        yield from self._check_answers(answers.pop(self.past.revision, ()))
        for group in by_revision(changes):
            yield from self.past.follow(group)
            for change in group:
                yield from self._check_value(change, told.refused)
            yield from self._check_answers(answers.pop(self.past.revision, ()))
        for revision in answers:
            yield f"an answer is of revision {revision}, which was over or never came"
        happened = {(change.revision, change.key): change.value for change in changes}
        for written in told.written:
            if happened.get((written.revision, written.key)) != written.value:
                yield f"revision {written.revision} of {written.key!r} was acknowledged and is lost"
        for lease, until_s in told.lives_until_s.items():
            if (gone_s := told.gone_s.get(lease, until_s)) < until_s:
                yield f"the lease {lease:x} ended {until_s - gone_s:.3f} s early"

    def _check_answers(self, answers: Iterable[Read | Turn]) -> Iterator[str]:
        """Check answers that are of the present revision."""
        for answer in answers:
            if isinstance(answer, Read):
                found = self.past.keys.get(answer.key)
                if answer.value != (found.value if found else None):
                    yield f"a read of {answer.key!r} at revision {answer.revision} saw {answer.value!r}"
                continue
            revision, name, key, token = answer
            if self._holders.setdefault((name, token), key) != key:
                yield f"{name!r} was given twice with the token {token}"
            first = self.past.first(name)
            if first is None or (first.key, first.create_revision) != (key, token):
                yield f"{key!r} was told to be the first at revision {revision}, but that was {first}"

    def _check_value(self, change: Change, refused: set[bytes]) -> Iterator[str]:
        revision, key, value = change[:3]
        if not value or not key.startswith((DATA, GUARDED)):
            return
        if self._values.setdefault(value, revision) != revision:
            yield f"a write to {key!r} was applied at {self._values[value]} and at {revision}"
        if value in refused:
            yield f"a write to {key!r} was refused, and applied at {revision}"
        if key.startswith(GUARDED):
            name, token = key.removeprefix(GUARDED), int(value.partition(b":")[0])
            first = self.past.first(name)
            if first is None or first.create_revision != token:
                yield f"revision {revision}: the holder {token} of {name!r} wrote, but {first} had it"
            if token < self._tokens[name]:
                yield f"revision {revision}: the token of {name!r} fell to {token}"
            self._tokens[name] = token

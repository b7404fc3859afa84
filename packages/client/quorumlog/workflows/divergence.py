"""Decides what it means if a replay gives a recorded step other arguments than the first run did.

    the new arguments                                  what follows
    -------------------------------------------------  ---------------------------------------------------
    are those of another step of the same function     the steps have changed places, as in a loop over a
                                                       set. If both are done, results and compensations
                                                       follow the arguments
    show that only some steps have changed places      the workflow halts: it would skip or repeat an effect
    come from code that lacks a recorded patch         the workflow halts, and waits for a newer worker
    differ in any other way                            the workflow goes on, since the step has had its
                                                       effect. But its compensation halts it

Only digests are compared (`digests.py`), so connections, times and credentials never count as different.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from functools import cached_property
from typing import Any, Final

from .._protocol.entries import ELSEWHERE, Entry
from .digests import Digest, containers_in, text_of
from .sharing import shared_among
from .signals import Halted

GUESSES_MAX: Final = 10_000
"""How many digests one replay computes to find out whether a step had another item of a recorded list."""

_MOVED: Final = (
    "nondeterminism: steps of {name} have changed places, so an effect would be skipped or repeated. Step"
    " {id} had other arguments in the first run. Loop in a fixed order, for instance over sorted(items) and"
    " not over a set"
)


class Divergence:
    """Compares the steps that the function asks for with those that the journal had at the claim."""

    def __init__(self, recorded: Sequence[Entry], arguments: str) -> None:
        """`arguments` are those of the workflow, as JSON."""
        self._recorded = recorded
        self._arguments = arguments
        self._last = {entry.id: entry for entry in recorded if entry.arguments}
        self._unmatched: defaultdict[tuple[str, str], dict[str, None]] = defaultdict(dict)
        """By name and digest: the recorded steps whose arguments the function has not used again yet."""
        for entry in self._last.values():
            self._unmatched[entry.name, entry.arguments][entry.id] = None
        self._changed: dict[str, Digest] = {}
        """The steps whose new arguments no recorded step had."""
        self._has_changed: set[str] = set()
        self._has_moved: set[str] = set()
        """The names of those steps, and of the ones that have changed places."""
        self._guesses = 0

    def check(self, step: Entry, digest: Digest, patches: Collection[str]) -> Entry | None:
        """If a step has changed places, return the outcome of the one that had its arguments. Raises Halted.

        `patches` are those that the function has asked about.
        """
        recorded = self._last.get(step.id)
        if recorded is None:
            for step_id in self._unmatched.get((step.name, step.arguments), ()):
                if step_id in self._changed:
                    raise Halted(_MOVED.format(name=step.name, id=step_id))
            return None
        candidates = self._unmatched[recorded.name, digest.text_like(recorded.arguments)]
        if step.id in candidates:
            del candidates[step.id]
            return None
        other = None
        if candidates:
            other = self._last[next(iter(candidates))]
            del candidates[other.id]
            self._has_moved.add(recorded.name)
            is_harmful = not recorded.kind == other.kind == "done"
        else:
            _check_patches(recorded, digest, patches)
            self._changed[step.id] = digest
            self._has_changed.add(recorded.name)
            is_harmful = self._had_another_item(recorded, digest)
        if is_harmful or recorded.name in self._has_moved & self._has_changed:
            raise Halted(_MOVED.format(name=step.name, id=step.id))
        return other

    def check_compensation(self, step: Entry, workflow: object) -> None:
        """Raise Halted if a compensation would not get what its step got.

        The contents of shared state change all the time. `workflow` is the function, which leads to that.
        """
        if (digest := self._changed.get(step.id)) is None:
            return
        recorded = self._last[step.id].arguments
        is_simple = recorded.split(":")[:2] != digest.text_like(recorded).split(":")[:2]
        containers = (each for argument in digest.arguments for each in containers_in(argument))
        if is_simple or not shared_among(map(id, containers), [workflow], []):
            raise Halted(
                f"nondeterminism: step {step.id}, {step.name}, had other arguments in the first run than its"
                f" compensation {step.undo} would get now. A worker with the code that ran the step can roll"
                " it back. Otherwise undo the step by hand, and say so with `quorumlog tx done`"
            )

    def _had_another_item(self, recorded: Entry, digest: Digest) -> bool:
        """Return whether an argument is an item of a recorded list, and was another one of that list."""
        for value in digest.values():
            for other in self._lists.get(value, ()):
                self._guesses += 1
                if self._guesses > GUESSES_MAX:
                    return False
                if digest.replaced(value, other).text_like(recorded.arguments) == recorded.arguments:
                    return True
        return False

    @cached_property
    def _lists(self) -> dict[str, list[str]]:
        """For each item of a list in the workflow's arguments, results and messages: the first such list."""
        args, kwargs = json.loads(self._arguments)
        texts = (entry.data for entry in self._recorded if entry.kind in ("done", "event", "message"))
        lists: dict[str, list[str]] = {}
        for items in _lists_in([*args, kwargs, *map(json.loads, filter(None, texts))]):
            for item in items:
                lists.setdefault(item, items)
        return lists


def _lists_in(pending: list[Any]) -> Iterator[list[str]]:
    while pending:
        value = pending.pop()
        if isinstance(value, dict):
            pending += value.values()
        elif isinstance(value, list):
            pending += value
            yield [*filter(None, map(text_of, value))]


def _check_patches(recorded: Entry, digest: Digest, known: Collection[str]) -> None:
    """Code from which a patch was removed computes the same arguments. Code from before it does not."""
    missing = [name for name in recorded.patches.split() if name not in known and name[0] != ELSEWHERE]
    if missing and not digest.random_values():
        raise Halted(
            f"nondeterminism: step {recorded.id}, {recorded.name}, ran with the patch {missing[0]}, and this"
            " code gives it other arguments. A worker with that patch can resume it"
        )

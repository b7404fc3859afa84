"""Follows the values in which a replay differs from the first run.

If a recorded step or call gets other data, it has *lost* some values, of which only hashes are left, and has
got others, which are *tainted*. A lost value that turns up at a like step shows that the two have changed
places. A tainted one must have no effect, since the recorded step has had its effect with another.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from datetime import date
from typing import Final, NamedTuple

from ..._protocol.entries import Entry
from ..replay.identity import step_name
from .fingerprints import Fingerprint, Inputs
from .inputs import Value

PART_CHARACTERS_MIN: Final = 4
"""A shorter tainted value is looked for only as a whole value, since any text may contain it."""

_SERIAL: Final = re.compile(r"(?=[A-Za-z]{0,11}\d)[0-9A-Za-z]{12}(?![0-9A-Za-z])")
"""The end of a long id. It is tainted by itself too, since the function may build several texts from it."""
_ID: Final = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}|[0-9a-f]+")
_ANY_PRIVATE: Final = "any"
"""Stands for a lost hash that an id shares. If that is new in each run, it may hide a value that moves."""


class Taint(NamedTuple):
    """A tainted value, and the step that got it."""

    step: Entry
    value: Value
    inputs: Inputs
    is_certain: bool
    """False if it only shares its hash with a value that differs."""


class Difference(NamedTuple):
    """How the inputs of a step differ from a fingerprint."""

    lost: frozenset[str]
    gained: Sequence[Value]
    """The values that the recorded step may not have had."""

    @classmethod
    def between(cls, recorded: Fingerprint, inputs: Inputs) -> Difference:
        lost = recorded.value_hashes - {*map(inputs.hash_of, inputs.parts.values)}
        gained = [each for each in inputs.parts.values if inputs.hash_of(each) not in recorded.value_hashes]
        private = [each.text for each in gained if inputs.is_private(each)]
        if inputs.hash_together(private) == recorded.private:
            gained = [each for each in gained if not inputs.is_private(each)]
        elif recorded.private and not any(
            inputs.hash_together(private[:index] + private[index + 1 :]) == recorded.private
            for index in range(len(private))
        ):
            lost |= {recorded.private}
            is_one_id = len(private) == 1 and _ID.fullmatch(private[0])
            if not is_one_id and any(_new_serials(each, inputs) for each in private):
                lost |= {_ANY_PRIVATE}
        if not lost and gained:  # values were only added, as with a new field
            return cls(lost, [])
        if not lost:
            is_reordered = recorded.order != inputs.fingerprint.order  # as a list from a set
            return cls(lost, inputs.parts.values if is_reordered else inputs.parts.keys)
        if recorded.scalars and recorded.scalars == inputs.fingerprint.scalars:
            gained = [each for each in gained if not inputs.is_scalar(each.input)]
        return cls(lost, gained)

    def is_within_journal(self, inputs: Inputs) -> bool:
        """Return whether one value of the journal has replaced another. No clock or constant does that."""
        return (
            bool(self.lost)
            and any(each.text in inputs.journal for each in self.gained)
            and inputs.has_in_journal(self.lost)
        )


class Taints:
    """The lost and the tainted values of one replay."""

    def __init__(self) -> None:
        self._lost: dict[tuple[str, str], Entry] = {}
        self._tainted: dict[str, Taint] = {}
        self._confirmed: set[str] = set()

    def confirm(self, inputs: Inputs) -> None:
        """Note the values of a step that got the same data as in the first run."""
        self._confirmed.update(each.text for each in inputs.parts.values if each.kind is not list)

    def lose(self, step: Entry, difference: Difference) -> None:
        self._lost |= {(_group(step), each): step for each in difference.lost}

    def taint(self, step: Entry, difference: Difference, inputs: Inputs) -> None:
        is_one_private = sum(map(inputs.is_private, difference.gained)) < 2
        for value in difference.gained:
            taint = Taint(step, value, inputs, is_one_private or not inputs.is_private(value))
            self._tainted |= dict.fromkeys((value.text, *_new_serials(value.text, inputs)), taint)

    def losers(self, step: Entry, inputs: Inputs) -> Iterator[Entry]:
        """Yield the like steps that have lost one of these values."""
        if self._lost:
            group, private = _group(step), inputs.fingerprint.private
            for each in (*map(inputs.hash_of, inputs.parts.values), private, private and _ANY_PRIVATE):
                if loser := self._lost.get((group, each)):
                    yield loser

    def find(self, values: Sequence[Value]) -> Taint | None:
        """Return a tainted value that is among these, or in one of them."""
        if not self._tainted:
            return None
        texts = _Texts([each.text for each in values])
        without_times = _Texts([each.text for each in values if not issubclass(each.kind, date)])
        for text, taint in [*self._tainted.items()]:
            if issubclass(taint.value.kind, date):  # an equal one is another reading of the clock
                is_found = without_times.has(text) or any(
                    each.source is taint.value.source for each in values
                )
            elif taint.value.kind is list and text != taint.value.text:  # too many to search for
                is_found = text in texts.whole
            else:
                is_found = texts.has(text)
            if is_found:
                is_confirmed = not taint.is_certain and taint.value.text in self._confirmed
                if not (is_confirmed or taint.inputs.are_shared([taint.value.input])):
                    return taint
                del self._tainted[text]
        return None

    def __bool__(self) -> bool:
        return bool(self._tainted)


class _Texts:
    """Texts in which to look for tainted values."""

    def __init__(self, texts: Sequence[str]) -> None:
        self._joined = "\n".join(texts)
        self.whole = {*texts, *_SERIAL.findall(self._joined)}

    def has(self, text: str) -> bool:
        """Return whether one is this text, or has it between other words."""
        if text in self.whole or len(text) < PART_CHARACTERS_MIN or text not in self._joined:
            return text in self.whole
        return len(text) > 100 or bool(re.search(f"(?<![a-z]){re.escape(text)}(?![a-z])", self._joined))


def _new_serials(text: str, inputs: Inputs) -> list[str]:
    return [each for each in _SERIAL.findall(text) if not inputs.journal.has_part(each)]


def _group(entry: Entry) -> str:
    """Return what the steps or calls that could change places have in common."""
    return f"{entry.type} {entry.data.partition(' ')[2]}" if entry.kind == "call" else step_name(entry)

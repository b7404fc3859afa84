"""Follows the values in which a replay differs from the first run.

If a recorded step or call gets other data, it has *lost* some values, of which only hashes are left, and has
got others, which are *tainted*. A lost value that turns up at a like step shows that the two have changed
places. A tainted one must have no effect, since the recorded step has had its effect with another.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from ..._protocol.entries import Entry
from ..replay.identity import step_name
from .fingerprints import Fingerprint, Inputs
from .inputs import Value

PART_CHARACTERS_MIN: Final = 4
"""A shorter tainted value is looked for only as a whole value, since any text may contain it."""

_SERIAL: Final = re.compile(r"(?=[A-Za-z]{0,11}\d)[0-9A-Za-z]{12}(?![0-9A-Za-z])")
"""The end of a long id. It is tainted by itself too, since the function may build several texts from it."""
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
            if len(private) > 1 and any(map(_SERIAL.search, private)):
                lost |= {_ANY_PRIVATE}
        if not lost:  # values were only added, as with a new field, or else a key differs
            return cls(lost, [] if gained else inputs.parts.keys)
        if recorded.scalars and recorded.scalars == inputs.fingerprint.scalars:
            gained = [each for each in gained if not inputs.is_scalar(each.input)]
        return cls(lost, gained)

    def is_within_journal(self, inputs: Inputs) -> bool:
        """Return whether one value of the journal has replaced another. No clock or constant does that."""
        return any(each.text in inputs.journal for each in self.gained) and inputs.has_in_journal(self.lost)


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
            serials = (each for each in _SERIAL.findall(value.text) if not inputs.journal.has_part(each))
            self._tainted |= dict.fromkeys(filter(None, (value.text, *serials)), taint)

    def losers(self, step: Entry, inputs: Inputs) -> Iterator[Entry]:
        """Yield the like steps that have lost one of these values."""
        if self._lost:
            group, private = _group(step), inputs.fingerprint.private
            for each in (*map(inputs.hash_of, inputs.parts.values), private, private and _ANY_PRIVATE):
                if loser := self._lost.get((group, each)):
                    yield loser

    def find(self, texts: Sequence[str]) -> Taint | None:
        """Return a tainted value that is among the texts, or in one of them."""
        if not self._tainted:
            return None
        joined = "\n".join(texts)
        whole = {*texts, *_SERIAL.findall(joined)}
        for text, taint in [*self._tainted.items()]:
            is_one_of_many = taint.value.kind is list and text != taint.value.text  # too many to search for
            if text in whole or (len(text) >= PART_CHARACTERS_MIN and not is_one_of_many and text in joined):
                is_confirmed = not taint.is_certain and taint.value.text in self._confirmed
                if not (is_confirmed or taint.inputs.are_shared([taint.value.input])):
                    return taint
                del self._tainted[text]
        return None

    def __bool__(self) -> bool:
        return bool(self._tainted)


def _group(entry: Entry) -> str:
    """Return what the steps or calls that could change places have in common."""
    return f"{entry.type} {entry.data.partition(' ')[2]}" if entry.kind == "call" else step_name(entry)

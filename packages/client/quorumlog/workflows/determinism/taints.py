"""Tracks the values that differ between a replay and the first run.

When a replay passes different data to a recorded step or call, we call the old values *lost* and the new
values *tainted*. The journal has only hashes of the old values. If a lost value shows up in a similar step,
the two steps were reordered. A tainted value must never reach a side effect, because the recorded step has
already acted on the old value.
"""

import re
from collections.abc import Iterator, Sequence
from datetime import date
from typing import Final, NamedTuple

from ..._protocol.entries import Entry
from ..replay.identity import step_name
from .fingerprints import Fingerprint, Inputs
from .inputs import Value

SUBSTRING_LENGTH_MIN: Final = 4
"""The minimum length for substring matches. Shorter values would occur in unrelated text by chance."""

_ID_SUFFIX: Final = re.compile(r"(?=[A-Za-z]{0,11}\d)[0-9A-Za-z]{12}(?![0-9A-Za-z])")
"""Matches the end of a long id, which is also tainted because the workflow may reuse it in other strings."""
_ID: Final = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}|[0-9a-f]+")
_ANY_PRIVATE: Final = "any"
"""A wildcard for any `Fingerprint.private` hash. It is added when the lost hash covered a generated id. The
id differs in every run, so that hash would never match, even if the other values moved to another step."""


class Taint(NamedTuple):
    """A tainted value, and the step that received it."""

    step: Entry
    value: Value
    inputs: Inputs
    is_certain: bool
    """False if the value was hashed together with others, any of which may be the one that changed."""


class Difference(NamedTuple):
    """The difference between a step's inputs and a recorded fingerprint."""

    lost: frozenset[str]
    """The hashes of the recorded values that are no longer among the inputs."""
    gained: Sequence[Value]
    """The input values that may be new."""

    @classmethod
    def between(cls, recorded: Fingerprint, inputs: Inputs) -> Difference:
        lost = recorded.value_hashes - {*map(inputs.hash_value, inputs.parts.values)}
        gained = [
            value for value in inputs.parts.values if inputs.hash_value(value) not in recorded.value_hashes
        ]
        private = [value.text for value in gained if inputs.is_private(value)]
        if inputs.hash_combined(private) == recorded.private:
            gained = [value for value in gained if not inputs.is_private(value)]
        elif recorded.private and not any(
            inputs.hash_combined(private[:index] + private[index + 1 :]) == recorded.private
            for index in range(len(private))
        ):
            lost |= {recorded.private}
            is_one_id = len(private) == 1 and _ID.fullmatch(private[0])
            if not is_one_id and any(_new_id_suffixes(text, inputs) for text in private):
                lost |= {_ANY_PRIVATE}
        if not lost and gained:  # values were only added, as with a new field
            return cls(lost, [])
        if not lost:
            is_reordered = recorded.order != inputs.fingerprint.order  # e.g. a list built from a set
            return cls(lost, inputs.parts.values if is_reordered else inputs.parts.keys)
        if recorded.scalars and recorded.scalars == inputs.fingerprint.scalars:
            gained = [value for value in gained if not inputs.is_scalar(value.input)]
        return cls(lost, gained)

    def swaps_journal_values(self, inputs: Inputs) -> bool:
        """Return whether the old and the new value both came from the journal, which implies a reordering."""
        return (
            bool(self.lost)
            and any(value.text in inputs.journal for value in self.gained)
            and inputs.journal_has_hash(self.lost)
        )


class Taints:
    """Tracks the lost and tainted values of one replay."""

    def __init__(self) -> None:
        self._lost: dict[tuple[str, str], Entry] = {}
        self._tainted: dict[str, Taint] = {}
        self._confirmed: set[str] = set()

    def confirm(self, inputs: Inputs) -> None:
        """Record the values of a step that received the same data as in the first run."""
        self._confirmed.update(value.text for value in inputs.parts.values if value.kind is not list)

    def record_lost(self, step: Entry, difference: Difference) -> None:
        self._lost |= {(_reorder_group(step), digest): step for digest in difference.lost}

    def taint(self, step: Entry, difference: Difference, inputs: Inputs) -> None:
        is_sole_private = sum(map(inputs.is_private, difference.gained)) < 2
        for value in difference.gained:
            taint = Taint(step, value, inputs, is_sole_private or not inputs.is_private(value))
            self._tainted |= dict.fromkeys((value.text, *_new_id_suffixes(value.text, inputs)), taint)

    def find_steps_that_lost(self, step: Entry, inputs: Inputs) -> Iterator[Entry]:
        if self._lost:
            group, private = _reorder_group(step), inputs.fingerprint.private
            for digest in (*map(inputs.hash_value, inputs.parts.values), private, private and _ANY_PRIVATE):
                if earlier_step := self._lost.get((group, digest)):
                    yield earlier_step

    def find(self, values: Sequence[Value]) -> Taint | None:
        """Return a taint whose value equals or occurs in one of `values`."""
        if not self._tainted:
            return None
        texts = _TextIndex([value.text for value in values])
        without_times = _TextIndex([value.text for value in values if not issubclass(value.kind, date)])
        for text, taint in [*self._tainted.items()]:
            if issubclass(taint.value.kind, date):  # an equal value may be a separate clock reading
                is_found = without_times.has(text) or any(
                    value.source is taint.value.source for value in values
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


class _TextIndex:
    """Strings to search for tainted values."""

    def __init__(self, texts: Sequence[str]) -> None:
        self._joined = "\n".join(texts)
        self.whole = {*texts, *_ID_SUFFIX.findall(self._joined)}

    def has(self, text: str) -> bool:
        """Return whether any string equals `text` or contains it as a whole word."""
        if text in self.whole or len(text) < SUBSTRING_LENGTH_MIN or text not in self._joined:
            return text in self.whole
        return len(text) > 100 or bool(re.search(f"(?<![a-z]){re.escape(text)}(?![a-z])", self._joined))


def _new_id_suffixes(text: str, inputs: Inputs) -> list[str]:
    return [suffix for suffix in _ID_SUFFIX.findall(text) if not inputs.journal.has_substring(suffix)]


def _reorder_group(entry: Entry) -> str:
    """Return a key that is equal for steps or calls that a reordering could swap."""
    return f"{entry.type} {entry.data.partition(' ')[2]}" if entry.kind == "call" else step_name(entry)

"""Finds two steps that a replay could not tell apart, although they are not the same."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from contextlib import suppress
from typing import Any, Final

from ..._protocol.entries import Entry
from ..._protocol.holds import DIFFERS
from ..._protocol.redaction import redact
from ..replay.identity import step_name
from ..signals import Halted
from .fingerprints import Inputs

_ALIKE: Final = (
    f"{DIFFERS}: two steps of {{name}} differ only in `{{input}}`, which is a credential or no plain data, "
    "so a replay could not tell them apart. Give each an argument that says what it is for, such as the"
    " account's name. If they only use a new client or token, get that inside the step. If their order is the"
    " same in every run, `quorumlog tx accept` lets this workflow go on"
)


class AmbiguousSteps:
    """The hidden inputs of the steps that one execution has asked for."""

    def __init__(self) -> None:
        self._hidden: dict[Hashable, Mapping[str, list[Any]]] = {}
        """By what the journal has of a step: what it lacks."""

    def add(self, step: Entry, inputs: Inputs, *, is_new: bool) -> None:
        """Note a step. Raises Halted if it `is_new`, and only what is hidden tells it from another."""
        if hidden := inputs.parts.hidden:
            key = step_name(step), step.origin, inputs.fingerprint.data, inputs.fingerprint.locations
            first = self._hidden.setdefault(key, hidden)
            for name in hidden if is_new and first is not hidden else ():
                if not _are_equal(first.get(name), hidden[name]):
                    raise Halted(_ALIKE.format(name=redact(step.name), input=name))


def _are_equal(first: object, second: object) -> bool:
    with suppress(Exception):  # a comparison may raise anything, as that of arrays does
        return first == second
    return False

"""An index of recorded entries by their place in the function, which finds the next one from any place."""

import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from ..._protocol.entries import Entry
from .scopes import Place

_NUMBER: Final = re.compile(r"(?<![^.-])(\d{2,6})($|[.-])")
"""Matches a number in a step id, and what follows it. An id that is derived from a child workflow's id (see
`Branch.note_child`) has no number in the enclosing branch."""


class _Step(NamedTuple):
    """An entry, as seen from one of the branches that contain it."""

    order: int
    entry: Entry
    number: int
    """The number of the step, or of the inner branch or task that has it."""
    is_in_task: bool
    """Whether it is a later step of a task that user code created."""
    requested_at: int
    number_max: int
    requested_at_max: int
    """The largest values in the branch so far. Unlike the values themselves, they allow a binary search."""


class PlaceIndex:
    """The recorded entries of each branch, including those of its inner branches, in the order given."""

    def __init__(self, entries: Iterable[tuple[Entry, int]]) -> None:
        """Index entries, each with the position at which the function requested it."""
        self._branches: defaultdict[str, list[_Step]] = defaultdict(list)
        for order, (entry, requested_at) in enumerate(entries):
            for found in _NUMBER.finditer(place := entry.place or entry.id):
                steps, number = self._branches[place[: found.start()]], int(found[1])
                number_max = max(number, steps[-1].number_max) if steps else number
                at_max = max(requested_at, steps[-1].requested_at_max) if steps else requested_at
                steps.append(_Step(order, entry, number, found[2] == "-", requested_at, number_max, at_max))

    def first_in_branch(self, place: Place, test: Callable[[Entry], bool]) -> Entry | None:
        """Return the first entry that passes `test`, at a place or later in its branch."""
        return next((step.entry for step in self._from(place, 0) if test(step.entry)), None)

    def first_after_branches(
        self, places: Sequence[Place], position: int, test: Callable[[Entry], bool]
    ) -> Entry | None:
        """Return the first entry that passes `test`, at or after any of `places`, and that was requested at
        `position` or later. Only the first step of each task counts."""
        firsts = (
            next(
                (step for step in self._from(place, position) if not step.is_in_task and test(step.entry)),
                None,
            )
            for place in places
        )
        first = min(filter(None, firsts), default=None, key=attrgetter("order"))
        return first.entry if first else None

    def _from(self, place: Place, position: int) -> Iterator[_Step]:
        steps = self._branches.get(place.prefix, [])
        start = max(
            bisect_left(steps, place.number, key=attrgetter("number_max")),
            bisect_left(steps, position, key=attrgetter("requested_at_max")),
        )
        later = map(steps.__getitem__, range(start, len(steps)))
        return (step for step in later if step.number >= place.number and step.requested_at >= position)

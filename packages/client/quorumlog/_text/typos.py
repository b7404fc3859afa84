"""Suggests the closest name for a mistyped one.

The guess is only displayed, never acted on, since a wrong guess could delete data.
"""

from collections.abc import Collection
from typing import Final

_CUTOFF: Final = 0.65
"""Low enough to match a three-letter word with two letters swapped."""


def did_you_mean(word: str, words: Collection[str]) -> str:
    """Return ": did you mean ...?" with the closest of `words`, or "" if none is close."""
    import difflib  # imported late: it takes 5 ms, and only a typo needs it

    lower = word.lower()
    matches = [other for other in words if len(lower) > 1 and other.startswith(lower)]
    best = matches if len(matches) == 1 else difflib.get_close_matches(lower, words, n=1, cutoff=_CUTOFF)
    return f": did you mean '{best[0]}'?" if best else ""

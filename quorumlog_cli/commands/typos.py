"""Guesses what a mistyped command or option was meant to be.

The guess is only shown: carrying it out could delete what nobody wanted to delete.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

_OTHER_WORDS: Final = {
    "delete": ("del", "remove"),
    "rm": ("del", "remove"),
    "remove": ("del",),
    "set": ("put",),
    "read": ("get",),
    "ls": ("get", "list", "status"),
    "ps": ("status",),
    "up": ("start", "cluster start"),
    "down": ("stop", "cluster stop"),
    "start": ("cluster start",),
    "stop": ("cluster stop",),
    "kill": ("cluster kill",),
    "transaction": ("txn",),
    "compaction": ("compact",),
    "endpoint": ("status",),
    "health": ("status",),
    "alarm": ("doctor",),
    "auth": ("manual auth",),
    "user": ("manual auth",),
    "role": ("manual auth",),
    "backup": ("snapshot save",),
    "restore": ("snapshot restore",),
}
"""Names that other tools use for our commands, and that fuzzy matching would not find."""

_LIKENESS_MIN: Final = 0.65
"""Low enough to match a three-letter word with two letters swapped."""


def did_you_mean(word: str, words: Collection[str]) -> str:
    """Return ": did you mean ...?" with the nearest of `words`, or "" if none is near."""
    import difflib  # imported late: it takes 5 ms, and only a typo needs it

    plain = word.lower()
    borrowed = [other for other in _OTHER_WORDS.get(plain, ()) if other.partition(" ")[0] in words]
    begun = [other for other in words if len(plain) > 1 and other.startswith(plain)]
    near = difflib.get_close_matches(plain, words, n=1, cutoff=_LIKENESS_MIN)
    found = borrowed or (begun if len(begun) == 1 else near)
    return f": did you mean '{found[0]}'?" if found else ""

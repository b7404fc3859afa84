"""Strips blanks and quotes from words, and splits lists of words."""

from __future__ import annotations

from typing import Final

_INVISIBLE: Final = (
    "".join(map(chr, (*range(9, 14), *range(28, 33), *range(0x2000, 0x2010), *range(0x2028, 0x2030))))
    + "\x85\xa0\u2060\u3000\ufeff"
)
"""Blanks, line ends, marks for the direction of text, and byte-order marks."""

_QUOTES: Final = ('""', "''", "\u201c\u201d", "\u201e\u201c", "\u2018\u2019")
"""Pairs of quotes: those of ASCII, and the typographic ones of word processors."""


def plain(text: str) -> str:
    """Return `text` without the blanks and invisible characters around it."""
    return text.strip(_INVISIBLE)


def unquoted(text: str) -> str:
    """Return `text` without blanks around it, and without the quotes that spreadsheets and environment files
    add."""
    word = plain(text)
    is_quoted = len(word) > 1 and (word[0] + word[-1]) in _QUOTES
    return plain(word[1:-1]) if is_quoted else word


def split_pair(text: str) -> tuple[str, str, str]:
    """Return the name, the equals sign and the value of `name = value`. Without the sign, the last two are
    empty."""
    name, equals, value = text.partition("=")
    return plain(name), equals, plain(value)


def split_list(text: str) -> list[str]:
    """Return the words between commas or line ends. Empty ones are dropped."""
    return [word for word in map(plain, text.replace("\n", ",").split(",")) if word]

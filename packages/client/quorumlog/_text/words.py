"""Helpers that strip whitespace and quotes from words, and split word lists."""

from typing import Final

_INVISIBLE: Final = (
    "".join(map(chr, (*range(9, 14), *range(28, 33), *range(0x2000, 0x2010), *range(0x2028, 0x2030))))
    + "\x85\xa0\u2060\u3000\ufeff"
)
"""Whitespace, line endings, text direction marks and byte-order marks."""

_QUOTES: Final = ('""', "''", "\u201c\u201d", "\u201e\u201c", "\u2018\u2019")


def plain(text: str) -> str:
    """Strip surrounding whitespace and invisible characters."""
    return text.strip(_INVISIBLE)


def unquoted(text: str) -> str:
    """Strip surrounding whitespace, and the quotes that spreadsheets and environment files add."""
    word = plain(text)
    is_quoted = len(word) > 1 and (word[0] + word[-1]) in _QUOTES
    return plain(word[1:-1]) if is_quoted else word


def split_pair(text: str) -> tuple[str, str, str]:
    """Split `name = value` like `str.partition`, and strip the name and the value."""
    name, equals, value = text.partition("=")
    return plain(name), equals, plain(value)


def split_list(text: str) -> list[str]:
    """Split on commas and newlines, dropping empty items."""
    return [word for word in map(plain, text.replace("\n", ",").split(",")) if word]

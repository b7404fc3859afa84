"""Variants of a request in which one field is odd."""

from collections.abc import Iterator

ODD = [None, True, -1, 2**62, 1.5, "", "a/\0\n", "x" * 300, [[]], {"a": 1}]


def variants(valid: dict) -> Iterator[dict]:
    """Yield copies in which one field is missing, or has an odd value."""
    for name in valid:
        yield {key: value for key, value in valid.items() if key != name}
        yield from (valid | {name: value} for value in ODD)

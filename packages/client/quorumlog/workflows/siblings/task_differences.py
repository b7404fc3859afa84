"""Finds out whether two tasks differ only in what they pass to their steps, as `one(url)` does.

Such tasks are interchangeable, so a replay may move them with that data. Any other task may have taken the
data from a pool. Only the answer is stored, so the comparison can include secrets.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable
from types import FunctionType
from typing import Any, Final

from ..digests import Digest
from ..tasks import STEP_CALL
from .fingerprints import inputs_of
from .parts import Path, describe, is_object, scalar_attributes, split

TEXT_MAX: Final = 1_000
"""A longer text counts as one word, since splitting it would block the event loop."""

_WORD: Final = re.compile(r"[^\W_]+")


def steps_identify_tasks(step: Digest, other: Digest, differing: Collection[int]) -> bool:
    """Return whether each of two tasks has passed its step every value that sets it apart from the other.

    Tasks with equal arguments qualify only if they consist of the step alone. Values are compared word by
    word, since one may have become part of a path or a URL. `differing` are the numbers of the inputs that
    are not the same object.
    """
    tasks = _differing_texts(step, other, [number for number in differing if number < 0])
    if tasks[0] == tasks[1]:
        return any(value is STEP_CALL for _, value in step.task_arguments)
    steps = _differing_texts(step, other, [number for number in differing if number >= 0])
    of_tasks, of_steps = _extra_words(*tasks), _extra_words(*steps)
    if not any(of_tasks):  # they have the same words in another order
        return not any(of_steps)
    passed = map(" ".join, of_steps)
    return all(word in text for words, text in zip(of_tasks, passed, strict=True) for word in words)


def _extra_words(first: Iterable[str], second: Iterable[str]) -> tuple[set[str], set[str]]:
    """Return for each of two lists of texts the words that it has more often than the other."""
    ours, theirs = (Counter(word for text in texts for word in _words(text)) for texts in (first, second))
    return {*ours - theirs}, {*theirs - ours}


def _words(text: str) -> list[str]:
    return _WORD.findall(text) if len(text) <= TEXT_MAX else [hex(hash(text))]


def _differing_texts(step: Digest, other: Digest, numbers: Collection[int]) -> list[list[str]]:
    """Describe for each of two steps those parts of some inputs that the steps do not share."""
    first, second = _parts_by_path(step, numbers), _parts_by_path(other, numbers)
    return [
        [text for path, part in own.items() if part is not others.get(path) for text in _texts(part)]
        for own, others in ((first, second), (second, first))
    ]


def _parts_by_path(digest: Digest, numbers: Collection[int]) -> dict[Path, Any]:
    parts: dict[Path, Any] = {}
    inputs = inputs_of(digest)
    for number in sorted(inputs.keys() & numbers):
        whole = inputs[number].value
        parts |= {(number, *path): part for path, part in split(whole)}
        if type(whole) is FunctionType:  # `split` yields only its variables
            parts[(number,)] = whole
    return parts


def _texts(part: Any) -> list[str]:
    """Describe a part. Code, a large container and an object without attributes count by their addresses."""
    if type(part) is FunctionType:
        part = part.__code__
    if is_object(part):
        return [text for _, text in scalar_attributes(part)] or [hex(id(part))]
    is_large = issubclass(type(part), (list, tuple, set, frozenset, dict)) and len(part) > 0
    return [hex(id(part)) if is_large else describe(part)]

"""Hashes the values in the inputs of a step, so that `records.py` can tell steps apart.

Each value has its own hash, so one that differs in a replay, such as the time, does not hide that the others
are the same. With fewer than 32 bits, a new value could match some step by chance.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from datetime import date
from enum import StrEnum
from hashlib import blake2s
from itertools import chain, islice, repeat
from typing import Any, Final, NamedTuple
from uuid import UUID

from ..._protocol.entries import Entry
from ..._protocol.redaction import is_secret_name
from ..digests import Digest, has_time
from ..snapshots import CALLABLES
from .parts import (
    Path,
    bound_with_names,
    describe,
    is_compared_by_value,
    is_credential,
    is_described_fully,
    is_object,
    parts_of_url,
    scalar_attributes,
    scalar_text,
    split,
)

TASK_VALUES_MAX: Final = 8
"""How many values in one argument of a task count."""
INDEX_MAX: Final = 10_000
"""The largest integer that may be an index, since a workflow has no more steps than this."""

_BOUND_FROM: Final = 100
"""The number of the first input to which a function is bound. It stays if a deploy adds an argument."""
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d([T ]\d\d:[\d:.+Z-]+)?")
_JSON_SCALAR: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|-?\d[\d.]*')


class Kind(StrEnum):
    """The kinds of values, each with the letter that its fingerprints begin with."""

    INDEX = "i"
    """A small integer among the arguments of a step or of its task."""
    TASK = "a"
    """Any other argument of its task. Its hash is stored only if the journal has the value anyway."""
    TASK_ID = "n"
    """The string that identifies its task (`task_ids.py`)."""
    TIME = "t"
    """A value that contains a date or a time."""
    PRIVATE = "p"
    """A credential, or an attribute of an object that is compared by identity, such as a client. Its hash is
    stored only if the journal has the value anyway."""
    DATA = "d"
    """Any other value."""


IN_JOURNAL: Final = "*"
"""Follows a stored fingerprint if the journal had its value."""
OPAQUE: Final = Kind.PRIVATE.value
"""Stored in place of a fingerprint if siblings differ in a value that is not hashed, such as a token."""
TASKS_DIFFER: Final = Kind.TASK.value
"""Stored in place of a fingerprint if the data of two siblings does not identify their tasks."""


class Input(NamedTuple):
    """An argument of a step or of its task, or a variable of its function."""

    name: str = ""
    value: Any = None


class Value(NamedTuple):
    """A part of one of a step's inputs."""

    kind: Kind
    input: int
    path: Path
    text: str

    @property
    def is_date(self) -> bool:
        return _DATE.fullmatch(self.text) is not None

    def fingerprint(self, salt: str) -> str:
        content = repr((salt, self.input, self.path, self.text)).encode()
        return f"{self.kind}{self.input}.{blake2s(content, digest_size=4).hexdigest()}"


class JournalValues:
    """The strings and numbers in a journal. Their hashes reveal no secret, and no replay alters them."""

    def __init__(self, arguments: str, entries: Iterable[Entry]) -> None:
        """`arguments` are those of the workflow, as JSON."""
        self._unread = [arguments]
        self._texts: set[str] = set()
        self.add(entries)

    def add(self, entries: Iterable[Entry]) -> None:
        self._unread += [each.data for each in entries if each.kind in ("done", "event", "message")]

    def __contains__(self, value: Value) -> bool:
        while self._unread:
            texts = [each.strip('"') for each in _JSON_SCALAR.findall(self._unread.pop())]
            self._texts.update(
                texts, (part for url in texts if "://" in url for _, part in parts_of_url(url))
            )
        if value.is_date:  # JSON has other forms of a time than `str`
            iso = value.text.replace(" ", "T")
            return not self._texts.isdisjoint((value.text, iso, iso.replace("+00:00", "Z")))
        return json.dumps(value.text).strip('"') in self._texts


def is_label(fingerprint: str) -> bool:
    """Return whether a fingerprint describes a step's index or its task, rather than what it works on."""
    return kind_of(fingerprint) in (Kind.INDEX, Kind.TASK, Kind.TASK_ID)


def kind_of(fingerprint: str) -> Kind:
    return Kind(fingerprint[0])


def input_of(fingerprint: str) -> int:
    return int(fingerprint[1:].partition(".")[0])


def is_index(value: object) -> bool:
    """Return whether a value may come from `enumerate`, and so say nothing about the item at its position."""
    return type(value) is int and 0 <= value <= INDEX_MAX


def inputs_of(digest: Digest) -> dict[int, Input]:
    """Return by number a step's arguments, what its function is bound to, and the arguments of its task.

    Those of the task have negative numbers.
    """
    function = digest.function
    bound = bound_with_names(function) if isinstance(function, CALLABLES) else [("", function)]
    numbered = (
        *enumerate(zip(chain(digest.names, repeat("")), digest.passed, strict=False)),
        *enumerate(bound, max(_BOUND_FROM, len(digest.passed))),
        *((-number, each) for number, each in enumerate(digest.task_arguments, 1)),
    )
    return {number: Input(*each) for number, each in numbered}


def differing_inputs(digest: Digest, other: Digest) -> list[int]:
    """Return the numbers of the inputs in which two steps do not have the same object."""
    ours, theirs = inputs_of(digest), inputs_of(other)
    return [
        key for key in ours | theirs if ours.get(key, Input()).value is not theirs.get(key, Input()).value
    ]


def values_of(digest: Digest, numbers: Iterable[int]) -> Iterator[Value]:
    """Yield the values in the inputs with these numbers."""
    inputs = inputs_of(digest)
    for number in inputs.keys() & numbers:
        name, whole = inputs[number]
        # A task's `key` may be an API key from a pool, unless it is a small integer.
        if number < 0 and (is_credential(name) if is_index(whole) else is_secret_name(name)):
            continue
        if is_index(whole) and (number < 0 or str(whole) in digest.simple):
            yield Value(Kind.INDEX, number, (), str(whole))
        elif number < 0:
            for path, part in islice(split(whole), TASK_VALUES_MAX):
                if (text := scalar_text(part)) is not None:
                    yield Value(Kind.TASK, number, path, text)
        else:
            for path, part in split(whole):
                yield from _values_in(number, name, path, part)


def _values_in(number: int, name: str, path: Path, part: Any) -> Iterator[Value]:
    if not is_object(part):
        yield _value(number, name, path, describe(part))
        return
    for attribute, text in scalar_attributes(part):
        value = _value(number, name, (*path, attribute), text)
        if is_compared_by_value(part):
            yield value
        elif not (text.isdecimal() and float(text) <= INDEX_MAX):  # a journal has such numbers by chance
            yield value._replace(kind=Kind.PRIVATE)


def scalars_left_out(digest: Digest) -> Iterator[Value]:
    """Yield the strings, integers, dates and UUIDs in a step's arguments that its digest does not cover."""
    covered = digest.values()
    for number, (name, argument) in enumerate(zip(digest.names, digest.passed, strict=False)):
        for path, part in split(argument):
            if issubclass(type(part), (str, int, date, UUID)):
                if (text := describe(part)) and text not in covered:
                    yield _value(number, name, path, text)


def opaque_ids(digest: Digest, numbers: Iterable[int]) -> list[int]:
    """Return the identities of the objects in some inputs that a fingerprint does not describe fully."""
    inputs = inputs_of(digest)
    parts = (part for key in numbers if key >= 0 and key in inputs for _, part in split(inputs[key].value))
    return [id(part) for part in parts if not is_described_fully(part)]


def _value(number: int, name: str, path: Path, text: str) -> Value:
    if any(is_credential(each) for each in (name, *path) if isinstance(each, str)):
        return Value(Kind.PRIVATE, number, path, text)
    return Value(Kind.TIME if has_time(text) else Kind.DATA, number, path, text)

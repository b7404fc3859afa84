"""Splits the inputs of a step into values, and hashes each, so that `siblings.py` can tell steps apart.

Unlike a digest, this leaves out no value for its name or its form. Each value has its own hash, so one that
differs in a replay, such as a rotated token, does not hide that the others are the same.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import date
from enum import Enum
from hashlib import blake2s
from types import MemberDescriptorType
from typing import Any, Final, NamedTuple
from uuid import UUID

from .._protocol.entries import Entry
from .digests import Digest, field_names
from .sharing import package_of
from .snapshots import CALLABLES, bound_to

FINGERPRINTS_MAX: Final = 64
"""For one input, which keeps entries small. A part that has more values than its share counts as one."""
VISITS_MAX: Final = 10_000
"""How much of such a part is read. That blocks the event loop."""

_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d([T ]\d\d:[\d:.+Z-]+)?")
_JSON_SCALAR: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|-?\d[\d.]*')
_WITH_TEXT: Final = frozenset(
    ("datetime", "decimal", "fractions", "ipaddress", "pathlib", "pydantic", "pydantic_core", "uuid", "yarl")
)
"""The packages whose objects are values, for which `str` has no side effect. It masks a `SecretStr`."""


class Value(NamedTuple):
    """A part of one of a step's inputs."""

    input: int
    path: tuple[object, ...]
    text: str

    @property
    def is_date(self) -> bool:
        return _DATE.fullmatch(self.text) is not None

    def fingerprint(self, salt: str) -> str:
        return f"{self.input}.{blake2s(repr((salt, *self)).encode(), digest_size=4).hexdigest()}"


class PublicValues:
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
            self._texts.update(each.strip('"') for each in _JSON_SCALAR.findall(self._unread.pop()))
        if value.is_date:  # JSON has other forms of a time than `str`
            iso = value.text.replace(" ", "T")
            return not self._texts.isdisjoint((value.text, iso, iso.replace("+00:00", "Z")))
        return json.dumps(value.text).strip('"') in self._texts


def input_of(fingerprint: str) -> int:
    return int(fingerprint.partition(".")[0])


def inputs_of(digest: Digest) -> dict[int, Any]:
    """Return a step's arguments by position, and what its function is bound to, by negative numbers."""
    function = digest.function
    bound = bound_to(function) if isinstance(function, CALLABLES) else [function]
    return dict(enumerate(digest.passed)) | {-number: each for number, each in enumerate(bound, 1)}


def values_in(number: int, whole: Any) -> Iterator[Value]:
    """Yield the values in the input with this number."""
    for path, value in _split(whole):
        yield Value(number, path, _text_of_all(value) if _parts(value) else _text_of_one(value))


def scalars_left_out(digest: Digest) -> Iterator[Value]:
    """Yield the strings, integers, dates and UUIDs in a step's arguments that its digest does not cover."""
    covered = digest.values()
    for number, argument in enumerate(digest.passed):
        for path, value in _split(argument):
            if issubclass(type(value), (str, int, date, UUID)):
                if (text := _text_of_one(value)) and text not in covered:
                    yield Value(number, path, text)


def opaque_ids(digest: Digest) -> list[int]:
    """Return the identities of the objects in a step's inputs that a fingerprint does not describe fully."""
    values = (value for whole in inputs_of(digest).values() for _, value in _split(whole))
    return [id(value) for value in values if _is_opaque(value)]


def _is_opaque(value: Any) -> bool:
    kind = type(value)
    if issubclass(kind, (list, tuple, set, frozenset, dict)) or package_of(kind.__module__) == "quorumlog":
        return False
    return hasattr(kind, "get_secret_value") or _scalar(value) is None


def _split(whole: Any) -> Iterator[tuple[tuple[object, ...], Any]]:
    """Yield the parts of an input that get a fingerprint each, with their paths."""
    pending: list[tuple[tuple[object, ...], Any, int]] = [((), whole, FINGERPRINTS_MAX)]
    for path, value, share in pending:
        is_large = issubclass(type(value), (list, tuple, set, frozenset, dict)) and len(value) >= share
        parts = [] if is_large else _parts(value)
        if 0 < len(parts) < share:
            pending += [((*path, key), part, (share - 1) // len(parts)) for key, part in parts]
        else:
            yield path, value


def _parts(value: Any) -> list[tuple[Any, Any]]:
    """Return the parts of a value with their keys, in an order that is the same in every process."""
    kind: type = type(value)  # `isinstance` would evaluate a lazy proxy
    names = field_names(kind)
    if issubclass(kind, str):
        return [*enumerate(re.split("[/?&@]", value))] if "://" in value else []
    if issubclass(kind, list | tuple):
        return [*enumerate(value)]
    if issubclass(kind, set | frozenset):
        return [*enumerate(sorted(map(_text_of_key, [*value])))]
    if issubclass(kind, dict):
        return sorted(((_text_of_key(key), each) for key, each in [*value.items()]), key=lambda item: item[0])
    if issubclass(kind, CALLABLES):
        return [*enumerate(bound_to(value))]
    attributes = _attributes(value) if names else {}  # `getattr` could make an ORM query its database
    return [(name, attributes.get(name)) for name in names]


def _text_of_all(whole: Any) -> str:
    pending, texts = [whole], []
    for value in pending:
        parts = _parts(value)[: VISITS_MAX - len(pending)] if len(pending) < VISITS_MAX else []
        texts.append([key for key, _ in parts] or _text_of_one(value))
        pending += [part for _, part in parts]
    return repr(texts)


def _text_of_key(key: Any) -> str:
    """Describe a key of a dict or a member of a set. Following its references could lead back to that."""
    return repr([*map(_text_of_key, key)]) if issubclass(type(key), tuple) else _text_of_one(key)


def _text_of_one(value: Any) -> str:
    """An object of any other class is described by its scalar attributes: the public ones, if it has any."""
    if (text := _scalar(value)) is not None:
        return text
    kind = type(value)
    attributes = {} if package_of(kind.__module__) == "quorumlog" else _attributes(value)
    names = [name for name in attributes if not name.startswith("_")] or attributes
    return repr((kind.__name__, [(name, _scalar(attributes[name])) for name in sorted(names)]))


def _scalar(value: Any) -> str | None:
    kind = type(value)
    if issubclass(kind, bytes | bytearray):
        return blake2s(value).hexdigest()
    if issubclass(kind, int) and value.bit_length() > 1_000:  # `str` may refuse it
        return hex(value)
    is_scalar = issubclass(kind, str | int | float | range | Enum | type)
    return str(value) if is_scalar or package_of(kind.__module__) in _WITH_TEXT else None


def _attributes(value: Any) -> dict[str, Any]:
    """Return what an object has in its `__dict__` and its slots, without calling any property."""
    found = {}
    with suppress(Exception):  # it has none, or is a proxy without an object
        found = dict(object.__getattribute__(value, "__dict__"))
    for base in type(value).__mro__:
        for name, slot in vars(base).items() if "__slots__" in vars(base) else ():
            if type(slot) is MemberDescriptorType:
                with suppress(AttributeError):
                    found[name] = slot.__get__(value)
    return found

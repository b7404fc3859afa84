"""Splits the inputs of a step into values, and hashes each, so that `siblings.py` can tell steps apart.

Each value has its own hash, so one that differs in a replay, such as the time, does not hide that the others
are the same. With fewer than 32 bits, a new value could match some step by chance.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import date
from enum import Enum, StrEnum
from functools import lru_cache, partial
from hashlib import blake2s
from itertools import chain, islice, repeat
from types import FunctionType, MemberDescriptorType
from typing import Any, Final, NamedTuple
from urllib.parse import unquote
from uuid import UUID

from .._protocol.entries import Entry
from .._protocol.redaction import is_secret_name
from ..values import parameters_of
from .digests import Digest, covered_text, field_names, has_time
from .sharing import package_of
from .snapshots import CALLABLES, bound_to

FINGERPRINTS_MAX: Final = 64
"""For one input, which keeps entries small. A part that has more values than its share counts as one."""
VISITS_MAX: Final = 10_000
"""How much of such a part is read. That blocks the event loop."""
INDEX_MAX: Final = 10_000
"""A workflow has no more steps than this."""

_BOUND_FROM: Final = 100
"""The number of the first input to which a function is bound. It stays if a deploy adds an argument."""
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d([T ]\d\d:[\d:.+Z-]+)?")
_SECRET_KEY: Final = re.compile(r"(api|access|private|signing).?key", re.I)
_JSON_SCALAR: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|-?\d[\d.]*')
_WITH_TEXT: Final = frozenset(
    ("datetime", "decimal", "fractions", "ipaddress", "pathlib", "pydantic", "pydantic_core", "uuid", "yarl")
)
"""The packages whose objects are values, for which `str` has no side effect. It masks a `SecretStr`."""


class Kind(StrEnum):
    """The kinds of values, each with the letter that its fingerprints begin with."""

    LABEL = "l"
    """An index among a step's arguments, or what a digest would cover of an argument of its task."""
    TIME = "t"
    """What a digest leaves out because it contains a date or a time."""
    PRIVATE = "p"
    """A credential, or an attribute of an object that is compared by identity, such as a client. Its hash is
    stored only if the journal has the value anyway."""
    DATA = "d"
    """Any other value."""


IN_JOURNAL: Final = "*"
"""Follows a stored fingerprint if the journal had its value."""
OPAQUE: Final = Kind.PRIVATE.value
"""Is stored like a fingerprint, and says that siblings differ in something that has none."""


class Input(NamedTuple):
    """An argument of a step or of its task, or a variable of its function."""

    name: str = ""
    value: Any = None


class Value(NamedTuple):
    """A part of one of a step's inputs."""

    kind: Kind
    input: int
    path: tuple[object, ...]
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
            self._texts.update(each.strip('"') for each in _JSON_SCALAR.findall(self._unread.pop()))
        if value.is_date:  # JSON has other forms of a time than `str`
            iso = value.text.replace(" ", "T")
            return not self._texts.isdisjoint((value.text, iso, iso.replace("+00:00", "Z")))
        return json.dumps(value.text).strip('"') in self._texts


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
    bound = _bound_with_names(function) if isinstance(function, CALLABLES) else [("", function)]
    numbered = (
        *enumerate(zip(chain(digest.names, repeat("")), digest.passed, strict=False)),
        *enumerate(bound, max(_BOUND_FROM, len(digest.passed))),
        *((-number, ("", each)) for number, each in enumerate(digest.task_arguments, 1)),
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
    for number in numbers:
        if number not in inputs:
            continue
        name, whole = inputs[number]
        if number < 0 or (is_index(whole) and str(whole) in digest.simple):
            if text := covered_text(whole):
                yield Value(Kind.LABEL, number, (), text)
            continue
        for path, part in _split(whole):
            if _parts(part):
                yield _value(number, name, path, _text_of_all(part))
            elif not _is_opaque(part):
                yield _value(number, name, path, _text_of_one(part))
            else:
                for attribute, text in _scalar_attributes(part)[:FINGERPRINTS_MAX]:
                    value = _value(number, name, (*path, attribute), text)
                    yield value if _is_compared_by_value(part) else value._replace(kind=Kind.PRIVATE)


def scalars_left_out(digest: Digest) -> Iterator[Value]:
    """Yield the strings, integers, dates and UUIDs in a step's arguments that its digest does not cover."""
    covered = digest.values()
    for number, (name, argument) in enumerate(zip(digest.names, digest.passed, strict=False)):
        for path, part in _split(argument):
            if issubclass(type(part), (str, int, date, UUID)):
                if (text := _text_of_one(part)) and text not in covered:
                    yield _value(number, name, path, text)


def opaque_ids(digest: Digest, numbers: Iterable[int]) -> list[int]:
    """Return the identities of the objects in some inputs that a fingerprint does not describe fully."""
    inputs = inputs_of(digest)
    parts = (part for key in numbers if key >= 0 and key in inputs for _, part in _split(inputs[key].value))
    return [id(part) for part in parts if _is_opaque(part)]


def _value(number: int, name: str, path: tuple[object, ...], text: str) -> Value:
    if any(_is_credential(each) for each in (name, *path) if isinstance(each, str)):
        return Value(Kind.PRIVATE, number, path, text)
    return Value(Kind.TIME if has_time(text) else Kind.DATA, number, path, text)


@lru_cache(1_024)
def _is_credential(name: str) -> bool:
    """Return whether a name is that of a credential. Unlike in a digest, `key` alone is not enough."""
    return is_secret_name(name if _SECRET_KEY.search(name) else name.lower().replace("key", ""))


def _bound_with_names(function: Any) -> list[tuple[str, Any]]:
    """Return `bound_to(function)`, with the name of each variable or parameter; "" if it has none."""
    names: list[str] = []
    if isinstance(function, FunctionType):
        code, defaults = function.__code__, len(function.__defaults__ or ())
        names += code.co_freevars + code.co_varnames[code.co_argcount - defaults : code.co_argcount]
        names += function.__kwdefaults__ or ()
    elif isinstance(function, partial):
        positional = chain(parameters_of(function.func).names, repeat(""))
        names += "", *islice(positional, len(function.args)), *function.keywords
    return [*zip(chain(names, repeat("")), bound_to(function), strict=False)]


def _is_opaque(value: Any) -> bool:
    kind = type(value)
    if issubclass(kind, (list, tuple, set, frozenset, dict)) or package_of(kind.__module__) == "quorumlog":
        return False
    return hasattr(kind, "get_secret_value") or (value is not None and _scalar(value) is None)


def _is_compared_by_value(value: Any) -> bool:
    return any("__eq__" in vars(base) for base in type(value).__mro__[:-1])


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
        return _parts_of_url(value) if "://" in value else []
    if issubclass(kind, list | tuple):
        return [*enumerate(value)]
    if issubclass(kind, set | frozenset):
        return [*enumerate(sorted(map(_text_of_key, [*value])))]
    if issubclass(kind, dict):
        return sorted(((_text_of_key(key), each) for key, each in [*value.items()]), key=lambda item: item[0])
    if issubclass(kind, CALLABLES):
        return [(name or index, each) for index, (name, each) in enumerate(_bound_with_names(value))]
    attributes = _attributes(value) if names else {}  # `getattr` could make an ORM query its database
    return [(name, attributes.get(name)) for name in names]


def _parts_of_url(url: str) -> list[tuple[Any, Any]]:
    """Return a URL's user info, its host, the segments of its path, and the parameters of its query."""
    scheme, _, rest = url.partition("://")
    location, _, query = rest.partition("?")
    authority, *segments = location.split("/")
    user_info, _, host = authority.rpartition("@")
    parameters = (each.partition("=") for each in query.split("&"))
    named = ((name, unquote(text)) for name, _, text in parameters)
    return [("credentials", user_info), *enumerate((scheme, host, *segments)), *named]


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
    """Describe a value without parts. An object of an unknown class is described by its scalar attributes."""
    text = _scalar(value)
    return repr((type(value).__name__, _scalar_attributes(value))) if text is None else text


def _scalar_attributes(value: Any) -> list[tuple[str, str]]:
    """Return the names and texts of an object's scalar attributes: the public ones, if it has any."""
    kind = type(value)
    is_hidden = package_of(kind.__module__) == "quorumlog" or hasattr(kind, "get_secret_value")
    attributes = {} if is_hidden else _attributes(value)
    names = [name for name in attributes if not name.startswith("_")] or attributes
    return [(name, text) for name in sorted(names) if (text := _scalar(attributes[name])) is not None]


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

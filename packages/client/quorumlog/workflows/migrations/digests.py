"""The digest of a step's arguments, which is all that an entry without a fingerprint says of them.

It is still stored: the previous release reads this. It leaves out:

    objects       whatever is not plain data, such as a connection, a client or a `SecretStr`
    credentials   parameters, keys and fields that are named like one, and all of a URL but its path
    times         dates and times, also as ISO strings or in Unix time, and floats with many decimals
    order         that of the items within one argument, which may come from a set

What remains is hashed together, with the workflow's id, to 32 bits. Journals have these digests, so the
rules are fixed.

`OldSteps` compares steps with such entries. A digest leaves much out. So concurrent steps with equal digests
have hashes of the values in which they differ, in `Entry.sibling`: the id of the first of them, the hashes
that only this step has, and those that only the first has. The first step of a task may instead have a hash
of its arguments in `Entry.data`.
"""

from __future__ import annotations

import re
from base64 import b64encode
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from hashlib import blake2s, sha256
from numbers import Number
from pathlib import PurePath
from types import CellType, FunctionType
from typing import Any, Final, NamedTuple, TypeAlias
from urllib.parse import unquote
from uuid import UUID

from ..._protocol.entries import Entry
from ..._protocol.redaction import is_credential_name, is_secret_name
from ...transactions import to_payload
from ...values import NotStorable, is_model, parameters_of, to_exact_json
from ...values.parts import field_names, has_default
from ..introspection.functions import bound_to, closure_of, positional_defaults

Field: TypeAlias = tuple[type, str]
"""A class, and the name of one of its fields."""

VALUES_MAX: Final = 200
"""The values in one argument. A larger one does not count, so that no step is slow to ask for."""
CHARACTERS_MAX: Final = 200

_TIME: Final = re.compile(r"\d{4}-\d\d-\d\d|\d\d:\d\d:\d\d")
_URL: Final = re.compile(r"[\w+.-]+://[^/]*|\?.*")
_UNIX_TIMES: Final = tuple((1.5e9 * unit, 4e9 * unit) for unit in (1, 1e3, 1e6, 1e9))
_SCALARS: Final = frozenset((str, int, float, bool, type(None)))

_is_secret = lru_cache(1_024)(is_secret_name)

_HASHES: Final = re.compile(r"([dpt])\d+\.([0-9a-f]{8})")
"""Matches the hash of one value of a step: data, a credential that the journal has, or a time."""
_PLAIN_TYPES: Final = (str, bytes, Number, Enum, date, time, timedelta, PurePath, UUID)
_BOUND_FROM: Final = 100
"""The number of the first input to which a function is bound."""


class Digest(NamedTuple):
    """The parts of a step's arguments that are hashed."""

    salt: str
    arguments: Sequence[Any]
    simple: Sequence[str]
    """For each argument: its value, if it is a single one."""
    nested: Sequence[Sequence[str]]
    """For each argument: the values in it, if it is a container, a dataclass or a model."""
    fields: str
    """The tags of the fields of those dataclasses and models."""
    function: Callable[..., Any] | None
    passed: Sequence[Any]
    """The arguments as they were passed, with nothing left out. For a `post`: its URL and its payload."""

    def text(self, count: int | None = None) -> str:
        """Return the stored form for the first `count` arguments: their number, and a hash of each kind."""
        simple, nested = self.simple[:count], self.nested[:count]
        if not simple:
            return ""
        text = f"{len(simple)}:{self._hash(simple)}"
        return f"{text}:{self._hash([*map(sorted, nested)])}" if any(nested) else text

    def texts(self, count: int, fields: str) -> Iterator[str]:
        """Yield what it may have been when a step was recorded with `count` arguments and these fields: as it
        is, and without the fields that a deploy may have added since."""
        yield self.text(count)
        added: dict[Field, bool] = {}
        for argument in self.arguments:
            for value in (argument, *descendants(argument, limit=10 * VALUES_MAX)):
                kind: type = type(value)
                for name in field_names(kind):
                    if field_tag((kind, name)) not in fields:
                        added[kind, name] = added.get((kind, name), True) and has_default(value, name)
        if without := {field for field, is_default in added.items() if is_default}:
            yield self._replace(nested=[_texts(descendants(each, without)) for each in self.arguments]).text(
                count
            )

    def matches(self, recorded: str, fields: str) -> bool:
        return recorded in self.texts(int(recorded.partition(":")[0]), fields)

    def _hash(self, values: object) -> str:
        return blake2s(repr((self.salt, values)).encode(), digest_size=4).hexdigest()


def digest_of_call(
    gid: str, function: Callable[..., Any], arguments: Sequence[Any], skipped: int = 0
) -> Digest:
    """Return the digest of a call. `skipped` parameters come before `arguments`, such as a cursor.

    What a partial has bound counts too, and so do the variables of a lambda.
    """
    names = parameters_of(function).names[skipped:] if arguments else ()
    names += names[-1:] * (len(arguments) - len(names))  # those of *args
    named = [*bound_arguments(function), *zip(names, arguments, strict=False)]
    return _digest(gid, named, function, arguments)


def digest_of_post(gid: str, url: str, payload: Any) -> Digest:
    return _digest(gid, [("payload", payload)], None, (url, payload))


def _digest(
    gid: str,
    named: Iterable[tuple[str, Any]],
    function: Callable[..., Any] | None,
    passed: Sequence[Any],
) -> Digest:
    arguments = [None if _is_secret(name) else value for name, value in named]
    nested: list[Sequence[str]] = []
    kinds: set[type] = set()
    for argument in arguments:
        if type(argument) in _SCALARS:
            nested.append(())
        else:
            nested.append(_texts(parts := descendants(argument)))
            kinds.update(map(type, (argument, *parts)))
    fields = "".join(sorted(map(_field_tags, kinds))) if kinds else ""
    return Digest(gid, arguments, [*map(text_of, arguments)], nested, fields, function, passed)


def field_tag(field: Field) -> str:
    """Return four characters that stand for a field in a journal."""
    kind, name = field
    return b64encode(blake2s(f"{kind.__name__}.{name}".encode(), digest_size=3).digest()).decode()


@lru_cache(1_024)
def _field_tags(kind: type) -> str:
    return "".join(field_tag((kind, name)) for name in field_names(kind))


def bound_arguments(function: Any) -> Iterator[tuple[str, Any]]:
    """Yield the names and values that a partial has bound, or that a lambda refers to."""
    if isinstance(function, partial):
        yield from zip(parameters_of(function.func).names, function.args, strict=False)
        yield from function.keywords.items()
    elif getattr(function, "__name__", "") == "<lambda>":
        yield from positional_defaults(function)
        yield from ((name, value) for name, value, _ in closure_of(function))


def text_of(value: Any) -> str:
    """Return a single value as text, which is the same after a round trip through JSON; "" if none counts."""
    if isinstance(value, Enum):
        value = value.value
    if isinstance(value, str):
        text = value[:CHARACTERS_MAX]
        return "" if _TIME.search(text) else _URL.sub("", text) if "://" in text else text
    if isinstance(value, float):
        return f"{value + 0.0:.15g}" if abs(value - round(value, 4)) < 1e-9 and not _is_time(value) else ""
    if isinstance(value, int):
        return "" if value.bit_length() > 1_000 or _is_time(value) else str(value)
    return str(value) if isinstance(value, Decimal | UUID) else ""


def _is_time(number: float) -> bool:
    return number > 1e9 and any(first < number < last for first, last in _UNIX_TIMES)


def _texts(values: Iterable[Any]) -> list[str]:
    return [*filter(None, map(text_of, values))]


def descendants(argument: Any, without: Collection[Field] = (), limit: int = VALUES_MAX) -> list[Any]:
    """Return the parts of an argument at any depth; none if there are too many."""
    found: list[Any] = [] if isinstance(argument, str | int | float) else [argument]
    for value in found:
        if type(value) not in _SCALARS:
            parts = _parts(value, without, limit)
            if len(found) + len(parts) > limit:
                return []
            found += parts
    return found[1:]


def _parts(value: Any, without: Collection[Field], limit: int) -> Sequence[Any]:
    """Return the parts of a value. A container is copied at once, since a thread may be changing it."""
    fields: list[tuple[Any, Any]]
    kind: type = type(value)
    if without and isinstance(value, tuple) and (names := field_names(kind)):
        return [each for name, each in zip(names, value, strict=True) if (kind, name) not in without]
    if isinstance(value, list | tuple | set | frozenset):
        return [*value] if len(value) <= limit else range(len(value))
    if isinstance(value, dict):
        if len(value) > limit:
            return range(len(value))
        fields = [*value.items()]
        return [part for key, each in fields if not _is_secret(str(key)) for part in (key, each)]
    if is_model(value):
        fields = [*vars(value).items()]
    else:
        fields = [(name, getattr(value, name, None)) for name in field_names(kind)]
    return [each for name, each in fields if not _is_secret(name) and (kind, name) not in without]


class _Shape(NamedTuple):
    arguments: int
    """Their number; -1 for the hash in `Entry.data`."""
    fields: str = ""


class OldSteps:
    """The hashes by which a journal tells concurrent steps apart."""

    def __init__(self, recorded: Sequence[Entry]) -> None:
        self._had: defaultdict[str, set[str]] = defaultdict(set)
        self._times: set[str] = set()
        """The hashes of times. A replay may lack those, and still ask for the same step."""
        records = {e.id: e.sibling.split(":") for e in recorded if e.sibling.count(":") == 2}
        for first, _, only_first in records.values():
            self._had[first] |= self._parse(only_first)
        for step, (first, only_own, only_first) in records.items():
            self._had[step] |= self._parse(only_own) | (self._had[first] - self._parse(only_first))
        self._last: tuple[Digest, set[str]] | None = None

    def _parse(self, text: str) -> set[str]:
        found = _HASHES.findall(text)
        self._times.update(each for kind, each in found if kind == "t")
        return {each for _, each in found}

    def shape_and_hash(self, recorded: Entry) -> tuple[Hashable, str]:
        if recorded.kind == "begun" and recorded.data:
            return _Shape(-1), recorded.data
        return _Shape(int(recorded.arguments.partition(":")[0] or 0), recorded.fields), recorded.arguments

    def hashes(self, shape: Hashable, digest: Digest) -> Iterable[str]:
        """Return what an entry of this shape would have for a step."""
        assert isinstance(shape, _Shape)
        return [_task_hash(digest)] if shape.arguments < 0 else digest.texts(*shape)

    def has_same_scalars(self, recorded: Entry, digest: Digest) -> bool:
        count = int(recorded.arguments.partition(":")[0] or 0)
        return bool(count) and recorded.arguments.split(":")[:2] == digest.text(count).split(":")[:2]

    def is_exact(self, recorded: Entry, digest: Digest) -> bool:
        """Return whether a step with the same digest has all the values of a recorded one."""
        return not self._had.get(recorded.id) or self._had[recorded.id] <= self._hashes_of(digest)

    def may_be(self, recorded: Entry, digest: Digest) -> bool:
        """Return whether a step has all the values of a recorded one, apart from times."""
        return not self._had.get(recorded.id) or self._had[recorded.id] - self._times <= self._hashes_of(
            digest
        )

    def closeness(self, recorded: Entry, digest: Digest) -> int:
        return len(self._had[recorded.id] & self._hashes_of(digest)) if self._had.get(recorded.id) else 0

    def is_closest(self, lender: Entry, digest: Digest) -> bool:
        """Return whether a lender had values besides times, and a step with the same digest has them all."""
        return bool(self._had.get(lender.id, set()) - self._times) and self.may_be(lender, digest)

    def _hashes_of(self, digest: Digest) -> set[str]:
        if self._last is None or self._last[0] is not digest:
            self._last = digest, {*_value_hashes(digest)}
        return self._last[1]

    def discard(self) -> None:
        self._last = None


class OldWorkers:
    """Finds the steps that a worker of the previous release would take for one another. It knows no
    fingerprints, and compares only digests: those of concurrent steps without an index."""

    def __init__(self) -> None:
        self._first: dict[Hashable, object] = {}

    def would_confuse(
        self, step: Entry, digest: Digest, fingerprint: str, values: Sequence[str], *, is_concurrent: bool
    ) -> bool:
        """Return whether such a worker would take this step, with these `values`, for an earlier one."""
        if self._first.setdefault((step.name, step.arguments), fingerprint) != fingerprint:
            return True
        if not is_concurrent:
            return False
        simple = ("" if each.isdecimal() else each for each in digest.simple)
        without_index = "", step.name, *simple, *step.arguments.split(":")[2:]
        others = hash(tuple(each for each in values if not each.isdecimal()))
        return self._first.setdefault(without_index, others) != others


def _task_hash(digest: Digest) -> str:
    passed = tuple(digest.passed) if digest.function else (digest.passed[0], to_payload(digest.passed[1]))
    try:
        text = to_exact_json(passed, "an argument")
    except NotStorable:
        text = repr([part for part in passed if isinstance(part, str | int)])
    return sha256(text.encode()).hexdigest()[:8]


def _value_hashes(digest: Digest) -> Iterator[str]:
    """Yield the hashes of a step's plain values. Those of large values and of objects are missing."""
    bound = (value for _, value in _keyed_parts(digest.function))
    inputs = (*enumerate(digest.passed), *enumerate(bound, _BOUND_FROM))
    pending: list[tuple[int, tuple[object, ...], Any]] = [(number, (), value) for number, value in inputs]
    for number, path, value in pending:
        if (parts := _keyed_parts(value)) and len(pending) < VALUES_MAX:
            pending += [(number, (*path, key), part) for key, part in parts]
        elif issubclass(type(value), _PLAIN_TYPES):
            text = blake2s(value).hexdigest() if isinstance(value, bytes) else str(value)
            yield blake2s(repr((digest.salt, number, path, text)).encode(), digest_size=4).hexdigest()


def _keyed_parts(value: Any) -> list[tuple[object, Any]]:
    kind: type = type(value)
    if issubclass(kind, str) and "://" in value:
        scheme, _, rest = value.partition("://")
        location, _, query = rest.partition("?")
        authority, *segments = location.split("/")
        user_info, _, host = authority.rpartition("@")
        named = [
            (name, unquote(text)) for name, _, text in (each.partition("=") for each in query.split("&"))
        ]
        return [("credentials", user_info), *enumerate((scheme, host, *segments)), *named]
    if names := field_names(kind):
        return [(name, getattr(value, name, None)) for name in names]
    if issubclass(kind, list | tuple):
        is_header = len(value) == 2 and type(value[0]) is str and is_credential_name(value[0])
        return [(0, value[0]), (value[0], value[1])] if is_header else [*enumerate(value)]
    if issubclass(kind, set | frozenset):
        return [*enumerate(sorted(map(str, value)))]
    if issubclass(kind, dict):
        return [(str(key), each) for key, each in [*value.items()]]
    if kind in (FunctionType, partial, CellType):
        return [*enumerate(bound_to(value))]
    return [(0, value.__self__)] if hasattr(kind, "__self__") else []

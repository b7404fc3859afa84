"""Compares steps with entries that have no fingerprint, but at most a digest (`digests.py`).

A digest leaves much out. So concurrent steps with equal digests have hashes of the values in which they
differ, in `Entry.sibling`: the id of the first of them, the hashes that only this step has, and those that
only the first has. The first step of a task may instead have a hash of its arguments in `Entry.data`.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from datetime import date, time, timedelta
from enum import Enum
from functools import partial
from hashlib import blake2s, sha256
from numbers import Number
from pathlib import PurePath
from types import CellType, FunctionType
from typing import Any, Final, NamedTuple
from urllib.parse import unquote
from uuid import UUID

from ..._protocol.entries import Entry
from ..._protocol.redaction import is_credential_name
from ...transactions import to_payload
from ...values import NotStorable, to_exact_json
from ...values.parts import field_names
from ..introspection.functions import bound_to
from .digests import VALUES_MAX, Digest

_HASHES: Final = re.compile(r"([dpt])\d+\.([0-9a-f]{8})")
"""Those of a step's own values: data, a credential that the journal has, or a time."""
_SCALARS: Final = (str, bytes, Number, Enum, date, time, timedelta, PurePath, UUID)
_BOUND_FROM: Final = 100
"""The number of the first input to which a function is bound."""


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
        """The same, apart from times."""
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
        """`values` are the texts of the step's values."""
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
    bound = (value for _, value in _parts(digest.function))
    inputs = (*enumerate(digest.passed), *enumerate(bound, _BOUND_FROM))
    pending: list[tuple[int, tuple[object, ...], Any]] = [(number, (), value) for number, value in inputs]
    for number, path, value in pending:
        if (parts := _parts(value)) and len(pending) < VALUES_MAX:
            pending += [(number, (*path, key), part) for key, part in parts]
        elif issubclass(type(value), _SCALARS):
            text = blake2s(value).hexdigest() if isinstance(value, bytes) else str(value)
            yield blake2s(repr((digest.salt, number, path, text)).encode(), digest_size=4).hexdigest()


def _parts(value: Any) -> list[tuple[object, Any]]:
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

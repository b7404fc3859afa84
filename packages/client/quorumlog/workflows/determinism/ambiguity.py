"""Steps that differ only in hidden inputs (`inputs.py`), which their data does not tell apart.

A replay may pass another client or another token, so hidden inputs are normally not compared. But if two
steps differ in nothing else, a replay could swap them unnoticed, as in a loop over a set. So a fingerprint
also has a hash of the *contents* of hidden inputs: the attributes of plain objects, and the ids and numbers
whose names only resemble a credential's. It counts only for steps that are otherwise equal, which must then
keep their places. If not even their contents differ, the first run halts.
"""

import re
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from numbers import Number
from types import MemberDescriptorType
from typing import Any, Final, NamedTuple

from ..._protocol.entries import FINGERPRINT_ORDERED, Entry
from ..._protocol.frozen_names import is_secret_name
from ..._protocol.holds import DIFFERS
from ..._protocol.redaction import redact
from ...values.classes import package_of
from ..introspection.functions import globals_of
from ..introspection.shared_state import is_library
from ..introspection.snapshots import are_equal
from ..replay.identity import step_name
from ..signals import Nondeterminism
from .fingerprints import Fingerprint, Inputs, fingerprint_of
from .inputs import Description, Input

PARTS_MAX: Final = 500
"""The limit on the parts of a step's hidden inputs. A larger object is a client or a cache, not a value."""

_IMMUTABLE_TYPE: Final = 1 << 8
"""Py_TPFLAGS_IMMUTABLETYPE, which no class statement sets."""
_ID: Final = re.compile(r"(?:\b|_)(?i:(?:uu)?ids?)$|[a-z]I[dD]s?$")
_NUMERIC_CREDENTIAL: Final = re.compile(r"(?i)(?:auth|code|key|pass\w*|pin|pwd|secret|signature|token)$")
"""Matches the names under which even a number is a credential, unlike `max_tokens` or `auth_amount`."""
_CONNECTION: Final = re.compile(r"(?i)conninfo|dsn|userinfo")
"""Matches the attributes in which clients keep a password among other text."""

_AMBIGUOUS: Final = (
    f"{DIFFERS}: two steps of {{name}} differ only in `{{input}}`, which is a credential or a client, so a"
    " replay could not tell them apart. Give each an argument that says what it is for, such as the"
    " account's name. If they only use a new client or token, get that inside the step. If their order is the"
    " same in every run, `quorumlog tx accept` lets this workflow continue"
)
_MOVED: Final = (
    f"{DIFFERS}: steps of {{name}} differ only in `{{input}}`, and one of them had another in the first run."
    " Loop in a fixed order, and keep times and random values out of it. If the difference is harmless, run"
    " `quorumlog tx accept`"
)


type _Hidden = Mapping[str, list[Any]]


class _Opened(NamedTuple):
    """A step's hidden inputs, as far as they can be looked into."""

    contents: str
    """Their hash, or "" if they have none."""
    rest: _Hidden
    """What that hash does not cover, by the name of its input."""


class _Group:
    """The steps with one name and the same data."""

    def __init__(self, hidden: _Hidden, opened: _Opened) -> None:
        self.first_hidden, self.first = hidden, opened
        self.rest_by_contents = {opened.contents: opened.rest}
        self.has_changed = False
        """Whether one of them has other contents than the journal has for it."""


class AmbiguousSteps:
    """Tells apart the steps of one execution that differ only in hidden inputs, or halts."""

    def __init__(self, journal: Sequence[Entry]) -> None:
        self._groups: dict[Hashable, _Group] = {}
        self._recorded: defaultdict[str, set[tuple[Hashable, str]]] = defaultdict(set)
        """The group and the contents of each recorded step. Its attempts may have had different ones."""
        self._ordered: set[Hashable] = set()
        """The recorded groups whose steps are told apart by their contents."""
        for entry in journal:
            if fingerprint := fingerprint_of(entry):
                self._recorded[entry.id].add((_key(entry, fingerprint), fingerprint.contents))
                if entry.sibling.startswith(FINGERPRINT_ORDERED):
                    self._ordered.add(_key(entry, fingerprint))

    def add(self, step: Entry, recorded_id: str, inputs: Inputs, *, is_new: bool) -> str:
        """Register a step with hidden inputs, and return its fingerprint as text. Raises Nondeterminism."""
        hidden, key = inputs.parts.hidden, _key(step, inputs.fingerprint)
        group = self._groups.get(key)
        # A client that is used again counts as the same, whatever it has noted since.
        opened = group.first if group and are_equal(group.first_hidden, hidden) else _open(inputs)
        group, contents = group or self._groups.setdefault(key, _Group(hidden, opened)), opened.contents
        twin = group.rest_by_contents.setdefault(contents, opened.rest)
        for name, rest in opened.rest.items() if is_new and twin is not opened.rest else ():
            if not are_equal(twin.get(name), rest):
                raise Nondeterminism(_AMBIGUOUS.format(name=redact(step.name), input=name))
        recorded, is_ordered = self._recorded.get(recorded_id, ()), len(group.rest_by_contents) > 1
        group.has_changed |= any(earlier != contents for _, earlier in recorded)
        if group.has_changed and (
            (is_new and is_ordered) or any(key in self._ordered for key, _ in recorded)
        ):
            raise Nondeterminism(_MOVED.format(name=redact(step.name), input=next(iter(hidden))))
        return inputs.fingerprint._replace(contents=contents).encode(is_ordered=is_ordered)


def _key(step: Entry, fingerprint: Fingerprint) -> Hashable:
    return step_name(step), step.origin, fingerprint.data, fingerprint.locations


def _open(inputs: Inputs) -> _Opened:
    hidden = inputs.parts.hidden
    with suppress(_TooLarge):
        contents = _Contents(
            inputs, [each for each in inputs.arguments if each.name in hidden and not each.is_location]
        )
        if contents.has_any:
            locations = {
                each.name: hidden.get(each.name, []) for each in inputs.arguments if each.is_location
            }
            texts = [*sorted(contents.data.items()), *(("", each) for each in contents.locations)]
            return _Opened(inputs.hash(texts), contents.hidden | locations)
    return _Opened("", hidden)


class _TooLarge(Exception):
    pass


class _Contents(Description):
    """A description that also shows what `Description` hides, except credentials.

    Journals store its hash, so these rules must not change.
    """

    def __init__(self, inputs: Inputs, arguments: Sequence[Input]) -> None:
        self.has_any = False
        self._own_packages = [package_of(globals_of(inputs.workflow).get("__name__"))]
        self._parts_left = PARTS_MAX
        self._objects = 0
        """The number of plain objects that enclose the part that is being described."""
        super().__init__(arguments, inputs.journal, inputs.global_name)

    def _is_secret(self, name: str, value: Any) -> bool:
        is_secret = super()._is_secret(name, value)
        if self._objects:
            is_secret = is_secret_name(name) or bool(_CONNECTION.search(name))
        if is_secret and (
            _ID.search(name) or (isinstance(value, Number) and not _NUMERIC_CREDENTIAL.search(name))
        ):
            self.has_any = True
            return False
        return is_secret

    def _describe(self, value: Any, path: str, is_secret: bool) -> str:
        self._count(1)
        return super()._describe(value, path, is_secret)

    def _format_large(self, kind: type, items: list[Any], path: str, is_secret: bool) -> str:
        self._count(len(items))
        return super()._format_large(kind, items, path, is_secret)

    def _count(self, parts: int) -> None:
        self._parts_left -= parts
        if self._parts_left < 0:
            raise _TooLarge

    def _format_object(self, value: Any, path: str, is_secret: bool) -> str:
        """Describe an object by its attributes, unless it may hold credentials under names of its own."""
        kind = type(value)
        is_internal = self._objects > 0 and is_library(kind.__module__, self._own_packages)
        if is_secret or is_internal or issubclass(kind, Mapping) or _has_state_in_c(kind):
            return super()._format_object(value, path, is_secret)
        self.has_any = True
        self._objects += 1
        self._ancestor_ids.append(id(value))
        attributes = sorted(_attributes_of(value).items())
        parts = [self._format_field(name, part, path, False, name) for name, part in attributes]
        self._ancestor_ids.pop()
        self._objects -= 1
        return f"{kind.__name__}({','.join(parts)})"


def _has_state_in_c(kind: Any) -> bool:
    """Return whether a class is compiled, or derives from one, so that its attributes may not show all."""
    return kind.__new__ is not object.__new__ or bool(kind.__flags__ & _IMMUTABLE_TYPE)


def _attributes_of(value: object) -> dict[str, Any]:
    """Return an object's attributes without running any of its code, which a lazy proxy has."""
    found: dict[str, Any] = {}
    for kind in type(value).__mro__:
        for name in vars(kind).get("__slots__", ()):
            if isinstance(slot := vars(kind).get(name), MemberDescriptorType):
                with suppress(AttributeError):
                    found[name] = slot.__get__(value)
    with suppress(Exception):
        found |= object.__getattribute__(value, "__dict__").copy()
    return found

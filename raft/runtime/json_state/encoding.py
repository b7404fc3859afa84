"""Encodes the state of a JsonMachine, so that a restart finds the same types and the same shared references.

A state that survives a round trip through JSON is stored as plain JSON, which is fast, and which every
release reads. Any other state is *tagged*: each value except JSON's scalars becomes `[type, *contents]`.
Mutable containers are numbered in order of appearance, and `["ref", number]` refers to an earlier one.

Decoding constructs only the types that are listed here, so a snapshot cannot run code.
"""

from __future__ import annotations

import json
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from hashlib import sha256
from itertools import chain
from typing import Any, Final, NamedTuple
from uuid import UUID

from raft.runtime.applier import StateMachineError

TAGGED_DEPTH_MAX: Final = 200
"""Well below Python's recursion limit, so that every member can decode what one has encoded."""

SCALARS: Final[frozenset[type]] = frozenset({str, int, float, bool, type(None)})
_STRINGS: Final = frozenset({str})
_PLAIN_CONTAINERS: Final = frozenset({dict, list})

_VALUES: Final[dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]]] = {
    int: (hex, lambda text: int(text, 16)),  # Python limits the number of decimal digits
    bytes: (bytes.hex, bytes.fromhex),
    Decimal: (str, Decimal),
    Fraction: (str, Fraction),
    UUID: (str, UUID),
    date: (date.isoformat, date.fromisoformat),
    time: (time.isoformat, time.fromisoformat),
    datetime: (datetime.isoformat, datetime.fromisoformat),
    timedelta: (lambda span: [span.days, span.seconds, span.microseconds], lambda parts: timedelta(*parts)),
}
"""Immutable values, each with its conversion to JSON and back."""
_MAPPINGS: Final = (dict, defaultdict, Counter, OrderedDict)
_MUTABLE: Final[tuple[type, ...]] = (*_MAPPINGS, list, set, deque)
_FROZEN: Final[tuple[type, ...]] = (tuple, frozenset)
_TYPES: Final[dict[str, Any]] = {kind.__name__: kind for kind in (*SCALARS, *_VALUES, *_MUTABLE, *_FROZEN)}


class UnsupportedState(StateMachineError):
    """The state contains something that cannot be saved."""


class Encoded(NamedTuple):
    text: bytes
    is_tagged: bool

    def decode(self) -> Any:
        content = json.loads(self.text)
        return _untag(content, []) if self.is_tagged else content


def encode_state(state: object) -> Encoded:
    """Raises UnsupportedState."""
    if _is_plain(state):
        try:
            return Encoded(_dump(state), is_tagged=False)
        except (ValueError, RecursionError):
            pass  # a huge integer, which can be tagged, or a depth that tagging reports
    return Encoded(_dump(_tag(state, {}, 0)), is_tagged=True)


def digest_of(state: object) -> str:
    """Hash a state by value. Which containers are shared does not count, since correct members differ in
    that: a constant of the program is a copy after a restart. Raises UnsupportedState."""
    text, is_tagged = encode_state(state)
    if not is_tagged:
        return sha256(text).hexdigest()
    if _is_plain(state, allows_sharing=True):
        with suppress(ValueError, RecursionError):  # a cycle, or a huge integer
            return sha256(_dump(state, check_circular=True)).hexdigest()
    return sha256(_dump(_hash_containers(json.loads(text), [], 0))).hexdigest()


def _hash_containers(tagged: Any, seen: list[Any], depth: int) -> object:
    """Replace each container, and each reference to it, by its hash. `seen` has the hash of each numbered
    container, or its depth while it is being visited."""
    if type(tagged) is not list:
        return tagged
    name, *contents = tagged
    if name == "ref":
        target = seen[contents[0]]
        return ["ancestor", depth - target] if type(target) is int else target
    if _TYPES[name] in _VALUES:
        return tagged
    number, is_numbered = len(seen), _TYPES[name] in _MUTABLE
    if is_numbered:
        seen.append(depth)
    members = [_hash_containers(each, seen, depth + 1) for each in contents]
    hashed = [name, sha256(ascii(members).encode()).hexdigest()]
    if is_numbered:
        seen[number] = hashed
    return hashed


def _dump(content: object, *, check_circular: bool = False) -> bytes:
    return json.dumps(content, separators=(",", ":"), check_circular=check_circular).encode()


def _is_plain(state: object, *, allows_sharing: bool = False) -> bool:
    seen: set[int] = set()
    level: list[Any] = [state]
    while level:
        if allows_sharing:
            level = list({id(value): value for value in level if id(value) not in seen}.values())
        count = len(seen) + len(level)
        seen.update(map(id, level))
        if len(seen) < count:
            return False
        inner: list[Any] = []
        for value in level:
            if type(value) is dict and not _STRINGS.issuperset(map(type, value)):
                return False
            members = value.values() if type(value) is dict else value
            if kinds := set(map(type, members)) - SCALARS:
                if kinds - _PLAIN_CONTAINERS:
                    return False
                inner += [member for member in members if type(member) in _PLAIN_CONTAINERS]
        level = inner
    return True


def _tag(value: Any, numbers: dict[int, int], depth: int) -> object:
    kind = type(value)
    if kind in SCALARS and (kind is not int or value.bit_length() <= 64):
        return value
    if kind in _VALUES:
        if type(getattr(value, "tzinfo", None)) not in (timezone, type(None)):
            raise UnsupportedState("the state has a time whose zone is not a fixed offset")
        return [kind.__name__, _VALUES[kind][0](value)]
    if depth >= TAGGED_DEPTH_MAX:
        raise UnsupportedState(f"the state is nested deeper than {TAGGED_DEPTH_MAX} levels")
    if kind in _MUTABLE:
        if id(value) in numbers:
            return ["ref", numbers[id(value)]]
        numbers[id(value)] = len(numbers)
    elif kind not in _FROZEN:
        raise UnsupportedState(f"the state has a value of the unsupported type {kind.__name__}")
    members = chain.from_iterable(value.items()) if kind in _MAPPINGS else value
    contents = [_tag(member, numbers, depth + 1) for member in members]
    if kind in (set, frozenset):
        contents.sort(key=ascii)  # their own order differs between processes
    elif kind is deque:
        contents.append(value.maxlen)
    elif kind is defaultdict:
        factory = value.default_factory
        if factory is not None and factory not in _TYPES.values():
            raise UnsupportedState("the state has a defaultdict whose factory is not a type such as list")
        contents.append(factory and factory.__name__)
    return [kind.__name__, *contents]


def _untag(tagged: Any, containers: list[Any]) -> Any:
    if type(tagged) is not list:
        return tagged
    name, *contents = tagged
    if name == "ref":
        return containers[contents[0]]
    kind = _TYPES[name]
    if kind in _VALUES:
        return _VALUES[kind][1](contents[0])
    if kind in _FROZEN:
        return kind([_untag(each, containers) for each in contents])
    value = deque(maxlen=contents.pop()) if kind is deque else kind()
    if isinstance(value, defaultdict):
        value.default_factory = _TYPES.get(contents.pop())
    containers.append(value)  # before its members, which may refer to it
    members = [_untag(each, containers) for each in contents]
    if kind in _MAPPINGS:
        for key, member in zip(members[::2], members[1::2], strict=True):
            value[key] = member
    elif isinstance(value, set):
        value.update(members)
    else:
        value.extend(members)
    return value

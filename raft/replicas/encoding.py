"""Encodes a state or a row, preserving its types and shared references across restarts.

A state that survives a round trip through JSON is stored as plain JSON, which is fast. Any other state
is *tagged*: each value except JSON's scalars becomes `[type, *contents]`.
Mutable containers are numbered in order of appearance, and `["ref", number]` refers to an earlier one.

Decoding constructs only the types that are listed here, so a snapshot cannot run code.
"""

import json
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from itertools import chain
from typing import Any, Final, NamedTuple, Protocol
from uuid import UUID

from raft.runtime.applier import StateMachineError

TAGGED_DEPTH_MAX: Final = 200
"""Well below Python's recursion limit, so that every member can decode any other member's state."""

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
MUTABLE: Final[frozenset[type]] = frozenset({*_MAPPINGS, list, set, deque})
_FROZEN: Final[tuple[type, ...]] = (tuple, frozenset)
SETS: Final = (set, frozenset)
CONTAINERS: Final = MUTABLE.union(_FROZEN)
_TYPES: Final[dict[str, Any]] = {kind.__name__: kind for kind in (*SCALARS, *_VALUES, *CONTAINERS)}
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False)


class UnsupportedState(StateMachineError):
    """The state contains something that cannot be saved."""


class Defaultdicts(Protocol):
    """Tells the items of a defaultdict from those that readers have added (json_machine/defaultdicts.py)."""

    def items_of(self, mapping: defaultdict[Any, Any]) -> Iterator[tuple[Any, Any]]: ...


class Encoded(NamedTuple):
    text: bytes
    is_tagged: bool

    def decode(self) -> Any:
        content = json.loads(self.text)
        return untag(content, []) if self.is_tagged else content


def encode_state(state: object, defaultdicts: Defaultdicts | None = None) -> Encoded:
    """Encode a state. Pass its `defaultdicts` if it may have been read. Raises UnsupportedState."""
    if _is_plain(state):
        try:
            return Encoded(dump(state), is_tagged=False)
        except ValueError, RecursionError:
            pass  # `tag` can encode a huge integer, and reports excessive nesting
    return Encoded(dump(tag(state, {}, 0, defaultdicts)), is_tagged=True)


def dump(content: object) -> bytes:
    return _ENCODER.encode(content).encode()


def _is_plain(state: object) -> bool:
    seen: set[int] = set()
    level: list[Any] = [state]
    while level:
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


def tag(value: Any, numbers: dict[int, int], depth: int, defaultdicts: Defaultdicts | None) -> object:
    """Return the tagged form of a value, and number its mutable containers by id. Raises UnsupportedState."""
    kind = type(value)
    if kind not in CONTAINERS:
        return tag_value(value)
    check_depth(depth)
    if kind in MUTABLE:
        if id(value) in numbers:
            return ["ref", numbers[id(value)]]
        numbers[id(value)] = len(numbers)
    contents = [
        member if type(member) is str else tag(member, numbers, depth + 1, defaultdicts)
        for member in members_of(value, defaultdicts)
    ]
    if kind in SETS:
        contents.sort(key=ascii)  # their own order differs between processes
    return [kind.__name__, *contents]


def tag_value(value: Any) -> object:
    """Return the tagged form of anything but a container. Raises UnsupportedState."""
    kind = type(value)
    if kind in SCALARS and (kind is not int or value.bit_length() <= 64):
        return value
    if kind not in _VALUES:
        raise UnsupportedState(f"the state has a value of unsupported type {kind.__name__}")
    if type(getattr(value, "tzinfo", None)) not in (timezone, type(None)):
        raise UnsupportedState("the state has a time whose zone is not a fixed offset")
    return [kind.__name__, _VALUES[kind][0](value)]


def members_of(container: Any, defaultdicts: Defaultdicts | None) -> Iterator[Any]:
    """Return the contents of a container: keys and values alternate, and a `maxlen` or the name of a
    `default_factory` comes last. Raises UnsupportedState."""
    kind = type(container)
    if kind is deque:
        return chain(container, [container.maxlen])
    if kind is defaultdict:
        factory = container.default_factory
        if factory is not None and factory not in _TYPES.values():
            raise UnsupportedState("the state has a defaultdict whose factory is not a supported type")
        items = container.items() if defaultdicts is None else defaultdicts.items_of(container)
        return chain(chain.from_iterable(items), [factory and factory.__name__])
    return chain.from_iterable(container.items()) if kind in _MAPPINGS else iter(container)


def set_order(member: object) -> str:
    """The sort key for set members. Raises UnsupportedState."""
    return ascii(member if type(member) is str else tag(member, {}, 0, None))


def check_depth(depth: int) -> None:
    if depth >= TAGGED_DEPTH_MAX:
        raise UnsupportedState(f"the state is nested deeper than {TAGGED_DEPTH_MAX} levels")


def untag(tagged: Any, containers: list[Any]) -> Any:
    """Invert `tag`."""
    if type(tagged) is not list:
        return tagged
    name, *contents = tagged
    if name == "ref":
        return containers[contents[0]]
    kind = _TYPES[name]
    if kind in _VALUES:
        return _VALUES[kind][1](contents[0])
    if kind in _FROZEN:
        return kind([untag(item, containers) for item in contents])
    value = deque(maxlen=contents.pop()) if kind is deque else kind()
    if isinstance(value, defaultdict):
        value.default_factory = _TYPES.get(contents.pop())
    containers.append(value)  # register it first, since its members may refer to it
    members = [untag(item, containers) for item in contents]
    if kind in _MAPPINGS:
        for key, member in zip(members[::2], members[1::2], strict=True):
            value[key] = member
    elif isinstance(value, set):
        value.update(members)
    else:
        value.extend(members)
    return value

"""Computes the digest of a state in steps of a few milliseconds, so that the event loop is not blocked.
Members also compare digests during upgrades, so the formula must not change:

* A state that JSON can represent is hashed as its JSON.
* In any other state, each container is replaced by `[type, hash of its members]`, and a reference to an
  enclosing container by `["ancestor", levels]`. Other values are tagged as in replicas/encoding.py.

Aliasing between containers is ignored, since it can differ between correct members: a container that was a
constant of the program becomes a copy after a restart.
"""

import heapq
import json
from collections.abc import Iterator
from hashlib import sha256
from itertools import islice
from typing import Any, Final

from raft.json_machine.defaultdicts import Defaultdicts
from raft.replicas.encoding import (
    CONTAINERS,
    MUTABLE,
    SCALARS,
    SETS,
    check_depth,
    dump,
    members_of,
    set_order,
    tag_value,
)
from raft.replicas.replica import Steps

CHUNK_ITEMS: Final = 256
"""How many members of a large container are handled together."""
STEP_VALUES_MAX: Final = 8192
"""The limit on values that one step sorts or serializes."""
CHARS_PER_VALUE: Final = 32
"""The number of string characters that cost about as much time as one value."""


class _NotJson(Exception):
    """JSON cannot represent the state."""


def digest_steps(state: object, defaultdicts: Defaultdicts) -> Steps[str]:
    """Hash a state, which must not change meanwhile. Raises UnsupportedState."""
    hasher = sha256()
    try:
        for text in _json_pieces(state, set()):
            hasher.update(text)
            yield
    except _NotJson, ValueError, RecursionError:  # also for a huge integer, or very deep nesting
        hasher = sha256(dump((yield from _ContainerHasher(defaultdicts).hash(state, 0))))
    return hasher.hexdigest()


def _json_pieces(value: Any, ancestors: set[int]) -> Iterator[bytes]:
    if _is_small([value]):
        yield dump(value)
    elif type(value) is str:
        size = STEP_VALUES_MAX * CHARS_PER_VALUE
        yield b'"'
        yield from (dump(value[start : start + size])[1:-1] for start in range(0, len(value), size))
        yield b'"'
    elif id(value) in ancestors:
        raise _NotJson
    else:
        yield b"{" if type(value) is dict else b"["
        yield from _json_members(value, ancestors | {id(value)})
        yield b"}" if type(value) is dict else b"]"


def _json_members(container: Any, ancestors: set[int]) -> Iterator[bytes]:
    kind, comma = type(container), b""
    items = iter(container.items() if kind is dict else container)
    while chunk := kind(islice(items, CHUNK_ITEMS)):
        if _is_small(chunk):
            yield comma + dump(chunk)[1:-1]
            comma = b","
            continue
        for member in chunk:
            yield comma + dump(member) + b":" if kind is dict else comma
            yield from _json_pieces(chunk[member] if kind is dict else member, ancestors)
            comma = b","


def _is_small(container: Any) -> bool:
    """Whether a list or dict can be serialized in one step. Raises _NotJson for a non-JSON type."""
    level, size = [container], 0
    while level:
        size += sum(map(len, level))
        if size > STEP_VALUES_MAX:
            return False
        keys: list[Any] = []
        members: list[Any] = []
        for nested in level:
            if type(nested) is dict:
                keys += nested
                members += nested.values()
            else:
                members += nested
        if set(map(type, keys)) - {str} or set(map(type, members)) - SCALARS - {dict, list}:
            raise _NotJson
        strings = [member for member in members if type(member) is str]
        size += sum(map(len, keys + strings)) // CHARS_PER_VALUE
        level = [member for member in members if type(member) is dict or type(member) is list]
    return size <= STEP_VALUES_MAX


class _ContainerHasher:
    """Hashes a state that JSON cannot represent, one container at a time."""

    def __init__(self, defaultdicts: Defaultdicts) -> None:
        self._defaultdicts = defaultdicts
        self._visited: dict[int, int | str] = {}
        """By id: the hash of each mutable container, or its depth while it is being visited."""
        self._step_values = 0

    def hash(self, container: Any, depth: int) -> Steps[list[object]]:
        check_depth(depth)
        kind = type(container)
        if kind in MUTABLE:
            visited = self._visited.get(id(container))
            if visited is not None:
                return ["ancestor", depth - visited] if isinstance(visited, int) else [kind.__name__, visited]
            self._visited[id(container)] = depth
        if kind in SETS:
            members = yield from _sorted(container)
        else:
            members = members_of(container, self._defaultdicts)
        hasher, comma = sha256(b"["), b""
        while chunk := list(islice(members, CHUNK_ITEMS)):
            for position, member in enumerate(chunk):
                if type(member) in CONTAINERS:
                    chunk[position] = yield from self.hash(member, depth + 1)
                elif type(member) is not str:
                    chunk[position] = tag_value(member)
            text = ascii(chunk)
            if "\\ud" in text:
                # Hash strings as they would be after a restart: a JSON round trip joins surrogate pairs.
                text = ascii(json.loads(dump(chunk)))
            hasher.update(comma + text[1:-1].encode())
            comma = b", "
            self._step_values += len(chunk) + len(text) // CHARS_PER_VALUE
            if self._step_values >= CHUNK_ITEMS:
                self._step_values = 0
                yield
        hasher.update(b"]")
        hashed = hasher.hexdigest()
        if kind in MUTABLE:
            self._visited[id(container)] = hashed
        return [kind.__name__, hashed]


def _sorted(members: set[Any] | frozenset[Any]) -> Steps[Iterator[Any]]:
    if len(members) <= STEP_VALUES_MAX:
        return iter(sorted(members, key=set_order))
    runs, unsorted = [], iter(members)
    while run := sorted(islice(unsorted, STEP_VALUES_MAX), key=set_order, reverse=True):
        runs.append(_drain(run))
        yield
    return heapq.merge(*runs, key=set_order)


def _drain(values: list[Any]) -> Iterator[Any]:
    """Pop and yield each value. Freeing all sorted runs of a large set at once would overrun a step."""
    while values:
        yield values.pop()

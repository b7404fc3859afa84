"""Decomposes the inputs of a step: its arguments and any values bound to its function.

    data        scalars, containers, dataclasses and models, whatever their size
    locations   URL hosts and the names of global objects. They distinguish steps but may change
    hidden      credentials, clients and other objects. They may change (but see `ambiguity.py`)

A credential that already appears in the journal counts as data. Journals store hashes of the resulting text
(`fingerprints.py`), so these rules must not change.

Properties are not read, since they may query a database. Each container is copied in one operation, since
another thread may be mutating it.
"""

import builtins
import re
import struct
from base64 import b64encode
from collections import ChainMap, UserDict, UserList, deque
from collections.abc import Callable, Container, Hashable, Iterator, Mapping, MappingView, Sequence
from contextlib import suppress
from datetime import date, time, timedelta
from enum import Enum
from functools import lru_cache, partial
from hashlib import blake2s
from itertools import chain, compress, repeat
from numbers import Number
from operator import attrgetter, is_not, itemgetter, methodcaller
from pathlib import PurePath
from types import FunctionType, MappingProxyType, MethodType, SimpleNamespace
from typing import Any, Final, Literal, NamedTuple
from uuid import UUID

from ..._protocol.frozen_names import is_credential_name
from ...values import parameters_of
from ...values.classes import package_of
from ...values.parts import field_names, has_default
from ..introspection.functions import closure_of, positional_defaults, unwrap
from ..introspection.snapshots import SMALL_ITEMS_MAX

VALUES_MAX: Final = 64
"""The limit on a step's individually described values. Beyond it, each container counts as one value."""
DEPTH_MAX: Final = 50
"""Objects nested more deeply than this are hidden."""
REVISITS_MAX: Final = 20_000
"""The limit on visits to objects already seen. Without it, traversing a graph could take forever."""
FORMS_MAX: Final = 8
"""The limit on the cached descriptions of one container. They differ in its place among the inputs."""

_PRIMITIVES: Final = frozenset((int, float, bool, type(None)))
_SCALARS: Final = (
    str,
    bytes,
    bytearray,
    Number,
    range,
    type,
    date,
    time,
    timedelta,
    PurePath,
    UUID,
    Exception,
)
_CONTAINERS: Final = (
    list,
    dict,
    set,
    deque,
    MappingProxyType,
    SimpleNamespace,
    UserDict,
    UserList,
    ChainMap,
    MappingView,
    getattr(builtins, "frozendict", dict),  # from Python 3.15 on
)
_VALUE_PACKAGES: Final = frozenset(
    ("datetime", "ipaddress", "pathlib", "pydantic", "pydantic_core", "uuid", "yarl", "zoneinfo")
)
"""Packages whose objects are plain values, for which `str` has no side effects."""
_URL: Final = re.compile(r"([\w+.-]+://)(?:([^/?\s]*)@)?([^/?\s]*)([^?\s]*)\??(\S*)")
_TIME: Final = re.compile(
    r"(\d{4}-\d\d-\d\d(?:[T ]\d\d:[\d:.]*\d)?|\d\d:\d\d:\d\d(?:\.\d+)?|\b[12]\d{9}(?:\.\d+|\d{3})*\b)"
    r"(?:Z|[+-]\d\d:\d\d)?"
)
"""A date, a time or a Unix time, and its zone."""
_HOST: Final = re.compile(r"\0([\w+.-]+://[^/\0\s]*)")
"""Matches the scheme and host of each URL in a NUL-separated list of strings."""

_is_credential = lru_cache(1_024)(is_credential_name)


class Input(NamedTuple):
    """An argument of a step, or a variable of its function."""

    key: str
    """A key that is stable across deploys: the argument's position, or else its name."""
    name: str
    value: Any
    holder: object = None
    """The closure cell that holds the value, if any."""
    is_location: bool = False
    """Whether the whole input only determines where the step runs, as a database does."""

    @property
    def is_constant(self) -> bool:
        cls: type = type(self.value)
        return _classify(cls) == "constant"


class Value(NamedTuple):
    """A single value in an input."""

    text: str
    kind: type
    """`list` for a large container."""
    input: Input
    source: object = None
    """The object from which the value was taken."""
    is_time: bool = False


def plain_value(text: str) -> Value:
    """Wrap a string that is not part of any input as a `Value`."""
    return Value(text, str, Input("", "", text))


class Description:
    """A step's inputs, split into data, locations and hidden values."""

    def __init__(
        self,
        inputs: Sequence[Input],
        journal: Container[str],
        global_name: Callable[[object], str | None],
        known_fields: Container[str] | None = None,
        cache_for: Callable[[object, Sequence[int]], dict[Hashable, Any] | None] | None = None,
    ) -> None:
        """Describe `inputs`. `journal` contains the values recorded in the journal.

        With `known_fields`, inputs and fields whose tags are not listed are omitted as additions by a deploy.
        A field is omitted only if it has its default value. `cache_for` gets a large container and the ids
        of those around it, and may return a cache that is valid for its current contents.
        """
        self.data: dict[str, str] = {}
        """The canonical text of each input, by its key."""
        self.locations: list[str] = []
        self.hidden: dict[str, list[Any]] = {}
        """The hidden values, by the name of their input."""
        self.values: list[Value] = []
        self.keys: list[Value] = []
        """Dict keys that are identifiers. They appear in `data` but not in `values`."""
        self.fields: set[str] = set()
        """The tags of the inputs, and of the fields in them."""
        self._journal, self._global_name, self._known_fields = journal, global_name, known_fields
        self._ancestor_ids: list[int] = []
        self._seen: dict[int, object] = {}
        self._revisits = 0
        self._cache_for = cache_for
        for self._input in inputs:
            self._add(self._input)

    def _add(self, argument: Input) -> None:
        if argument.holder is not None and self._global_name(argument.holder):
            return  # the variable is program state, like a global
        if self._known_fields is not None and tag(argument.key) not in self._known_fields:
            return
        self.fields.add(tag(argument.key))
        count = len(self.values)
        text = self._describe(argument.value, argument.key, self._is_secret(argument.name, argument.value))
        if argument.is_location:
            self.locations.append(text)
            del self.values[count:]
        else:
            self.data[argument.key] = text

    def _is_secret(self, name: str, value: Any) -> bool:
        return _is_credential(name)

    def _describe(self, value: Any, path: str, is_secret: bool) -> str:
        cls: type = type(value)
        kind = _classify(cls)
        if kind == "scalar":
            return self._format_leaf(value, is_secret)
        if kind == "enum":
            return self._describe(value.value, path, is_secret)
        if kind == "secret":
            return self._describe(value.get_secret_value(), path, True)
        if kind == "engine":
            return "?"
        if id(value) in self._ancestor_ids:
            return f"^{self._ancestor_ids.index(id(value))}"
        if kind != "constant" and (name := self._global_name(value)):
            self.locations.append(name)
            return "?"
        if len(self._ancestor_ids) > DEPTH_MAX:
            self._hide(value)
            return "?"
        if kind == "object":
            return self._format_object(value, path, is_secret)
        self._revisits += id(value) in self._seen
        if self._revisits > REVISITS_MAX and id(value) in self._seen:
            return "^"
        self._seen[id(value)] = value
        self._ancestor_ids.append(id(value))
        text = self._format_compound(value, path, is_secret)
        self._ancestor_ids.pop()
        return text

    def _format_object(self, value: Any, path: str, is_secret: bool) -> str:
        self._hide(value)
        return "?"

    def _format_leaf(self, value: Any, is_secret: bool) -> str:
        kind, text = type(value), _format_scalar(value)
        if is_secret and text not in self._journal:
            self._hide(text)
            return "*"
        if "://" in text and (url := _URL.fullmatch(text)):
            text = self._format_url(*url.groups())
        if value is not None and kind is not bool:
            parts = _TIME.split(text)  # a changed time must not mask changes in the remaining text
            self.values += [Value(stamp, kind, self._input, value, is_time=True) for stamp in parts[1::2]]
            if rest := " ".join(filter(None, parts[::2])):
                self.values.append(Value(rest, kind, self._input, value))
        return text if kind in _PRIMITIVES else repr(text)

    def _format_url(self, scheme: str, user: str | None, host: str, path: str, query: str) -> str:
        """Return the part of a URL that is data."""
        parameters = [pair.partition("=") for pair in query.split("&") if pair]
        self.locations.append(scheme + host)
        if user:
            self._hide(user)
        shown = (
            f"{name}={self._format_leaf(text, True) if self._is_secret(name, text) else text}"
            for name, _, text in parameters
        )
        return f"{path}?{'&'.join(shown)}" if parameters else path

    def _hide(self, value: object) -> None:
        self.hidden.setdefault(self._input.name, []).append(value)

    def _format_compound(self, value: Any, path: str, is_secret: bool) -> str:
        kind: type = type(value)
        if _classify(kind) == "callable":
            parts = [
                self._format_field(bound.key, bound.value, path, is_secret, bound.name)
                for bound in bound_inputs(value)
            ]
            return f"{getattr(value, '__name__', '')}({','.join(parts)})"
        if field_names(kind) or issubclass(kind, SimpleNamespace) or hasattr(kind, "__attrs_attrs__"):
            fields = ((name, _get_field(value, name)) for name in self._kept_fields([value], path))
            parts = [
                self._format_field(repr(name), member, f"{path}.{name}", is_secret, name)
                for name, member in fields
            ]
            extra = getattr(value, "__pydantic_extra__", None) or {}
            return _join_sorted(
                [*parts, *(self._format_item(k, v, path, is_secret) for k, v in [*extra.items()])]
            )
        items = [*value.items()] if issubclass(kind, Mapping) else [*value]
        if len(items) + len(self.values) > VALUES_MAX and len(items) > 2:
            text = self._format_cached(value, items, path, is_secret) if len(items) > SMALL_ITEMS_MAX else ""
            return text or self._format_large(kind, items, path, is_secret)
        if issubclass(kind, Mapping):
            with suppress(TypeError):  # sort, so that the same items always hit `VALUES_MAX`
                items.sort(key=itemgetter(0))
            return _join_sorted([self._format_item(key, item, path, is_secret) for key, item in items])
        # A (name, value) pair, like an HTTP header.
        if len(items) == 2 and type(items[0]) is str and not issubclass(kind, set | frozenset):
            name = self._describe(items[0], path, is_secret)
            return f"[{self._format_field(name, items[1], path, is_secret, items[0])}]"
        count = len(self.values)
        parts = [self._describe(item, path, is_secret) for item in items]
        if issubclass(kind, set | frozenset):
            self.values[count:] = sorted(self.values[count:], key=attrgetter("text"))
        return _join_sorted(parts) if issubclass(kind, set | frozenset) else f"[{','.join(parts)}]"

    def _format_item(self, key: Any, value: Any, path: str, is_secret: bool) -> str:
        if type(key) is str and key.isidentifier() and not is_secret:
            self.keys.append(Value(key, str, self._input))
            return self._format_field(repr(key), value, path, is_secret, key)
        return self._format_field(self._describe(key, path, is_secret), value, path, is_secret, key)

    def _format_field(self, label: str, value: Any, path: str, is_secret: bool, name: object) -> str:
        is_secret = is_secret or (type(name) is str and self._is_secret(name, value))
        return f"{label}={self._describe(value, path, is_secret)}"

    def _kept_fields(self, records: Sequence[Any], path: str) -> list[str]:
        """Return the significant fields of `records`, which all have the same class."""
        cls: type = type(records[0])
        names, declared = [], field_names(cls)
        attrs_names = [field.name for field in getattr(cls, "__attrs_attrs__", ())]
        for name in sorted(declared or attrs_names or [*getattr(records[0], "__dict__", ())]):
            field = tag(f"{path}.{name}")
            is_added = self._known_fields is not None and field not in self._known_fields
            if not (is_added and declared and all(has_default(record, name) for record in records)):
                self.fields.add(field)
                names.append(name)
        return names

    # --- large containers -----------------------------------------------------------------------------------

    def _format_cached(self, container: Any, items: list[Any], path: str, is_secret: bool) -> str:
        """Do what `_format_large` does, but once for many steps. Return "" if the result might differ."""
        cache = self._cache_for(container, self._ancestor_ids[:-1]) if self._cache_for else None
        if cache is None:
            return ""
        key = path, is_secret, len(self.values), len(self._ancestor_ids)
        if key not in cache and len(cache) < FORMS_MAX:
            alone = Description((), self._journal, self._global_name)
            alone._input, alone.values, alone._ancestor_ids = self._input, [*self.values], self._ancestor_ids
            text = alone._format_large(type(container), items, path, is_secret)
            if alone.hidden:  # a later step may find a credential in the journal
                return ""
            cache[key] = text, alone.fields, alone.locations, alone._seen, alone._revisits
        if key not in cache:
            return ""
        text, fields, locations, seen, revisits = cache[key]
        revisits += self._revisits + len(self._seen.keys() & seen.keys())
        if revisits > REVISITS_MAX:
            return ""
        self.values.append(Value(text, list, self._input))
        self.fields |= fields
        self.locations += locations
        self._seen |= seen
        self._revisits = revisits
        return str(text)

    def _format_large(self, kind: type, items: list[Any], path: str, is_secret: bool) -> str:
        """Describe a large container as a single value."""
        count, keys, locations = len(self.values), len(self.keys), len(self.locations)
        if issubclass(kind, set | frozenset):
            text = _join_sorted([self._describe(item, path, is_secret) for item in items])
        elif not issubclass(kind, Mapping):
            text = self._format_list(items, path, is_secret)
        elif {type(key) for key, _ in items} in ({str}, {int}):
            items.sort(key=itemgetter(0))
            names, values = zip(*items, strict=True)
            if _has_credential(names):
                text = _join_sorted([self._format_item(key, item, path, is_secret) for key, item in items])
            else:
                text = self._format_list(names, path, is_secret) + self._format_list(values, path, is_secret)
        else:
            text = _join_sorted([self._format_item(key, item, path, is_secret) for key, item in items])
        self.locations[locations:] = sorted(self.locations[locations:])
        self.values[count:], self.keys[keys:] = [Value(text, list, self._input)], []
        return text

    def _format_list(self, items: Sequence[Any], path: str, is_secret: bool) -> str:
        """Describe a list. Uniform data is processed in C, which is much faster."""
        kinds = {*map(type, items)}
        if len(kinds) == 2 and type(None) in kinds:
            present = [*map(is_not, items, repeat(None))]
            return bytes(present).hex() + self._format_list([*compress(items, present)], path, is_secret)
        is_uniform = len(kinds) == 1 and not is_secret and len(self._ancestor_ids) <= DEPTH_MAX
        text = self._format_uniform(items, path) if is_uniform else None
        return text or f"[{','.join([self._describe(item, path, is_secret) for item in items])}]"

    def _format_uniform(self, items: Sequence[Any], path: str) -> str | None:
        """Describe items of one class. Return None if they must be described one by one."""
        kind: type = type(items[0])
        if kind is float:
            return f"[{b64encode(struct.pack(f'<{len(items)}d', *items)).decode()}]"
        if kind in _PRIMITIVES:
            with suppress(ValueError):  # an integer has too many digits
                return repr([*items])
        elif kind is str:
            text = "\0".join(items)
            if text.count("\0") != len(items) - 1 or ("://" in text and ("@" in text or "?" in text)):
                return None
            if "://" in text:
                parts = _HOST.split(f"\0{text}")
                self.locations += parts[1::2]
                text = "\0".join(parts[::2])
            return f"[{len(items)} {text}]"
        elif package_of(kind.__module__) in ("datetime", "decimal", "uuid"):
            return f"[{','.join(map(_formatter_for(kind), items))}]"
        elif kind is list and len({*map(id, items)}) == len(items):
            if _has_credential([item[0] for item in items if len(item) == 2]):
                return None
            self._ancestor_ids.append(id(items))
            text = repr([*map(len, items)]) + self._format_list([*chain.from_iterable(items)], path, False)
            self._ancestor_ids.pop()
            return text
        return self._format_table(items, path)

    def _format_table(self, rows: Sequence[Any], path: str) -> str | None:
        """Describe distinct rows of one class. Return None if they do not have the same columns."""
        first, columns = rows[0], list[tuple[str, str, Callable[[Any], Any]]]()
        kind: type = type(first)
        if field_names(kind) and getattr(first, "__pydantic_extra__", None) is None:
            columns = [(name, f"{path}.{name}", attrgetter(name)) for name in self._kept_fields(rows, path)]
        elif kind in (dict, tuple) and {*map(len, rows)} == {len(first)}:
            if kind is dict and {*map(type, first)} == {str}:
                columns = [(name, path, itemgetter(name)) for name in sorted(first)]
            elif kind is not dict and not (len(first) == 2 and _has_credential([r[0] for r in rows])):
                columns = [("", path, itemgetter(index)) for index in range(len(first))]
        if not 0 < len(columns) <= len(rows) or len({*map(id, rows)}) < len(rows):
            return None
        try:
            contents = [[*map(read, rows)] for _, _, read in columns]
        except KeyError, AttributeError:
            return None
        self._ancestor_ids.append(id(rows))
        parts = [
            f"{name!r}={self._format_list(items, path, self._is_secret(name, items[0]))}"
            for (name, path, _), items in zip(columns, contents, strict=True)
        ]
        self._ancestor_ids.pop()
        return f"<{','.join(parts)}>"


def named_arguments(
    function: Any, arguments: Sequence[Any], skipped: int = 0, prefix: str = ""
) -> list[Input]:
    """Return the arguments of a call. They follow `skipped` parameters, such as a cursor."""
    if not arguments:
        return []
    parameters = parameters_of(function)
    names = parameters.positional[skipped:]
    named = [
        Input(f"{prefix}{index}", *pair) for index, pair in enumerate(zip(names, arguments, strict=False))
    ]
    extra = [*arguments[len(names) :]]
    return [*named, Input(f"{prefix}*", parameters.var_positional, extra)] if extra else named


def bound_inputs(function: Any) -> Iterator[Input]:
    kind = type(function)
    if kind is partial:
        yield from bound_inputs(function.func)
        yield from named_arguments(function.func, function.args, prefix="partial ")
        yield from (Input(name, name, value) for name, value in function.keywords.items())
    elif kind is not FunctionType:
        if not isinstance(owner := getattr(function, "__self__", function), type):  # a class may be renamed
            yield Input("self", "self", owner)
    elif hasattr(function, "__wrapped__"):
        yield from bound_inputs(unwrap(function))
    elif "<locals>" in function.__qualname__:
        is_lambda = function.__name__ == "<lambda>"  # lambdas cannot assign, so their cells act as arguments
        for name, value, cell in closure_of(function):
            yield Input(name, name, value, None if is_lambda else cell)
        for name, value in (*positional_defaults(function), *(function.__kwdefaults__ or {}).items()):
            yield Input(name, name, value)


@lru_cache(4_096)
def tag(name: str) -> str:
    """Return the four-character tag that represents an input or a field in a journal."""
    return b64encode(blake2s(name.encode(errors="replace"), digest_size=3).digest()).decode()


@lru_cache(1_024)
def _classify(
    kind: type,
) -> Literal["scalar", "enum", "secret", "constant", "data", "callable", "engine", "object"]:
    """Classify a type. A constant is an immutable container, which is data even if it is global."""
    package, has_fields = package_of(kind.__module__), bool(field_names(kind))
    if issubclass(kind, Enum):
        return "enum"
    if hasattr(kind, "get_secret_value"):
        return "secret"
    if issubclass(kind, tuple | frozenset) or (has_fields and _is_frozen(kind)):
        return "constant"
    if has_fields or issubclass(kind, _CONTAINERS) or hasattr(kind, "__attrs_attrs__"):
        return "data"
    if kind in _PRIMITIVES or issubclass(kind, _SCALARS):
        return "scalar"
    if package in _VALUE_PACKAGES or hasattr(kind, "SerializeToString"):
        return "scalar"
    if kind in (FunctionType, MethodType, partial):
        return "callable"
    return "engine" if package == "quorumlog" else "object"


def _is_frozen(kind: Any) -> bool:
    options = getattr(kind, "__dataclass_params__", None)
    return bool(options.frozen if options else getattr(kind, "model_config", {}).get("frozen"))


def _format_scalar(value: Any) -> str:
    kind = type(value)
    if kind is str:
        return value  # type: ignore[no-any-return]
    if issubclass(kind, bytes | bytearray):
        return value.decode("latin-1")  # type: ignore[no-any-return]
    if issubclass(kind, type):
        return value.__name__  # type: ignore[no-any-return]
    return hex(value) if issubclass(kind, int) and value.bit_length() > 1_000 else _formatter_for(kind)(value)


def _formatter_for(kind: type) -> Callable[[Any], str]:
    return methodcaller("isoformat") if hasattr(kind, "isoformat") else str


def _get_field(record: Any, name: str) -> Any:
    attributes = getattr(record, "__dict__", None)
    return attributes.get(name) if attributes else getattr(record, name, None)


def _has_credential(names: Sequence[Any]) -> bool:
    return is_credential_name(" ".join({name for name in names if type(name) is str}))


def _join_sorted(parts: list[str]) -> str:
    return f"{{{','.join(sorted(parts))}}}"

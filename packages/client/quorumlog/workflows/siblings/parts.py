"""Takes apart the arguments of a step, for `fingerprints.py`.

This evaluates no property and no lazy proxy, since either could query a database or raise an error.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from functools import lru_cache, partial
from hashlib import blake2s
from itertools import chain, islice, repeat
from types import FunctionType, MemberDescriptorType
from typing import Any, Final, TypeAlias
from urllib.parse import unquote

from ..._protocol.redaction import is_credential_name
from ...values import parameters_of
from ..digests import field_names
from ..sharing import package_of
from ..snapshots import CALLABLES, bound_to

Path: TypeAlias = tuple[object, ...]
"""The keys, indexes and names that lead to a part."""

PARTS_MAX: Final = 64
"""The most parts into which one argument is split, which keeps entries small. Larger parts stay whole."""
VISITS_MAX: Final = 10_000
"""The most values that are read of a part that stays whole, since reading blocks the event loop."""

_WITH_TEXT: Final = frozenset(
    ("datetime", "decimal", "fractions", "ipaddress", "pathlib", "pydantic", "pydantic_core", "uuid", "yarl")
)
"""The packages whose objects are values, for which `str` has no side effect. It masks a `SecretStr`."""


def split(whole: Any) -> Iterator[tuple[Path, Any]]:
    """Yield the parts of an input that get a fingerprint each, with their paths."""
    pending: list[tuple[Path, Any, int]] = [((), whole, PARTS_MAX)]
    for path, value, share in pending:
        is_large = issubclass(type(value), (list, tuple, set, frozenset, dict)) and len(value) >= share
        parts = [] if is_large else _parts(value)
        if 0 < len(parts) < share:
            pending += [((*path, key), part, (share - 1) // len(parts)) for key, part in parts]
        else:
            yield path, value


def describe(part: Any) -> str:
    """Return a text for one of the parts that `split` yields."""
    return _text_of_all(part) if _parts(part) else _text_of_one(part)


def is_object(part: Any) -> bool:
    """Return whether a part is neither a scalar nor a container, so that only its attributes describe it."""
    return _is_opaque(part) and not _parts(part)


def is_described_fully(part: Any) -> bool:
    return not (_is_opaque(part) or _parts(part))


@lru_cache(1_024)
def is_credential(name: str) -> bool:
    """Return whether a name is that of a credential. Unlike in a digest, `key` alone is not enough."""
    return is_credential_name(name)


def bound_with_names(function: Any) -> list[tuple[str, Any]]:
    """Return `bound_to(function)`, with the name of each variable or parameter; "" if it has none.

    `digests.bound_arguments` cannot serve: stored digests depend on its order, and it skips named functions.
    """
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
    return hasattr(kind, "get_secret_value") or (value is not None and scalar_text(value) is None)


def is_compared_by_value(value: Any) -> bool:
    return any("__eq__" in vars(base) for base in type(value).__mro__[:-1])


def _parts(value: Any) -> list[tuple[Any, Any]]:
    """Return the parts of a value with their keys, in an order that is the same in every process."""
    kind: type = type(value)  # `isinstance` would evaluate a lazy proxy
    names = field_names(kind)
    if issubclass(kind, str) or package_of(kind.__module__) in _WITH_TEXT:
        return parts_of_url(text) if "://" in (text := str(value)) else []
    if issubclass(kind, list | tuple):
        if len(value) == 2 and type(value[0]) is str and is_credential(value[0]):  # a header
            return [(0, value[0]), (value[0], value[1])]
        return [*(zip(names, value, strict=False) if names else enumerate(value))]
    if issubclass(kind, set | frozenset):
        return [*enumerate(sorted(map(_text_of_key, [*value])))]
    if issubclass(kind, dict):
        return sorted(((_text_of_key(key), each) for key, each in [*value.items()]), key=lambda item: item[0])
    if issubclass(kind, CALLABLES):
        return [(name or index, each) for index, (name, each) in enumerate(bound_with_names(value))]
    attributes = _attributes(value) if names else {}  # `getattr` could make an ORM query its database
    return [(name, attributes.get(name)) for name in names]


def parts_of_url(url: str) -> list[tuple[Any, Any]]:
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
        pending += [part for key, part in parts if not (isinstance(key, str) and is_credential(key))]
    return repr(texts)


def _text_of_key(key: Any) -> str:
    """Describe a key of a dict or a member of a set. Following its references could lead back to that."""
    return repr([*map(_text_of_key, key)]) if issubclass(type(key), tuple) else _text_of_one(key)


def _text_of_one(value: Any) -> str:
    """Describe a value without parts. An object that defines equality is described by its attributes."""
    text = scalar_text(value)
    if text is not None:
        return text
    attributes = scalar_attributes(value) if is_compared_by_value(value) else []
    return repr((type(value).__name__, [each for each in attributes if not is_credential(each[0])]))


def scalar_attributes(value: Any) -> list[tuple[str, str]]:
    """Return the names and texts of an object's scalar attributes: the public ones, if it has any."""
    kind = type(value)
    is_hidden = package_of(kind.__module__) == "quorumlog" or hasattr(kind, "get_secret_value")
    attributes = {} if is_hidden else _attributes(value)
    names = [name for name in attributes if not name.startswith("_")] or attributes
    return [
        (name, text)
        for name in sorted(names)[:PARTS_MAX]
        if (text := scalar_text(attributes[name])) is not None
    ]


def scalar_text(value: Any) -> str | None:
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
        found = {str(name): each for name, each in object.__getattribute__(value, "__dict__").items()}
    for base in type(value).__mro__:
        for name, slot in vars(base).items() if "__slots__" in vars(base) else ():
            if type(slot) is MemberDescriptorType:
                with suppress(AttributeError):
                    found[name] = slot.__get__(value)
    return found

"""The canonical form of a workflow's arguments: one JSON form for all the ways to write equal ones.

Two starts are the same if their function gets equal arguments. Tombstones and barriers have only hashes to
compare, so they keep the hash of this form beside that of the arguments as written (ADR 0048). It leaves out
parameters and fields that have their defaults, and writes equal numbers and instants alike.

An argument gets a canonical form only if that decodes to an equal value. Hashes of it are stored for months,
so the rules are fixed.
"""

from __future__ import annotations

import copy
import dataclasses
import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from types import FunctionType
from typing import Any, Final, Literal, NamedTuple, get_origin

from ...values import is_model, parameter_types, signature_of, to_json
from ...values.parts import field_names
from ..introspection.functions import uses_only_literals

_CONSTANT_FACTORIES: Final = (list, dict, set, frozenset, tuple, str, bytes, int, float, bool, Decimal)
_EXPONENT_MAX: Final = 30
"""A Decimal with a larger exponent is not written out in full."""

_to_json: Final = partial(to_json, what="an argument of a workflow")


class Argument(NamedTuple):
    """An argument as the function gets it, and in its canonical form."""

    value: Any
    form: Any

    @classmethod
    def of(cls, written: Any, decode: Callable[[Any], Any]) -> Argument:
        """`written` is parsed JSON, which `decode` converts by the parameter's annotation."""
        value = decode(written)
        for keeps_tags in (False, True):
            with suppress(Exception):  # a validator, a serializer or a comparison may raise anything
                form = _Writer(keeps_tags).write(value)
                if form == written or decode(_Writer(keeps_tags, keeps_generated=True).write(value)) == value:
                    return cls(value, form)
        return cls(value, written)


def canonical_call(
    function: Callable[..., Any], args: Sequence[Argument], kwargs: Mapping[str, Argument]
) -> tuple[list[Any], dict[str, Any]]:
    """Return positional and named forms. Optional parameters are named, since a deploy may insert others."""
    signature = signature_of(function)
    positional: list[Any] = []
    named: dict[str, Any] = {}
    for name, given in signature.bind(None, *args, **kwargs).arguments.items():
        parameter = signature.parameters[name]
        if given is None:  # the `Run`
            continue
        if parameter.kind is parameter.VAR_POSITIONAL:
            positional += [each.form for each in given if each is not None]
        elif parameter.kind is parameter.VAR_KEYWORD:
            named |= {key: each.form for key, each in given.items()}
        elif parameter.default is parameter.empty and parameter.kind is not parameter.KEYWORD_ONLY:
            positional.append(given.form)
        elif given.value != parameter.default:
            named[name] = given.form
    return positional, named


class _Writer(NamedTuple):
    keeps_tags: bool
    """Whether fields of a `Literal` type stay. They may be all that tells the classes of a union apart."""
    keeps_generated: bool = False
    """Whether uncompared fields with a factory stay. Decoding would call it, and it may be a counter."""

    def write(self, value: Any) -> Any:
        if value is None or type(value) in (str, int, bool):
            return value
        return json.loads(_to_json(self._reduce(value)))

    def _reduce(self, value: Any) -> Any:
        kind: type = type(value)
        match value:
            case None | str() | int():
                return value
            case float() if value.is_integer():
                return int(value)
            case Decimal() if abs(value.adjusted()) <= _EXPONENT_MAX:
                return f"{value.normalize():f}"
            case datetime() if value.tzinfo:
                return value.astimezone(UTC)
            case Mapping():
                return {key: self._reduce(item) for key, item in value.items()}
            case set() | frozenset():
                return sorted(map(self._reduce, value), key=_to_json)
            case list() | tuple():
                items, names = [*value], field_names(kind)
                while names and items and _has_default(value, names[len(items) - 1]):
                    items.pop()
                return [*map(self._reduce, items)]
        if getattr(value, "__pydantic_root_model__", False):
            return self._reduce(value.root)
        if not (is_model(value) or dataclasses.is_dataclass(value)):
            return value
        fields = {name: getattr(value, name) for name in field_names(kind) if self._keeps(value, name)}
        form = self._reduce(fields | (getattr(value, "__pydantic_extra__", None) or {}))
        return form | _generated_fields(value) if self.keeps_generated else form

    def _keeps(self, value: Any, name: str) -> bool:
        field = _field(value, name)
        if not getattr(field, "compare", True):  # a required one stays, since the form must decode
            return field.default is field.default_factory is dataclasses.MISSING
        if self.keeps_tags:
            annotation = field.annotation if is_model(value) else parameter_types(value.__init__).get(name)
            if get_origin(annotation) is Literal:
                return True
        return not _has_default(value, name)


def _generated_fields(value: Any) -> dict[str, Any]:
    """Return the uncompared fields with a factory. They are not reduced, so they decode as they did."""
    kind: type = type(value)
    found = {}
    for name in field_names(kind):
        field = _field(value, name)
        factory = field.default_factory
        if not (getattr(field, "compare", True) or factory is dataclasses.MISSING or _is_constant(factory)):
            _check_ignored(value, name)
            found[name] = getattr(value, name)
    return found


def _check_ignored(value: Any, name: str) -> None:
    """Raise ValueError if a class's own `__eq__` compares a field despite `compare=False`."""
    other = copy.copy(value)
    object.__setattr__(other, name, object())
    if other != value:
        raise ValueError(f"the field {name} is compared")


def _field(value: Any, name: str) -> Any:
    return getattr(type(value), "__pydantic_fields__", {}).get(name) or value.__dataclass_fields__[name]


def _has_default(value: Any, name: str) -> bool:
    """Return whether a field has a constant default. A factory such as `date.today` gives none."""
    kind, item = type(value), getattr(value, name)
    if isinstance(value, tuple):
        return bool(item == kind._field_defaults.get(name, dataclasses.MISSING))
    field = _field(value, name)
    factory = field.default_factory
    if factory is type(item) and (names := field_names(field.default_factory)):
        return all(_has_default(item, each) for each in names)
    return bool(item == (factory() if _is_constant(factory) else field.default))


def _is_constant(factory: object) -> bool:
    """Return whether a factory is like `list` or `lambda: ["mail"]`, which can read and change nothing."""
    if isinstance(factory, FunctionType):
        return uses_only_literals(factory)
    return (get_origin(factory) or factory) in _CONSTANT_FACTORIES

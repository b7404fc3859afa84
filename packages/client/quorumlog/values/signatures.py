"""Reads the annotations of a function."""

import inspect
from annotationlib import Format
from collections import abc
from collections.abc import Callable, Collection, Mapping
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import partial
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, Final, get_args, get_origin, get_type_hints
from uuid import UUID
from weakref import WeakKeyDictionary

_STANDARD_NAMES: Final = {
    kind.__name__: kind
    for kind in (date, datetime, timedelta, Decimal, UUID, abc.Awaitable, abc.Mapping, abc.Sequence)
}
"""Names that annotations may use although their module imports them only under TYPE_CHECKING."""

_PARAMETERS: Final[WeakKeyDictionary[FunctionType, dict[tuple[bool, bool], Parameters]]] = WeakKeyDictionary()
"""A signature cache. Every step needs its function's signature, which is slow to compute."""
_RESOLVED: Final[WeakKeyDictionary[FunctionType, dict[str, Any]]] = WeakKeyDictionary()
"""Cache of each function's resolved string annotations, which are slow to compile."""


class Parameters:
    """A function's signature, with the details that each call needs precomputed."""

    def __init__(self, signature: inspect.Signature) -> None:
        self.signature = signature
        declared = signature.parameters.values()
        self.names = tuple(signature.parameters)
        self.positional = tuple(param.name for param in declared if param.kind <= param.POSITIONAL_OR_KEYWORD)
        self.var_positional = next(
            (param.name for param in declared if param.kind is param.VAR_POSITIONAL), ""
        )
        self.var_keyword = next((param.name for param in declared if param.kind is param.VAR_KEYWORD), "")
        self._last_valid_call: tuple[object, ...] | None = None
        """The number of positional arguments and the keywords of the last call that was accepted."""

    def accepts(self, count: int) -> bool:
        """Return whether the function can be called with `count` positional arguments."""
        try:
            self.signature.bind(*range(count))
        except TypeError:
            return False
        return True

    def check(self, count: int, keywords: Collection[str] = ()) -> None:
        """Raise TypeError unless the function accepts `count` positional arguments, and these keywords."""
        if (call := (count, *keywords)) != self._last_valid_call:
            self.signature.bind(*range(count), **dict.fromkeys(keywords))
            self._last_valid_call = call


def parameters_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> Parameters:
    """Return a function's parameters. A function without a signature, e.g. in C, accepts any arguments."""
    is_method = isinstance(function, MethodType)
    plain = getattr(function, "__func__", None) if is_method else function
    cache: dict[tuple[bool, bool], Parameters] = _get_cache(plain, _PARAMETERS)
    key = is_method, follow_wrapped
    if key not in cache:
        try:
            cache[key] = Parameters(inspect.signature(function, follow_wrapped=follow_wrapped))
        except Exception:  # usually an annotation that names an import under TYPE_CHECKING
            parameters = Parameters(_lenient_signature(function, follow_wrapped=follow_wrapped))
            # A forward reference holds its function, which the cache would therefore never release.
            if _is_local(inspect.unwrap(function) if follow_wrapped else function):
                return parameters
            cache[key] = parameters
    return cache[key]


def _lenient_signature(function: Callable[..., Any], *, follow_wrapped: bool) -> inspect.Signature:
    """Return a signature with a forward reference for each annotation that cannot be evaluated."""
    try:
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    except ValueError:
        return inspect.signature(lambda *args, **kwargs: None)


def _is_local(function: object) -> bool:
    """Return False only for a function that is defined once, in its module or in a class there."""
    code = getattr(function, "__code__", None)
    return code is None or "<locals>" in code.co_qualname


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    return parameters_of(function).signature


def _get_cache(function: object, caches: WeakKeyDictionary[FunctionType, dict[Any, Any]]) -> dict[Any, Any]:
    """Return the cache of a plain function. Any other callable gets an empty one each time."""
    if not isinstance(function, FunctionType):
        return {}
    return caches.get(function) or caches.setdefault(function, {})


def parameter_types(function: Callable[..., Any]) -> dict[str, Any]:
    """Return the annotation of each parameter, in order. It is Any if there is none at run time."""
    parameters = signature_of(function).parameters
    return {
        name: resolve_annotation(function, parameter.annotation) for name, parameter in parameters.items()
    }


def result_type(function: Callable[..., Any]) -> Any:
    """Return the annotation of a function's result, once awaited, or Any if there is none at run time."""
    annotation = resolve_annotation(function, signature_of(function).return_annotation)
    if type(annotation) is type:
        return annotation
    return (
        get_args(annotation)[-1] if get_origin(annotation) in (abc.Awaitable, abc.Coroutine) else annotation
    )


def resolve_annotation(
    function: Callable[..., Any], annotation: Any, local_names: Mapping[str, Any] | None = None
) -> Any:
    """Resolve one annotation on its own, so that a name missing at run time affects no other.

    If a name is missing, return Any. With `local_names`, which supply more names, return its text.
    """
    if annotation is inspect.Signature.empty:
        return Any
    if annotation is None or type(annotation) is type:
        return annotation
    while isinstance(function := inspect.unwrap(function), partial):
        function = function.func
    cache = {} if local_names else _get_cache(getattr(function, "__func__", function), _RESOLVED)
    if type(annotation) is str and annotation in cache:
        return cache[annotation]
    names = getattr(function, "__globals__", None) or getattr(type(function).__call__, "__globals__", {})
    known = {**_STANDARD_NAMES, **(local_names or {})}
    fallback = {name: value for name, value in known.items() if name not in names}
    annotated = SimpleNamespace(__annotations__={"value": annotation})
    try:
        resolved = get_type_hints(annotated, names, fallback, include_extras=True)["value"]
    except AttributeError, NameError, SyntaxError, TypeError:
        return Any if local_names is None else str(annotation)  # not cached: it may be defined later
    if type(annotation) is str:
        cache[annotation] = resolved
    return resolved

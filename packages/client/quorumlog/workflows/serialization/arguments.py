"""Encodes the arguments and results of workflows and steps according to their functions' annotations.

Arguments also have a *canonical form*, a single JSON form shared by all equal values. It omits parameters and
fields that have their default values, and normalizes numbers and timestamps. Two start requests are
duplicates if their arguments are equal. Tombstones (the records of deleted workflows) and barriers keep only
hashes, so they store the hash of this form as well as the hash of the arguments as written (ADR 0048).

An argument has a canonical form only if the form decodes to an equal value. Its hashes are stored for months,
so these rules must not change.
"""

import copy
import dataclasses
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from itertools import chain, product, repeat
from types import FunctionType
from typing import Any, Final, Literal, NamedTuple, get_origin

from ..._protocol.limits import EVENT_NAME_CHARACTERS_MAX, PROGRESS_BYTES_MAX
from ..._protocol.payload_digests import TIMES_FIELD, Digests, digests_of, is_excluded
from ..._protocol.starts import CANONICAL_DIGEST, CANONICAL_HASH, hash_arguments
from ..._protocol.stored_text import activate, as_correction, has_shape, join_stored
from ...values import (
    NotStorable,
    check_models,
    from_stored,
    has_model,
    is_model,
    parameter_types,
    parameters_of,
    result_type,
    signature_of,
    to_json,
    to_stored_input,
)
from ...values.parts import field_names
from ..introspection.functions import uses_only_literals

_CONSTANT_FACTORIES: Final = (list, dict, set, frozenset, tuple, str, bytes, int, float, bool, Decimal)
_EXPONENT_MAX: Final = 30
"""A Decimal with a larger exponent is not written out in full."""

_to_json: Final = partial(to_json, what="an argument of a workflow")


def check_name(name: object, subject: str, characters_max: int = EVENT_NAME_CHARACTERS_MAX) -> None:
    """Raise ValueError unless the coordinator accepts `name`. `subject` describes it in the message."""
    if not (isinstance(name, str) and 0 < len(name) <= characters_max and name.isprintable()):
        raise ValueError(f"{subject} must be a string of 1 to {characters_max} printable characters")


class HasFunction:
    """The base class of workflows, whose methods return the result of their `function`."""

    function: Callable[..., Any]


def function_of(workflow: str | HasFunction | Callable[..., Any]) -> str | Callable[..., Any]:
    """Return a workflow's function, or its name if only a name is given. Raises TypeError."""
    if isinstance(workflow, HasFunction):
        return workflow.function
    if not (isinstance(workflow, str) or hasattr(workflow, "__name__")):
        raise TypeError(f"expected a workflow name or function, got {type(workflow).__name__}")
    if not isinstance(workflow, str) and workflow_of(workflow):
        raise TypeError(f"pass the workflow itself, not its {workflow.__name__} method")
    return workflow


def workflow_of(function: Callable[..., Any]) -> HasFunction | None:
    """Return the workflow that a method is bound to, such as `pack` for `pack.run`."""
    owner = getattr(_unwrap_method(function), "__self__", None)
    return owner if isinstance(owner, HasFunction) else None


def _unwrap_method(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the bound method that a partial or a wrapper calls, if any."""
    while isinstance(function, partial) and not hasattr(function, "__wrapped__"):
        function = function.func
    wrapped: Callable[..., Any] = getattr(function, "__wrapped__", function)
    return wrapped if getattr(wrapped, "__self__", None) else function


def step_result_type(function: Callable[..., Any]) -> Any:
    """Return the annotation of a step's result. For `child.run` and `child.result`, it is the child's."""
    workflow = workflow_of(function)
    if workflow and _unwrap_method(function).__name__ in ("run", "result"):
        return result_type(workflow.function)
    return result_type(function)


def undo_result_type(undo: Callable[..., Any], step_type: Any, stored: str) -> Any:
    """Return the type of a compensation's `result`: its own annotation, or else the step's.

    A model that was `stored` without a shape is from a release up to 0.13.0, whose undo got it as a dict.
    """
    declared = parameter_types(undo).get("result", Any)
    return step_type if declared is Any and (has_shape(stored) or not has_model(step_type)) else declared


def encode_progress(value: Any) -> str:
    """Return a workflow's progress as JSON. Raises ValueError."""
    data = to_json(value, "the progress")
    if len(data) > PROGRESS_BYTES_MAX:
        raise ValueError(f"the progress is {len(data)} bytes as JSON, over the limit of {PROGRESS_BYTES_MAX}")
    return data


def untyped(run: object, /, *args: Any, **kwargs: Any) -> Any:
    """A stand-in for a workflow function that is known only by name."""


def encode_arguments(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    """Return a workflow's arguments after `run` as JSON: `[[positional...], {named...}]`.

    If any has a shape, a third item holds those, keyed by argument position or name.

    Raises TypeError if the function does not accept them, and NotStorable if they would not arrive unchanged.
    """
    try:
        parameters_of(function).check(1 + len(args), kwargs)
    except TypeError as error:
        raise TypeError(f"workflow {function.__name__} does not accept these arguments: {error}") from None

    corrections = {}

    def encode(value: Any, key: str, name: str, annotation: Any) -> Any:
        if function is untyped:
            return _encode_untyped(value)
        text, shape = to_stored_input(value, f"workflow argument {name}", annotation)
        corrections[key] = [as_correction(shape)] if shape else []
        return json.loads(text)

    encoded = _map_arguments(function, args, kwargs, encode)
    return json.dumps([*encoded, corrections] if any(corrections.values()) else encoded)


def _encode_untyped(value: Any) -> Any:
    """Return an argument as parsed JSON, for a worker whose annotations the caller cannot see."""
    subject = "an argument of a workflow specified by name"
    text = to_json(value, subject)
    try:
        check_models(value, subject)
    except NotStorable as error:
        raise NotStorable(f'{error}. Or pass `model.model_dump(mode="json")`') from None
    return json.loads(text)


def decode_arguments(function: Callable[..., Any], text: str) -> tuple[list[Any], dict[str, Any]]:
    """Return the positional and named arguments that `encode_arguments` stored. Raises InvalidValue."""
    return _read_arguments(function, text, lambda written, decode: decode(written))


def _read_arguments(
    function: Callable[..., Any], text: str, read: Callable[[Any, Callable[..., Any]], Any]
) -> tuple[list[Any], dict[str, Any]]:
    """Call `read(parsed JSON, function that decodes it)` for each stored argument."""
    args, kwargs, *rest = json.loads(text)
    corrections = dict(*rest)

    def convert(written: Any, key: str, name: str, annotation: Any) -> Any:
        fixes = corrections.get(key, ())

        def decode(form: Any, *, uses_shape: bool = True) -> Any:
            stored = join_stored(json.dumps(form), fixes)
            return from_stored(activate(stored) if uses_shape else stored, annotation, is_own=False)

        return read(written, decode)

    return _map_arguments(function, args, kwargs, convert)


def hashes_of_start(gid: str, name: str, function: Callable[..., Any], text: str) -> dict[str, str]:
    """Return the start request fields that identify the encoded arguments (`_protocol/starts.py`)."""

    def digests(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Digests:
        return digests_of(gid, [(name, json.dumps([blank_credentials(function, args), kwargs]))])

    written, canonical = _normalize_arguments(function, text), canonical_arguments(function, text)
    digest, times = digests(*written)
    fields = {"fingerprint": hash_arguments(*written), "payload_digest": digest}
    if (canonical_hash := hash_arguments(*canonical)) != fields["fingerprint"]:
        digest, times = digests(*canonical)
        fields |= {CANONICAL_HASH: canonical_hash, CANONICAL_DIGEST: digest}
    return fields | {TIMES_FIELD: times} if times else fields


def canonical_arguments(function: Callable[..., Any], text: str) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Return encoded arguments in their canonical form, or as they were written if they have none."""
    with suppress(Exception):  # a validator or a comparison may raise anything
        return canonical_call(function, *_read_arguments(function, text, Argument.of))
    return _normalize_arguments(function, text)


def blank_credentials(function: Callable[..., Any], args: Sequence[Any]) -> list[Any]:
    """Blank the positional arguments that are named like credentials, since their JSON has no names."""
    names = chain(parameters_of(function).positional[1:], repeat(""))
    return [None if is_excluded(name) else value for value, name in zip(args, names, strict=False)]


def _normalize_arguments(function: Callable[..., Any], text: str) -> tuple[Sequence[Any], Mapping[str, Any]]:
    args, kwargs, *_ = json.loads(text)
    if kwargs:  # prefer positional, like a caller that knows only the function's name
        with suppress(TypeError):
            bound = signature_of(function).bind(None, *args, **kwargs)
            args, kwargs = bound.args[1:], bound.kwargs
    return args, kwargs


def are_equal_arguments(function: Callable[..., Any], first: str, second: str) -> bool:
    """Return whether two encoded calls pass equal arguments to a function, after applying defaults."""

    def bound(text: str) -> dict[str, Any]:
        args, kwargs = decode_arguments(function, text)
        arguments = signature_of(function).bind(None, *args, **kwargs)
        arguments.apply_defaults()
        return arguments.arguments

    try:
        return bound(first) == bound(second)
    except TypeError, ValueError:
        return False


def _map_arguments(
    function: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    convert: Callable[[Any, str, str, Any], Any],
) -> tuple[list[Any], dict[str, Any]]:
    """Call `convert(value, position or keyword, parameter's name, annotation)` for each argument."""
    types, parameters = parameter_types(function), parameters_of(function)
    names: Iterable[str] = chain(parameters.positional[1:], repeat(parameters.var_positional))
    return (
        [
            convert(value, str(position), name, types.get(name, Any))
            for position, (value, name) in enumerate(zip(args, names, strict=False))
        ],
        {
            name: convert(value, name, name, types.get(name, types.get(parameters.var_keyword, Any)))
            for name, value in kwargs.items()
        },
    )


class Argument(NamedTuple):
    """An argument's decoded value and its canonical form."""

    value: Any
    form: Any

    @classmethod
    def of(cls, written: Any, decode: Callable[..., Any]) -> Argument:
        """Return the argument for parsed JSON, which `decode` converts by the parameter's annotation.

        The shape describes the JSON as written, so it may not fit the canonical form, whose times are in UTC.
        """
        value = decode(written)
        for keeps_tags, uses_shape in product((False, True), repeat=2):
            with suppress(Exception):  # a validator, a serializer or a comparison may raise anything
                form = _Encoder(keeps_tags).write(value)
                if form == written:
                    return cls(value, form)
                complete = _Encoder(keeps_tags, keeps_generated=True).write(value)
                if decode(complete, uses_shape=uses_shape) == value:
                    return cls(value, form)
        return cls(value, written)


def canonical_call(
    function: Callable[..., Any], args: Sequence[Argument], kwargs: Mapping[str, Argument]
) -> tuple[list[Any], dict[str, Any]]:
    """Return a call's canonical arguments. Optional ones are named, since a deploy may reorder them."""
    signature = signature_of(function)
    positional: list[Any] = []
    named: dict[str, Any] = {}
    for name, argument in signature.bind(None, *args, **kwargs).arguments.items():
        parameter = signature.parameters[name]
        if argument is None:  # the `Run`
            continue
        if parameter.kind is parameter.VAR_POSITIONAL:
            positional += [item.form for item in argument if item is not None]
        elif parameter.kind is parameter.VAR_KEYWORD:
            named |= {key: item.form for key, item in argument.items()}
        elif parameter.default is parameter.empty and parameter.kind is not parameter.KEYWORD_ONLY:
            positional.append(argument.form)
        elif argument.value != parameter.default:
            named[name] = argument.form
    return positional, named


class _Encoder(NamedTuple):
    """Converts a value to its canonical form."""

    keeps_tags: bool
    """Whether to keep `Literal` fields, which may be all that distinguishes the classes of a union."""
    keeps_generated: bool = False
    """Whether to keep `compare=False` fields that have a default factory. Without them, decoding would call
    the factory, which may have side effects such as advancing a counter."""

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
        fields = {name: getattr(value, name) for name in field_names(kind) if self._keeps_field(value, name)}
        form = self._reduce(fields | (getattr(value, "__pydantic_extra__", None) or {}))
        return form | _generated_fields(value) if self.keeps_generated else form

    def _keeps_field(self, value: Any, name: str) -> bool:
        field = _field(value, name)
        if not getattr(field, "compare", True):  # keep a required field, since the form must decode
            return field.default is field.default_factory is dataclasses.MISSING
        if self.keeps_tags:
            annotation = field.annotation if is_model(value) else parameter_types(value.__init__).get(name)
            if get_origin(annotation) is Literal:
                return True
        return not _has_default(value, name)


def _generated_fields(value: Any) -> dict[str, Any]:
    """Return the `compare=False` fields that have a default factory, unnormalized so that they round-trip."""
    kind: type = type(value)
    generated = {}
    for name in field_names(kind):
        field = _field(value, name)
        factory = field.default_factory
        if not (getattr(field, "compare", True) or factory is dataclasses.MISSING or _is_constant(factory)):
            _check_ignored(value, name)
            generated[name] = getattr(value, name)
    return generated


def _check_ignored(value: Any, name: str) -> None:
    """Raise ValueError if a class's own `__eq__` compares a field despite `compare=False`."""
    other = copy.copy(value)
    object.__setattr__(other, name, object())
    if other != value:
        raise ValueError(f"__eq__ compares the {name} field despite compare=False")


def _field(value: Any, name: str) -> Any:
    return getattr(type(value), "__pydantic_fields__", {}).get(name) or value.__dataclass_fields__[name]


def _has_default(value: Any, name: str) -> bool:
    """Return whether a field is set to a constant default. Factories like `date.today` do not count."""
    kind, item = type(value), getattr(value, name)
    if isinstance(value, tuple):
        return bool(item == kind._field_defaults.get(name, dataclasses.MISSING))
    field = _field(value, name)
    factory = field.default_factory
    if factory is type(item) and (names := field_names(field.default_factory)):
        return all(_has_default(item, inner) for inner in names)
    return bool(item == (factory() if _is_constant(factory) else field.default))


def _is_constant(factory: object) -> bool:
    """Return whether a factory is like `list` or `lambda: ["mail"]`, which cannot read or change state."""
    if isinstance(factory, FunctionType):
        return uses_only_literals(factory)
    return (get_origin(factory) or factory) in _CONSTANT_FACTORIES

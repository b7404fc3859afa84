"""Encodes the arguments and results of workflows and steps, by the annotations of their functions."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, repeat
from typing import Any

from ..._protocol.limits import EVENT_NAME_CHARACTERS_MAX, PROGRESS_BYTES_MAX
from ..._protocol.payload_digests import is_left_out, payload_digest
from ..._protocol.starts import CANONICAL_DIGEST, CANONICAL_HASH, hash_arguments
from ...values import (
    NotStorable,
    check_models,
    from_stored,
    has_model,
    join_stored,
    parameter_types,
    parameters_of,
    result_type,
    signature_of,
    split_stored,
    to_json,
    to_stored,
)
from .canonical import Argument, canonical_call


def check_name(name: object, what: str, characters_max: int = EVENT_NAME_CHARACTERS_MAX) -> None:
    """Raise ValueError unless the coordinator accepts a name. `what` is its meaning, for the message."""
    if not (isinstance(name, str) and 0 < len(name) <= characters_max and name.isprintable()):
        raise ValueError(f"{what} must be a string of 1 to {characters_max} printable characters")


class HasFunction:
    """The base class of workflows, whose methods return the result of their `function`."""

    function: Callable[..., Any]


def function_of(workflow: str | HasFunction | Callable[..., Any]) -> str | Callable[..., Any]:
    """Return the function of a workflow, or its name if only that is given. Raises TypeError."""
    if isinstance(workflow, HasFunction):
        return workflow.function
    if not (isinstance(workflow, str) or hasattr(workflow, "__name__")):
        raise TypeError(f"give a workflow by its name or its function, and not as {type(workflow).__name__}")
    if not isinstance(workflow, str) and workflow_of(workflow):
        raise TypeError(f"give the workflow itself, and not its method {workflow.__name__}")
    return workflow


def workflow_of(function: Callable[..., Any]) -> HasFunction | None:
    """Return the workflow of which a function is a method, such as `pack` for `pack.run`."""
    owner = getattr(_method_of(function), "__self__", None)
    return owner if isinstance(owner, HasFunction) else None


def _method_of(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the bound method that a partial or a wrapper calls, if any."""
    while isinstance(function, partial) and not hasattr(function, "__wrapped__"):
        function = function.func
    wrapped: Callable[..., Any] = getattr(function, "__wrapped__", function)
    return wrapped if getattr(wrapped, "__self__", None) else function


def step_result_type(function: Callable[..., Any]) -> Any:
    """Return the annotation of a step's result. For `child.run` and `child.result`, it is the child's."""
    workflow = workflow_of(function)
    if workflow and _method_of(function).__name__ in ("run", "result"):
        return result_type(workflow.function)
    return result_type(function)


def undo_result_type(undo: Callable[..., Any], of_step: Any) -> Any:
    """Return the type in which a compensation gets its step's result: its own annotation, or the step's.

    Only a compensation that asks for a pydantic model gets one. Others may rely on getting a dict.
    """
    own = parameter_types(undo).get("result", Any)
    return of_step if own is Any and not has_model(of_step) else own


def decode_result(text: str, annotation: Any) -> Any:
    """Return a stored result. None is possible whatever the annotation says. Raises InvalidValue."""
    return from_stored(text, annotation)


def encode_progress(value: Any) -> str:
    """Return a workflow's progress as JSON. Raises ValueError."""
    data = to_json(value, "the progress")
    if len(data) > PROGRESS_BYTES_MAX:
        raise ValueError(f"the progress has {len(data)} bytes as JSON, and may have {PROGRESS_BYTES_MAX}")
    return data


def untyped(run: object, /, *args: Any, **kwargs: Any) -> Any:
    """Stands for a workflow function of which only the name is known."""


def encode_arguments(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    """Return the arguments of a workflow, those after `run`, as JSON: `[[positional...], {named...}]`.

    Every way to start a workflow calls this. If `to_stored` has corrections for any, a third item has those
    of each, by position or name.

    Raises TypeError if the function does not accept them, and NotStorable if they would not arrive unchanged.
    """
    try:
        parameters_of(function).check(1 + len(args), kwargs)
    except TypeError as error:
        raise TypeError(f"the workflow {function.__name__} cannot take these arguments: {error}") from None

    corrections = {}

    def encode(value: Any, key: str, name: str, annotation: Any) -> Any:
        if function is untyped:
            return _encode_untyped(value)
        stored = to_stored(value, f"the argument {name} of a workflow", annotation, is_input=True)
        text, corrections[key] = split_stored(stored)
        return json.loads(text)

    encoded = _map_arguments(function, args, kwargs, encode)
    return json.dumps([*encoded, corrections] if any(corrections.values()) else encoded)


def _encode_untyped(value: Any) -> Any:
    """Return an argument as parsed JSON, for a worker whose annotations the caller cannot see."""
    what = "an argument of a workflow that is given by its name"
    text = to_json(value, what)
    try:
        check_models(value, what)
    except NotStorable as error:
        raise NotStorable(f'{error}. Or pass `model.model_dump(mode="json")`') from None
    return json.loads(text)


def decode_arguments(function: Callable[..., Any], text: str) -> tuple[list[Any], dict[str, Any]]:
    """Return the positional and named arguments that `encode_arguments` has stored. Raises InvalidValue."""
    return _read_arguments(function, text, lambda written, decode: decode(written))


def _read_arguments(
    function: Callable[..., Any], text: str, read: Callable[[Any, Callable[[Any], Any]], Any]
) -> tuple[list[Any], dict[str, Any]]:
    """Call `read(parsed JSON, function that decodes it)` for each stored argument."""
    args, kwargs, *rest = json.loads(text)
    corrections = dict(*rest)

    def convert(written: Any, key: str, name: str, annotation: Any) -> Any:
        own = corrections.get(key, ())
        return read(written, lambda form: from_stored(join_stored(json.dumps(form), own), annotation))

    return _map_arguments(function, args, kwargs, convert)


def hashes_of_start(gid: str, name: str, function: Callable[..., Any], text: str) -> dict[str, str]:
    """Return the fields of a start that identify its encoded arguments (`_protocol/starts.py`)."""

    def digest(args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        return payload_digest(gid, [(name, json.dumps([blank_credentials(function, args), kwargs]))])

    written, canonical = _normalized(function, text), canonical_arguments(function, text)
    fields = {"fingerprint": hash_arguments(*written), "payload_digest": digest(*written)}
    if (canonical_hash := hash_arguments(*canonical)) != fields["fingerprint"]:
        fields |= {CANONICAL_HASH: canonical_hash, CANONICAL_DIGEST: digest(*canonical)}
    return fields


def canonical_arguments(function: Callable[..., Any], text: str) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Return encoded arguments in their canonical form, or as they were written if they have none."""
    with suppress(Exception):  # a validator or a comparison may raise anything
        return canonical_call(function, *_read_arguments(function, text, Argument.of))
    return _normalized(function, text)


def blank_credentials(function: Callable[..., Any], args: Sequence[Any]) -> list[Any]:
    """Replace the positional arguments that are named like credentials. Their JSON lacks the names."""
    names = chain(parameters_of(function).positional[1:], repeat(""))
    return [None if is_left_out(name) else value for value, name in zip(args, names, strict=False)]


def _normalized(function: Callable[..., Any], text: str) -> tuple[Sequence[Any], Mapping[str, Any]]:
    args, kwargs, *_ = json.loads(text)
    if kwargs:  # positional where possible, as a caller who has only the name passes them
        with suppress(TypeError):
            bound = signature_of(function).bind(None, *args, **kwargs)
            args, kwargs = bound.args[1:], bound.kwargs
    return args, kwargs


def are_equal_arguments(function: Callable[..., Any], first: str, second: str) -> bool:
    """Return whether a function gets the same from two encoded calls, once its defaults are filled in."""

    def bound(text: str) -> dict[str, Any]:
        args, kwargs = decode_arguments(function, text)
        arguments = signature_of(function).bind(None, *args, **kwargs)
        arguments.apply_defaults()
        return arguments.arguments

    try:
        return bound(first) == bound(second)
    except (TypeError, ValueError):
        return False


def _map_arguments(
    function: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    convert: Callable[[Any, str, str, Any], Any],
) -> tuple[list[Any], dict[str, Any]]:
    """Call `convert(value, position or keyword, parameter's name, annotation)` for each argument."""
    types, parameters = parameter_types(function), parameters_of(function)
    names: Iterable[str] = chain(parameters.positional[1:], repeat(parameters.more_positional))
    return (
        [
            convert(value, str(position), name, types.get(name, Any))
            for position, (value, name) in enumerate(zip(args, names, strict=False))
        ],
        {
            name: convert(value, name, name, types.get(name, types.get(parameters.more_named, Any)))
            for name, value in kwargs.items()
        },
    )

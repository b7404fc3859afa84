"""Names a step's function, and decides whether a replayed step is the one recorded in the journal."""

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, Final
from urllib.parse import urlsplit

from ..._protocol.entries import ORIGINS_OF_CALLS, Entry
from ..._protocol.redaction import redact
from ..introspection.functions import look_up, referenced_names
from ..serialization.arguments import workflow_of

NAMED: Final = "named"
"""The origin of an explicitly named step, which is identified by its name alone."""
CHILD: Final = "workflow"
"""The origin of a method of another workflow."""
_LAMBDA: Final = "lambda:"


def identify(function: Callable[..., Any], given_name: str = "") -> tuple[str, str]:
    """Return the name of a step's function, and its origin: its module and qualified name.

    A lambda has neither, so its origin is the names that it uses. A child workflow is named like `pack.run`.
    """
    while isinstance(function, partial) and not hasattr(function, "__wrapped__"):
        function = function.func
    name = getattr(function, "__name__", None) or type(function).__name__
    if workflow := workflow_of(function):
        return given_name or f"{workflow.function.__name__}.{name}", CHILD
    if given_name:
        return given_name, NAMED
    if name == "<lambda>":
        return name, _LAMBDA + " ".join(referenced_names(function))
    if inspect.ismethod(function):
        owner = function.__self__
        kind = owner if isinstance(owner, type) else type(owner)
        return name, f"{kind.__module__}:{kind.__qualname__}"
    defined = function if hasattr(function, "__qualname__") else type(function)
    return name, f"{getattr(defined, '__module__', '')}:{defined.__qualname__}"


def is_workflow_call(step: Entry) -> bool:
    """Return whether a step or call is simply a method of another workflow or of a client."""
    return step.kind == "call" or step.origin in ORIGINS_OF_CALLS


def workflow_method(function: Callable[..., Any]) -> str | None:
    """Return the name of a workflow or client method, such as "run", or None for any other function."""
    name, origin = identify(function)
    return name.rpartition(".")[2] if origin in ORIGINS_OF_CALLS else None


def is_same_step(recorded: Entry, requested: Entry) -> bool:
    """Return whether the requested step is the recorded step. The host of a URL may change."""
    if recorded.type != requested.type:
        return False
    if recorded.type == "post":
        return step_name(recorded) == step_name(requested)
    if requested.origin and not recorded.origin:  # a converted outcome has only the short name
        return recorded.name == requested.name.rpartition(".")[2]
    return recorded.name == requested.name and _is_same_function(recorded.origin, requested.origin)


def step_name(step: Entry) -> str:
    return urlsplit(step.name).path if step.type == "post" and step.origin != NAMED else step.name


def describe_step(step: Entry) -> str:
    return f"step {step.id}, {redact(step.name)}"


def _is_same_function(recorded: str, requested: str) -> bool:
    """Compare two origins. A function may have moved, provided the old one no longer exists."""
    if recorded == requested or NAMED in (recorded, requested):
        return True
    if recorded.startswith(_LAMBDA):
        old_names, new_names = ({*origin.removeprefix(_LAMBDA).split()} for origin in (recorded, requested))
        return old_names <= new_names or new_names <= old_names
    old_function = look_up(recorded)
    return old_function is None or old_function is look_up(requested)


def describe(recorded: Entry, requested: Entry) -> tuple[str, str]:
    """Format two different steps for a message, including their origins if they have the same name."""
    has_same_name = (recorded.type, recorded.name) == (requested.type, requested.name)
    form = "{0.type} {0.name} ({0.origin})" if has_same_name else "{0.type} {0.name}"
    old, new = form.format(recorded), form.format(requested)
    return old, new

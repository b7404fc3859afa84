"""Describes the public Python names.

raft.Node                           a name, or an attribute of a class
raft.Node.stop(self, *, hard=...)   a function, a method or a constructor; see signatures.py
raft.Role.LEADER = 2                a constant, or a member of an enum
raft.Busy is caught as RaftError    a base class of an exception
"""

import dis
import enum
import inspect
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from typing import Any

from tests.compatibility.surface import signatures

MODULES: dict[str, tuple[str, ...] | None] = {
    "kvstore.checking.history_file": ("HistoryWriter", "read_history", "save_history"),
    "kvstore.client": None,
    "ngrpc": None,
    "quorumlog": None,
    "quorumlog.outbox": None,
    "quorumlog.reservations": ("create_table", "return_expired"),
    "quorumlog.tables": ("ddl",),
    "quorumlog.testing": None,
    "quorumlog_cli.testing": None,
    "raft": None,
    "raft.bootstrap": ("fault_tolerance", "former_members", "logged_owner", "survives_more", "zones_of"),
    "raft.testing": ("check",),
}
"""The modules that the manual shows, and their names. None stands for the module's `__all__`."""

INTERNAL = {
    "Barrier": {"call_on", "record_loss", "refusal_after_restore", "rewrite", "was_committed_on"},
    "LocalNode": {"__init__", "direct"},
    "ReceivedMessage": {"__init__"},
    "Run": {"__init__", "call", "listen"},
    "SyncRun": {"__init__"},
    "SyncWorkflow": {"__init__", "workflow"},
    "SyncWorkflows": {"opened"},
    "Workflow": {"__init__", "of"},
    "WorkflowClient": {"client"},
    "Workflows": {"add", "clone", "open", "open_journal", "result", "start", "worker"},
}
"""Attributes of the library's classes that have no underscore, but that only the library itself uses."""


def describe() -> Iterator[str]:
    for module_name, names in MODULES.items():
        module = import_module(module_name)
        for name in names or module.__all__:
            yield from describe_object(f"{module_name}.{name}", getattr(module, name))


def describe_object(path: str, value: Any) -> Iterator[str]:
    yield path
    if inspect.isclass(value):
        yield from _class(path, value)
    elif callable(value):
        yield from _call(path, value)
    elif isinstance(value, int | str | bytes | tuple):
        yield f"{path} = {value!r}"


def _class(path: str, cls: type) -> Iterator[str]:
    if issubclass(cls, enum.Enum):
        yield from (f"{path}.{name} = {member.value!r}" for name, member in cls.__members__.items())
        return
    if issubclass(cls, BaseException):
        yield from (f"{path} is caught as {base.__name__}" for base in cls.__mro__[1:-2])
    internal = INTERNAL.get(cls.__name__, set())
    if "__init__" not in internal:
        yield from _call(path, cls)
    for name in _attributes(cls) - internal:
        attribute = getattr(cls, name, None)
        yield f"{path}.{name}"
        if inspect.isroutine(attribute):
            yield from _call(f"{path}.{name}", attribute)


def _attributes(cls: type) -> set[str]:
    """Return the public attributes, without those that differ between versions of Python."""
    ours = [base for base in cls.__mro__ if base.__module__.partition(".")[0] not in sys.stdlib_module_names]
    names = set()
    for base in ours:
        names |= vars(base).keys() - vars(base).get("__slots__", ()) | inspect.get_annotations(base).keys()
        if issubclass(base, BaseException):  # what other constructors assign is mostly internal
            names |= _assigned(base)
    return {name for name in names if not name.startswith("_")}


def _assigned(cls: type) -> set[str]:
    """Return the attributes that the constructor assigns."""
    constructor = vars(cls).get("__init__")
    instructions = dis.get_instructions(constructor) if inspect.isfunction(constructor) else ()
    return {each.argval for each in instructions if each.opname == "STORE_ATTR"}


def _call(path: str, function: Any) -> Iterator[str]:
    with suppress(ValueError):  # a class with a built-in constructor has no signature
        yield path + signatures.to_text(inspect.signature(function))

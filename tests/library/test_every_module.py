"""What holds for the whole library: its exceptions can be pickled, and `help()` explains its names."""

import copy
import inspect
import multiprocessing
import pkgutil
from collections.abc import Iterator
from importlib import import_module
from types import FunctionType
from typing import Any

import pytest

import quorumlog

MODULES = [import_module(each.name) for each in pkgutil.walk_packages(quorumlog.__path__, "quorumlog.")]
EXCEPTIONS = [
    value
    for module in MODULES
    for value in vars(module).values()
    if inspect.isclass(value) and issubclass(value, BaseException) and value.__module__ == module.__name__
]


def through_a_pipe(error: BaseException) -> BaseException:
    """Pickle and unpickle, as a process pool does."""
    receiver, sender = multiprocessing.Pipe(duplex=False)
    with receiver, sender:
        sender.send(error)
        return receiver.recv()


@pytest.mark.sampled(cases=59)
@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, through_a_pipe])
@pytest.mark.parametrize("kind", EXCEPTIONS, ids=lambda kind: kind.__name__)
def test_an_exception_survives_copying_and_pickling(kind: type[BaseException], duplicate) -> None:
    has_own_arguments = inspect.isfunction(kind.__init__)
    error = kind(*(inspect.signature(kind).parameters if has_own_arguments else ["a message"]))
    error.add_note("a note")
    twin = duplicate(error)
    assert (type(twin), twin.args, vars(twin)) == (kind, error.args, vars(error))


def public_names() -> Iterator[tuple[str, Any]]:
    for package in (quorumlog, quorumlog.outbox, quorumlog.testing):
        for name in package.__all__:
            value = getattr(package, name)
            yield name, value
            for member, method in vars(value).items() if inspect.isclass(value) else ():
                if not member.startswith("_") and isinstance(method, property | classmethod | FunctionType):
                    yield f"{name}.{member}", method


def test_every_module_and_public_name_has_a_docstring() -> None:
    assert [module.__name__ for module in MODULES if not module.__doc__] == []
    assert [name for name, value in public_names() if not inspect.getdoc(value)] == []

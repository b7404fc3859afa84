"""Python evaluates an annotation on demand, in the scope of its class, where a method may hide a name."""

import inspect
import pkgutil
import typing
from importlib import import_module

import pytest

PACKAGES = ["raft", "kvstore", "coordinator", "ngrpc", "quorumlog", "quorumlog_server", "quorumlog_cli"]


def definitions(owner, module):
    """Yield the functions and classes that a module or a class defines."""
    for member in [*vars(owner).values()]:
        value = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
        if (inspect.isfunction(value) or inspect.isclass(value)) and value.__module__ == module.__name__:
            yield value
            if inspect.isclass(value) and value.__qualname__.count(".") >= inspect.isclass(owner):
                yield from definitions(value, module)


def is_member(value):
    """Return whether this is a method, a property or the default of a field, and so cannot be a type."""
    return (
        inspect.isfunction(value)
        or inspect.isdatadescriptor(value)
        or isinstance(value, int | float | bytes | tuple)
    )


def problem(definition):
    try:
        annotations = inspect.get_annotations(definition)
        if inspect.isfunction(definition):
            inspect.signature(definition)
    except Exception as error:
        return repr(error)
    hidden = [name for name, value in annotations.items() if is_member(value)]
    return hidden and f"a member of its class hides the annotation of {hidden}"


@pytest.mark.parametrize("package", PACKAGES)
def test_every_signature_can_be_read(package):
    found = pkgutil.walk_packages(import_module(package).__path__, f"{package}.")
    modules = [import_module(each.name) for each in found if not each.name.endswith("__main__")]
    defined = [each for module in modules for each in definitions(module, module)]
    assert len(defined) > 100
    assert {
        f"{each.__module__}.{each.__qualname__}": text for each in defined if (text := problem(each))
    } == {}


def public_functions(module):
    for name in module.__all__:
        value = getattr(module, name)
        members = inspect.getmembers_static(value) if inspect.isclass(value) else [("", value)]
        for attribute, member in members:
            function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
            if inspect.isfunction(function) and (attribute == "__init__" or not attribute.startswith("_")):
                yield function


@pytest.mark.parametrize("name", ["raft", "raft.bootstrap", "raft.testing", "kvstore.client"])
def test_the_type_hints_of_public_functions_can_be_resolved(name):
    assert [typing.get_type_hints(function) for function in public_functions(import_module(name))]

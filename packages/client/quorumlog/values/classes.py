"""The names under which stored values and errors refer to their classes."""

from __future__ import annotations

import sys
from importlib import import_module
from operator import attrgetter


def class_name(kind: type) -> str:
    """Return a name such as `shop.models:Order`."""
    return f"{kind.__module__}:{kind.__qualname__}"


def find_class(name: str) -> type | None:
    """Return the class with this name, or None if there is none.

    Its module is imported, so that the answer does not depend on what this process happens to have loaded.
    Use this only for names that the service itself has stored.
    """
    module, _, path = name.partition(":")
    if module.rpartition(".")[2] == "__main__" and module not in sys.modules:  # that would run a program
        return None
    try:
        found: object = attrgetter(path)(sys.modules.get(module) or import_module(module))
    except Exception:  # a module may raise anything while it is imported
        return None
    return found if isinstance(found, type) else None

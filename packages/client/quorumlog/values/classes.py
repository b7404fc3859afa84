"""The names under which stored values and errors refer to their classes, and whose classes those are."""

import os
import re
import sys
import sysconfig
from collections.abc import Container
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from operator import attrgetter
from pathlib import Path
from types import ModuleType
from typing import Final

WORKFLOW_PACKAGES: Final[set[str]] = set()
"""The packages that define workflows. They are the application's, even if it is installed like a library."""

_INSTALL_PATHS: Final = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))
_FIRST_NAME: Final = re.compile(r"^\w+(?=/|\.py,|\.[\w.-]*(?:so|pyd),)", re.MULTILINE)
"""Matches the package or the module in each line of a distribution's list of files."""


def class_name(kind: type) -> str:
    """Return a name such as `shop.models:Order`.

    A class of the main script is named as if that were imported, as it may be by another worker.
    """
    if kind.__module__ == "__main__" and (file := _main_file()):
        spec = sys.modules["__main__"].__spec__
        name = f"{spec.name if spec else file.stem}:{kind.__qualname__}"
        if "<locals>" in name or find_class(name) is kind:
            return name
    return f"{kind.__module__}:{kind.__qualname__}"


def find_class(name: str) -> type | None:
    """Return the class with this name, or None if there is none.

    Its module is imported, so that the answer does not depend on what this process happens to have loaded.
    Use this only for names that the service itself has stored.
    """
    module, _, path = name.partition(":")
    try:
        found: object = attrgetter(path)(sys.modules.get(module) or _load(module))
    except Exception:  # a module may raise anything while it is imported
        return None
    return found if isinstance(found, type) else None


def _load(module: str) -> ModuleType | None:
    """Import a module, unless that would run a program, or make a second copy of the main script."""
    spec, main_file = find_spec(module), _main_file()
    if spec is None:  # another process may have run it as a script inside its package
        return next((each for name, each in [*sys.modules.items()] if name.endswith(f".{module}")), None)
    if main_file and spec.origin and Path(spec.origin).resolve() == main_file.resolve():
        return sys.modules["__main__"]
    return None if module.endswith(".__main__") else import_module(module)


def _main_file() -> Path | None:
    file = getattr(sys.modules.get("__main__"), "__file__", None)
    return Path(file) if file else None


def package_of(module: object) -> str:
    return str(module).partition(".")[0]


def is_library_class(kind: type) -> bool:
    return package_of(kind.__module__) not in WORKFLOW_PACKAGES and is_installed(kind.__module__)


@cache
def is_installed(module: str) -> bool:
    """Return whether a module belongs to Python or to an installed package."""
    if package_of(module) in sys.stdlib_module_names or package_of(module) == "quorumlog":
        return True
    file = str(getattr(sys.modules.get(module), "__file__", ""))
    return file.startswith(_INSTALL_PATHS) or any(
        file.startswith(root + os.sep) and package_of(module) in _installed_packages(root)
        for root in map(os.path.abspath, sys.path)
    )


@cache
def _installed_packages(directory: str) -> Container[str]:
    """Return the top-level names that an installer has put into a directory, as `pip --target` does."""
    from importlib.metadata import distributions

    names: set[str] = set()
    for distribution in distributions(path=[directory]):
        names.update(_FIRST_NAME.findall(distribution.read_text("RECORD") or ""))
        if directory.endswith(("site-packages", "dist-packages")):  # a system's packages may lack a RECORD
            names.update((distribution.read_text("top_level.txt") or "").split())
    return names

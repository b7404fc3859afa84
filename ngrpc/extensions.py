"""Loads optional compiled modules, for this package and its dependents, and records why a load failed."""

from importlib import import_module
from typing import Any, Final

unavailable: Final[dict[str, str]] = {}
"""The reason for each failed `load`, by module name."""


def load(name: str, *, version: int) -> Any:
    """Import a compiled module. Return None if it is missing, broken or stale.

    `version` must equal the module's `VERSION`. Bump both whenever its interface or behaviour changes, since
    a checkout keeps its compiled files when the sources are updated.
    """
    try:
        module = import_module(name)
    except ImportError as error:  # also if a shared library is missing
        unavailable[name] = "it was not compiled" if isinstance(error, ModuleNotFoundError) else str(error)
        return None
    if getattr(module, "VERSION", None) != version:
        unavailable[name] = "it is stale: it was compiled from another version of the sources"
        return None
    return module

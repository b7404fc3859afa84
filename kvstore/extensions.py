"""Loads the store's compiled modules. Each is None if it is not built, or was built from other sources."""

from __future__ import annotations

from importlib import import_module
from typing import Any


def load_apply() -> Any:
    return _load("kvstore._apply", version=14)


def load_gather() -> Any:
    return _load("kvstore._gather", version=2)


def load_known_keys() -> Any:
    return _load("kvstore._known_keys", version=4)


def _load(name: str, *, version: int) -> Any:
    try:
        module = import_module(name)
    except ImportError:
        return None
    return module if getattr(module, "VERSION", 0) == version else None

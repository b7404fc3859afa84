"""Lets the old and the new code of a deploy live in different modules of one process.

A journal names the module of each step's function and of each exception. In production, the new code replaces
the old under the same name. In a test both are imported, and a replay would take `old.pay` and `new.pay` for
two different steps.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any, NamedTuple
from unittest.mock import patch

from .._protocol.entries import Entry
from ..errors import Refused
from ..workflows.introspection.functions import look_up
from ..workflows.serialization import refusals


class Renaming(NamedTuple):
    """The module or package `old` stands for an earlier version of `new`."""

    old: str
    new: str

    @classmethod
    def between(cls, old: Callable[..., Any], new: Callable[..., Any]) -> Renaming:
        """For functions in `v1.orders` and `v2.orders`, all of the package `v1` is renamed to `v2`."""
        before, after = old.__module__.split("."), new.__module__.split(".")
        while len(before) > 1 and len(after) > 1 and before[-1] == after[-1]:
            del before[-1], after[-1]
        return cls(".".join(before), ".".join(after))

    def module(self, name: str) -> str:
        """Return the name that a module has in the new code."""
        is_old, is_new = (f"{name}.".startswith(f"{each}.") for each in self)
        if not is_old or (is_new and len(self.new) > len(self.old)):  # one package may contain the other
            return name
        return self.new + name.removeprefix(self.old)

    def entry(self, entry: Entry) -> Entry:
        """Return an entry of a journal as the new modules would have written it."""
        error = entry.error
        if entry.kind == "failed":
            error = self._origin(error)
        elif error:
            module, *rest = json.loads(error)
            error = json.dumps([self.module(module), *rest])
        return entry._replace(origin=self._origin(entry.origin), error=error)

    def _origin(self, origin: str) -> str:
        module, colon, name = origin.partition(":")
        return f"{self.module(module)}:{name}" if colon else origin

    def hiding_old_refusals(self) -> AbstractContextManager[object]:
        """Keep a replay from finding the subclasses of `Refused` that only the old code has."""
        subclasses = refusals._subclasses

        def visible(base: type[Refused]) -> Iterator[type[Refused]]:
            for kind in subclasses(base):
                module = self.module(kind.__module__)
                if module == kind.__module__ or look_up(f"{module}:{kind.__qualname__}") is kind:
                    yield kind

        return patch.object(refusals, "_subclasses", visible)

"""Rewrites journals for `across_deploy`, whose old and new code have different modules in one process."""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any, Final, NamedTuple
from unittest.mock import patch

from .._protocol.entries import Entry
from ..errors import Refused
from ..workflows.introspection.functions import look_up
from ..workflows.serialization import exceptions, refusals

_CLASS_MODULE: Final = re.compile(r'("(?:as|with|class|bases)\\*": ?\[?\\*")([\w.]+)(?=:)')


class Renaming(NamedTuple):
    """A mapping from the module or package `old` to its later version, `new`."""

    old: str
    new: str

    @classmethod
    def between(cls, old: Callable[..., Any], new: Callable[..., Any]) -> Renaming:
        """Derive a renaming from two functions: `v1.orders` and `v2.orders` map the package `v1` to `v2`."""
        old_parts, new_parts = old.__module__.split("."), new.__module__.split(".")
        while len(old_parts) > 1 and len(new_parts) > 1 and old_parts[-1] == new_parts[-1]:
            del old_parts[-1], new_parts[-1]
        return cls(".".join(old_parts), ".".join(new_parts))

    def module(self, name: str) -> str:
        """Return the name that a module has in the new code."""
        is_old, is_new = (f"{name}.".startswith(f"{prefix}.") for prefix in self)
        if not is_old or (is_new and len(self.new) > len(self.old)):  # one package may contain the other
            return name
        return self.new + name.removeprefix(self.old)

    def entry(self, entry: Entry) -> Entry:
        """Return a journal entry as the new modules would have written it."""
        if entry.metadata and entry.kind in ("refused", "ended", "rollback"):  # a child's refusal
            refused = self.entry(refusals.with_childs_class(Entry("refused", metadata=entry.metadata)))
            entry = entry._replace(metadata=json.dumps({"error": refused.error, "details": refused.details}))
        error = entry.error
        if entry.kind == "failed":
            error = self._origin(error)
        elif error:
            module, *rest = json.loads(error)
            error = json.dumps([self.module(module), *rest])
        text, line, shape = (
            entry.data.partition("\n") if entry.kind in ("done", "ended") else (entry.data, "", "")
        )
        data, details = text + line + self._classes(shape), self._classes(entry.details)
        return entry._replace(
            origin=self._origin(entry.origin), error=self._classes(error), data=data, details=details
        )

    def _classes(self, text: str) -> str:
        """Rename the modules of the classes that a shape or an error names."""
        return _CLASS_MODULE.sub(lambda match: match[1] + self.module(match[2]), text)

    def _origin(self, origin: str) -> str:
        module, colon, name = origin.partition(":")
        return f"{self.module(module)}:{name}" if colon else origin

    def hide_old_refusals(self) -> AbstractContextManager[object]:
        """Hide from replays the subclasses of `Refused` that exist only in the old code."""
        subclasses = exceptions.subclasses_of

        def visible(base: type[Refused]) -> Iterator[type[Refused]]:
            for kind in subclasses(base):
                module = self.module(kind.__module__)
                if module == kind.__module__ or look_up(f"{module}:{kind.__qualname__}") is kind:
                    yield kind

        return patch.object(refusals, "subclasses_of", visible)

"""Chooses the Flask application in whose context the threads of a workflow and its steps run."""

from __future__ import annotations

from collections import OrderedDict
from contextlib import AbstractContextManager
from contextvars import ContextVar
from threading import Lock
from typing import Any, Final

from ...databases import scopes
from ...databases.scopes import close_connections as close_connections
from ...databases.scopes import current_application as current_application
from ..execution.state import CALLER

REMEMBERED_WORKFLOWS_MAX: Final = 10_000
"""Workflows whose application is remembered. That matters only in a process with several applications."""


class Applications:
    """Remembers which Flask application has started a workflow. It keeps nothing of the request."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._by_gid: OrderedDict[str, Any] = OrderedDict()
        self._first: Any = None
        self._has_several = False

    def note(self, gid: str = "") -> None:
        """Note the current application, if there is one, and that it starts the workflow `gid`."""
        if (application := current_application()) is None:
            return
        with self._lock:
            if self._first is None:
                self._first = application
            self._has_several |= application is not self._first
            self._by_gid[gid] = application
            if len(self._by_gid) > REMEMBERED_WORKFLOWS_MAX:
                self._by_gid.popitem(last=False)

    def of(self, gid: str) -> Any:
        """Return a workflow's application, or None. One that was started elsewhere gets the only one."""
        return self._by_gid.get(gid, None if self._has_several else self._first)


APPLICATIONS: Final[ContextVar[Applications | None]] = ContextVar("applications", default=None)
"""Those of the current worker, unless it was opened in an application context: then that one counts."""


def like_a_request() -> AbstractContextManager[None]:
    """Run a block with usable connections of Django, and in a new context of the workflow's application."""
    applications, caller = APPLICATIONS.get(), CALLER.get()
    if applications is None or caller is None:
        return scopes.like_a_request()
    return scopes.like_a_request(applications.of(caller.execution.gid))

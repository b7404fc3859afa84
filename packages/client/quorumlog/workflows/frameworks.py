"""Gives the threads of workflows and steps what Django and Flask give the thread of a request.

Neither is imported here: a program that has not imported one does not use it.
"""

from __future__ import annotations

import logging
import sys
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from threading import Lock
from typing import Any, Final

from .callers import CALLER

REMEMBERED_WORKFLOWS_MAX: Final = 10_000
"""Workflows whose application is remembered. That matters only in a process with several applications."""

logger = logging.getLogger("quorumlog.workflows")


@contextmanager
def like_a_request() -> Iterator[None]:
    """Run the block with usable connections of Django, and in an application context of Flask."""
    _close_old_connections()
    try:
        with _application_context():
            yield
    finally:
        _close_old_connections()


@contextmanager
def _logging_errors(what: str) -> Iterator[None]:
    """A cleanup that fails must not make a step fail that has had its effect."""
    try:
        yield
    except Exception:
        logger.exception("%s has failed", what)


# --- Django -------------------------------------------------------------------------------------------------


def close_connections() -> None:
    """Close Django's connections of a thread that is about to end, or return them to their pool."""
    for connection in _connections():
        with _logging_errors("closing a connection of Django"):
            connection.close()


def _close_old_connections() -> None:
    """Apply CONN_MAX_AGE and CONN_HEALTH_CHECKS, and drop broken connections, as around a request."""
    for connection in _connections():
        with _logging_errors("closing a connection of Django"):
            connection.close_if_unusable_or_obsolete()


def _connections() -> list[Any]:
    """Return the connections of the current thread, except those that a test shares between threads."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    options = {"initialized_only": True} if sys.modules["django"].VERSION >= (4, 1) else {}
    return [each for each in connections.all(**options) if not each.allow_thread_sharing]


# --- Flask --------------------------------------------------------------------------------------------------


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
"""Those of the current worker, unless that was opened in an application context, which its workflows keep."""


def current_application() -> Any:
    """Return the application of Flask's current context, or None."""
    proxy = getattr(sys.modules.get("flask"), "current_app", None)
    return proxy._get_current_object() if proxy else None


@contextmanager
def _application_context() -> Iterator[None]:
    """Push a context of the workflow's application, which begins with what its function has put into `g`.

    Extensions keep a connection or a session in the context, so threads must not share one.
    """
    applications, caller = APPLICATIONS.get(), CALLER.get()
    if applications is None or caller is None:
        yield
        return
    application, inherited = current_application(), {}
    if application is not None:
        inherited = dict(vars(sys.modules["flask"].g._get_current_object()))
    elif (application := applications.of(caller.execution.gid)) is None:
        yield
        return
    context, error = application.app_context(), None
    own = vars(context.g)
    own.update(inherited)
    context.push()
    try:
        yield
    except BaseException as raised:
        error = raised
        raise
    finally:
        for name, value in inherited.items():  # the teardown must not close what the function still uses
            if name in own and own[name] is value:
                del own[name]
        with _logging_errors("the teardown of Flask's application context"):
            context.pop(error)
        del error  # its traceback refers to this frame

"""Gives library threads their own connections, as Django and Flask do for request threads.

Neither framework is imported here, since a program that uses one has already imported it.
"""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

logger = logging.getLogger("quorumlog.client")


@contextmanager
def request_scope(application: Any = None) -> Iterator[None]:
    """Run the block with usable Django connections and in a Flask `application_context`."""
    _close_old_connections()
    try:
        with application_context(application):
            yield
    finally:
        _close_old_connections()


@contextmanager
def _logging_errors(what: str) -> Iterator[None]:
    """Log a cleanup error, which must not fail work that has already taken effect."""
    try:
        yield
    except Exception:
        logger.exception("%s failed", what)


# --- Django -------------------------------------------------------------------------------------------------


def close_connections() -> None:
    """Close the Django connections of an exiting thread, or return them to their pool."""
    for connection in _connections():
        with _logging_errors("closing a Django connection"):
            connection.close()


def _close_old_connections() -> None:
    """Apply CONN_MAX_AGE and CONN_HEALTH_CHECKS, and drop broken connections, as Django does per request."""
    for connection in _connections():
        with _logging_errors("closing a Django connection"):
            connection.close_if_unusable_or_obsolete()


def _connections() -> list[Any]:
    """Return the connections of the current thread, except those that a test shares between threads."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    return [each for each in connections.all(initialized_only=True) if not each.allow_thread_sharing]


# --- Flask --------------------------------------------------------------------------------------------------


def current_application() -> Any:
    """Return the application of Flask's current context, or None."""
    proxy = getattr(sys.modules.get("flask"), "current_app", None)
    return proxy._get_current_object() if proxy else None


@contextmanager
def application_context(default: Any = None) -> Iterator[None]:
    """Push a new context for the current Flask application, or for `default`. Do nothing without either.

    A thread inherits the context of the code that started it, but extensions such as Flask-SQLAlchemy keep a
    connection or session in the context, so threads must not share one. The new `g` starts as a copy of the
    current `g`.
    """
    application, inherited = current_application(), {}
    if application is not None:
        inherited = dict(vars(sys.modules["flask"].g._get_current_object()))
    elif (application := default) is None:
        yield
        return
    context, error = application.app_context(), None
    namespace = vars(context.g)
    namespace.update(inherited)
    context.push()
    try:
        yield
    except BaseException as raised:
        error = raised
        raise
    finally:
        for name, value in inherited.items():  # the teardown must not close what the outer context still uses
            if name in namespace and namespace[name] is value:
                del namespace[name]
        with _logging_errors("the teardown of Flask's application context"):
            context.pop(error)
        del error  # its traceback refers to this frame

"""Imports a user's code for a CLI command, setting up Django or Flask as their own commands would."""

import logging
import os
import sys
import sysconfig
from functools import reduce
from importlib import import_module
from pathlib import PurePath
from traceback import walk_tb
from typing import Any, Final

from ._protocol.redaction import redact
from .databases import Source, check_source
from .databases.scopes import current_application

HELP: Final = "For Django, set DJANGO_SETTINGS_MODULE. For Flask-SQLAlchemy, set FLASK_APP, as for `flask`."

_LIBRARY_PREFIXES: Final = (
    "<",
    *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")),
)


def import_object(name: str) -> Any:
    """Import the object named by MODULE:NAME, as WSGI servers do. Propagates the service's exceptions.

    Django is set up first if DJANGO_SETTINGS_MODULE is set. If FLASK_APP is set, that application's context
    is pushed permanently.
    """
    module, _, path = name.partition(":")
    if not module or not path:
        raise ValueError("expected MODULE:NAME")
    sys.path.insert(0, "")  # the current directory, where the service is
    _set_up_django()
    _push_flask_context()
    imported = import_module(module)
    _set_up_django()  # the module may have set the variable, as Celery modules do
    _enable_library_loggers()
    return reduce(getattr, path.split("."), imported)


def load_source(name: str) -> Source:
    """Import a database given as MODULE:NAME. Raises ValueError with a description of the problem."""
    try:
        source = import_object(name)
        check_source(source)
    except (Exception, SystemExit) as error:
        raise ValueError(describe_user_error(error)) from error
    return source


def describe_user_error(error: BaseException) -> str:
    """Describe an exception in one line, with its location in the service's code or a hint on fixing it."""
    while type(error).__name__ == "NoAppException" and error.__context__:  # Flask's text is a traceback
        error = error.__context__
    kind, text = type(error).__name__, redact(str(error).partition("\n")[0])
    if kind == "AppRegistryNotReady":
        return f"{text} Set DJANGO_SETTINGS_MODULE to the project's settings, such as shop.settings"
    if text.startswith("Working outside of application context"):
        return f"{text} Set FLASK_APP to the application or its factory, such as shop or shop:create_app"
    locations = [
        f" ({PurePath(frame.f_code.co_filename).name}:{line})"
        for frame, line in walk_tb(error.__traceback__)
        if not frame.f_code.co_filename.startswith(_LIBRARY_PREFIXES)
        and not frame.f_globals.get("__name__", "").startswith(("quorumlog", "__main__"))
    ]
    is_self_explanatory = (
        text and not locations and isinstance(error, ImportError | AttributeError | ValueError)
    )
    return text if is_self_explanatory else f"{kind}: {text}{locations[-1] if locations else ''}"


def _set_up_django() -> None:
    if os.environ.get("DJANGO_SETTINGS_MODULE") and not import_module("django.apps").apps.ready:
        import_module("django").setup()


def _push_flask_context() -> None:
    if (name := os.environ.get("FLASK_APP")) and current_application() is None:
        import_module("flask.cli").ScriptInfo(name, set_debug_flag=False).load_app().app_context().push()


def _enable_library_loggers() -> None:
    """Enable the library's loggers, which `dictConfig` (and thus Django's LOGGING) disables by default."""
    for name in [*logging.root.manager.loggerDict]:
        if name.partition(".")[0] == "quorumlog":
            logging.getLogger(name).disabled = False

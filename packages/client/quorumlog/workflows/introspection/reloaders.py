"""Detects the process in which a development server runs only its reloader.

The Flask and Django reloaders import the program and then rerun it in a child process, which they restart
after each edit. A worker in the parent process would keep running workflows with the old code. The role of
the process is not yet known when the worker starts, so it is checked periodically.
"""

import asyncio
import os
import sys
from threading import main_thread
from traceback import walk_stack
from typing import Final

CHECK_INTERVAL_S: Final = 0.5
_MODULES: Final = ("werkzeug._reloader", "django.utils.autoreload")


async def until_reloader_runs() -> None:
    """Return once this process has become a reloader. In most processes, this never returns."""
    while not (_may_be_reloader() and _is_in_reloader()):  # noqa: ASYNC110
        await asyncio.sleep(CHECK_INTERVAL_S)


def _may_be_reloader() -> bool:
    """Return whether this is a development server not started by a reloader. Only those are inspected."""
    if "werkzeug._reloader" in sys.modules and "WERKZEUG_SERVER_FD" in os.environ:
        return os.environ.get("WERKZEUG_RUN_MAIN") != "true"
    return "django.core.management.commands.runserver" in sys.modules and os.environ.get("RUN_MAIN") != "true"


def _is_in_reloader() -> bool:
    innermost = sys._current_frames().get(main_thread().ident or 0)
    return innermost is not None and any(
        frame.f_code.co_name == "restart_with_reloader" and frame.f_globals.get("__name__") in _MODULES
        for frame, _ in walk_stack(innermost)
    )

"""Lets code in another thread see all of the context that it was given."""

import sys
from contextvars import copy_context


def adopt_context() -> None:
    """Make the values of asgiref's `Local` visible in this thread, as `sync_to_async` does.

    Django keeps the active language and time zone there. They are context variables, but asgiref hides them
    from every thread but the one that set them, unless it has moved them itself.
    """
    if "asgiref.local" in sys.modules:
        from asgiref.sync import _restore_context

        _restore_context(copy_context())

"""The exceptions with which the engine stops a workflow's function, or its own work."""

from __future__ import annotations


class Gone(BaseException):
    """This worker runs the workflow no further: it has lost it, has halted it, or is shutting down.

    It bypasses `except Exception`, and every further step raises it again.
    """


class Cancelled(BaseException):
    """The workflow or branch must execute no further step. It bypasses `except Exception`."""


class Continued(BaseException):
    """The function has ended with `Run.continue_as_new`. It bypasses `except Exception`."""

    def __init__(self, arguments: str = "") -> None:
        super().__init__()  # without the arguments, so that no traceback shows them
        self.arguments = arguments
        """The arguments of the next run, as JSON."""


class Halted(Exception):
    """The workflow cannot go on, for example because of nondeterminism. Its function never gets this."""


class Held(Halted):
    """A halt that only an operator can end: after a restore, or if the workflow's id was used before."""


class ResultLost(Halted):
    """A step was executed, but its result cannot be stored. So no worker may retry it by itself."""

"""The exceptions that the engine uses to stop a workflow function or its own work."""


class Gone(BaseException):
    """This worker stopped running the workflow: it lost the claim, halted the workflow, or is shutting down.

    This exception bypasses `except Exception`, and every further step raises it again.
    """


class Cancelled(BaseException):
    """The workflow or branch must not execute further steps. Bypasses `except Exception`."""


class Continued(BaseException):
    """The function called `Run.continue_as_new`. Bypasses `except Exception`."""

    def __init__(self, arguments: str = "") -> None:
        super().__init__()  # without the arguments, so that no traceback shows them
        self.arguments = arguments
        """The arguments of the next run, as JSON."""


class NotRecorded(BaseException):
    """The function read an attribute of an error that the journal does not have, which halts the workflow.

    It bypasses `except Exception`, whose fallback would differ from what plain Python does.
    """

    def __init__(self, text: str, step: str = "") -> None:
        super().__init__(text)
        self.step = step
        """The id of the step that has raised the error."""


class Halted(Exception):
    """The workflow cannot continue. Never raised into its function."""


class Nondeterminism(Halted):
    """The function does not do what its journal has recorded."""


class Held(Halted):
    """A halt that only an operator can end, as after a restore, or if the workflow's id was used before."""


class Mutated(Held, Nondeterminism):
    """A step has changed an object that the function uses, which a replay would not repeat."""


class ResultLost(Halted):
    """A step was executed but its result cannot be stored, so no worker may retry it automatically."""

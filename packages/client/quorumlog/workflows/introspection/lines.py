"""Reads stacks: for the line of the service's code to which a halt or a verdict refers, and for logging."""

import os
import sys
import sysconfig
from collections.abc import Callable, Iterable
from functools import partial
from itertools import takewhile
from traceback import walk_stack, walk_tb
from types import FrameType
from typing import Final, NamedTuple

from ...values.classes import package_of
from .functions import globals_of, unwrap

type Stack = Iterable[tuple[FrameType, int]]
"""Frames and their line numbers, innermost first."""

_LIBRARIES: Final = ("<frozen ", *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")))
_REPORTERS: Final = ("loguru", "rich", "sentry_sdk", "structlog")
"""Packages that print errors. They count only as the direct reader, since they also wrap whole functions."""


class Location(NamedTuple):
    """A line of the service's code."""

    file: str = ""
    line: int = 0

    @property
    def remark(self) -> str:
        """The end of a halt's text. It has no colon, at which `hide_values` would cut it."""
        return f" ({self.file.removeprefix(os.getcwd() + os.sep)}, line {self.line})" if self.file else ""


def find_user_line(function: object, stacks: Iterable[Stack]) -> Location:
    """Return the first line of service code in `stacks`, or else the definition of `function`."""
    service_package = package_of(globals_of(function).get("__name__"))
    for stack in stacks:
        for frame, line in stack:
            package, file = package_of(frame.f_globals.get("__name__")), frame.f_code.co_filename
            if package != "quorumlog" and (package == service_package or not file.startswith(_LIBRARIES)):
                return Location(file, line)
    code = getattr(unwrap(function), "__code__", None)
    return Location(code.co_filename, code.co_firstlineno) if code else Location()


def error_stack(error: BaseException) -> Stack:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return [*walk_tb(error.__traceback__)][::-1]


def is_logging(*, up_to: Callable[..., object]) -> bool:
    """Return whether this code runs for a log or a traceback, other than by way of `up_to`."""
    frames = takewhile(lambda frame: frame.f_code is not up_to.__code__, dict(walk_stack(sys._getframe())))
    packages = [package_of(frame.f_globals.get("__name__")) for frame in frames]
    reader = next((package for package in packages if package != "quorumlog"), "")
    return reader in _REPORTERS or "logging" in packages or "traceback" in packages


def definition_of(*functions: object) -> Location:
    """Return where the first of these functions is defined that is not this library's."""
    for function in functions:
        while isinstance(function := unwrap(function), partial):
            function = function.func
        if package_of(globals_of(function).get("__name__")) not in ("quorumlog", "None"):
            return find_user_line(function, ())
    return Location()

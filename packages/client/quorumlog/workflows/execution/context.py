"""Tells a client whether it is called by a workflow, and by which part of it."""

from __future__ import annotations

from collections.abc import Awaitable
from contextvars import ContextVar
from typing import Final, Protocol, TypeVar

from ..._protocol.entries import Entry
from .state import ExecutionState

Result = TypeVar("Result")


class Caller(Protocol):
    """A step, a compensation or a branch of a workflow."""

    @property
    def execution(self) -> ExecutionState: ...

    @property
    def is_undo(self) -> bool:
        """A workflow that a compensation awaits is no child: the rollback must not cancel it."""

    @property
    def can_call(self) -> bool:
        """Whether a call from the running event loop is its own. A task of a step may outlive that."""

    def note_child(self, gid: str) -> Entry:
        """Return the entry that records the wait for a workflow, with its place in the function."""

    async def wait_for_child(self, waiting: Awaitable[Result]) -> Result:
        """Wait for a workflow. A rollback or a shutdown interrupts this."""


CALLER: Final[ContextVar[Caller | None]] = ContextVar("caller", default=None)
"""The part of a workflow in which the current code runs."""


def current_caller() -> Caller | None:
    """Return the part of a workflow that is calling, if there is one."""
    caller = CALLER.get()
    return caller if caller is not None and caller.can_call else None

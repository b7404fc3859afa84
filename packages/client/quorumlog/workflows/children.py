"""Tells a workflow that is being awaited whether another workflow is its parent."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

if TYPE_CHECKING:
    from .._protocol.entries import Entry
    from .execution import Execution

Result = TypeVar("Result")


class Caller(Protocol):
    """A step, a compensation or a branch of a workflow."""

    @property
    def execution(self) -> Execution: ...

    @property
    def is_undo(self) -> bool:
        """A workflow that a compensation awaits is no child: the rollback must not cancel it."""

    @property
    def has_ended(self) -> bool:
        """A task that a step has created may outlive it."""

    def note_child(self, gid: str) -> Entry:
        """Return the entry that records the wait for a workflow, with its place in the function."""

    async def wait_for_child(self, waiting: Awaitable[Result]) -> Result:
        """Wait for a workflow. A rollback or a shutdown interrupts this."""


CALLER: Final[ContextVar[Caller | None]] = ContextVar("caller", default=None)
"""The part of a workflow in which the current code runs."""


def current_caller() -> Caller | None:
    """Return the part of a workflow that is calling, if it runs on this event loop."""
    caller = CALLER.get()
    if caller is None or caller.has_ended or caller.execution.loop is not asyncio.get_running_loop():
        return None
    return caller

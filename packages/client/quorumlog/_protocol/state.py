"""The stored state of a workflow. The names of its fields are also their keys in the store."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from types import MappingProxyType
from typing import Final, NamedTuple

BARRIERS: Final = "barriers"
ROLLBACK: Final = "rollback"
"""The members of `Run.holds`."""


class Status(StrEnum):
    """The status of a transaction, with DTM's names."""

    PREPARED = "prepared"
    """Begun but undecided: the initiator will submit or abort it."""
    SUBMITTED = "submitted"
    """The initiator has submitted it, and it is being executed."""
    ABORTING = "aborting"
    """It is being rolled back."""
    SUCCEED = "succeed"
    FAILED = "failed"

    is_final: bool

    def __init__(self, name: str) -> None:
        self.is_final = name in ("succeed", "failed")


class Run(NamedTuple):
    """The state of an unfinished workflow (`machine.py`)."""

    process: str
    """The worker that owns it; "" if none does."""
    starts: int = 1
    """How many workers have owned it, this one included. This is the owner's claim."""
    tried: tuple[str, ...] = ()
    """Workers that cannot resume it, because of nondeterminism or a bug in their code."""
    is_stopped: bool = False
    """Whether it waits for an operator."""
    queue: str = ""
    """The function, if it has limits."""
    at_once: int = 0
    """How many workflows of this function may run; 0 for any number."""
    per_minute: int = 0
    """How many may begin in a minute; 0 for any number."""
    due: int = 0
    """If a schedule has begun it: for which time, in Unix time."""
    parent: str = ""
    """The workflow that waits for it."""
    function: str = ""
    """The name of its function; it may be "" without a journal."""
    is_flagged: bool = False
    """Whether the coordinator has found that it would wait forever (`coordinator.workflows.watchdog`)."""
    is_unread: bool = False
    """Whether the coordinator has added something that the owner may not know yet."""
    holds: tuple[str, ...] = ()
    """What it must wait for because it was restored from a backup (`holds.py`)."""
    has_journal: bool = False
    """False only in a stored state that `coordinator.migrations.journals` has not converted yet."""
    length: int = 0
    """The number of entries in the journal."""
    size: int = 0
    """About how many bytes the entries of workers have."""
    appended: int = 0
    """The number of the owner's last request."""
    is_aborting: bool = False
    timers: Mapping[str, int] = MappingProxyType({})
    """The timers that have not fired, with their deadlines by `coordinator.clocks.clock`."""
    expiries: int = 0
    """How many owners' leases have expired since it last made progress."""
    events: int = 0
    """The events and messages in the journal."""
    event_bytes: int = 0
    messages: int = 0
    """The number of the last message."""
    is_suspended: bool = False
    """Whether it only waits, so that no worker should take it until its wait is over."""
    children: tuple[str, ...] = ()
    """While it is suspended: the workflows whose end wakes it."""
    keeps_slot: bool = False
    """Whether it has a slot without an owner: it is suspended, continues as new, or halted with a lock."""
    locks: tuple[str, ...] = ()
    """The keys for which it has tickets (`locks.py`)."""
    lock_wait: str = ""
    """The id of the step that waits for these keys; "" once it has them."""
    generation: int = 0
    """How often it has continued as new."""
    first: int = 0
    """The number of entries that this has dropped. They still count in the keys of the journal."""
    rewinds_to: str = ""
    """The step from which an operator has asked to run it again, until the later steps are compensated."""
    format: int = 0
    """The highest format of its journal's entries, or 0. No worker that announces a lower one gets it."""
    awaited: Mapping[str, str] = MappingProxyType({})
    """The workflows that it waits for, each with the id of the step that ends with it, or with ""."""
    is_irreversible: bool = False
    """Whether it is past its point of no return."""

    def with_holds(self, *holds: str) -> Run:
        return self._replace(holds=tuple(dict.fromkeys((*self.holds, *holds))))

    def without_hold(self, hold: str) -> Run:
        return self._replace(holds=tuple(each for each in self.holds if each != hold))

"""The stored state of a workflow. Field names double as keys in the store."""

from collections.abc import Mapping
from enum import StrEnum
from types import MappingProxyType
from typing import Final, NamedTuple

BARRIERS: Final = "barriers"
ROLLBACK: Final = "rollback"
"""Two of the values in `Run.holds`. `holds.py` explains them."""


class Status(StrEnum):
    """The status of a transaction, with DTM's names."""

    PREPARED = "prepared"
    """Started but undecided: the initiator will submit or abort it."""
    SUBMITTED = "submitted"
    """Submitted by the initiator and now executing."""
    ABORTING = "aborting"
    SUCCEED = "succeed"
    FAILED = "failed"

    is_final: bool

    def __init__(self, name: str) -> None:
        self.is_final = name in ("succeed", "failed")


class Run(NamedTuple):
    """The state of an unfinished workflow (`machine.py`)."""

    process: str
    """The worker that owns the workflow, or ""."""
    starts: int = 1
    """The number of owners so far, including the current one. Serves as the owner's claim number."""
    tried: tuple[str, ...] = ()
    """Workers that cannot resume the workflow because of nondeterminism or a bug in their code."""
    is_stopped: bool = False
    """Whether the workflow is waiting for an operator."""
    queue: str = ""
    """The admission queue, which is named after the function, or "" if the function has no limits."""
    at_once: int = 0
    """The function's concurrency limit, or 0 for unlimited."""
    per_minute: int = 0
    """The function's limit on starts per minute, or 0 for unlimited."""
    due: int = 0
    """The scheduled Unix time, if a schedule started the workflow."""
    parent: str = ""
    """The workflow that is waiting for this one."""
    function: str = ""
    """The function name. May be "" if there is no journal."""
    is_flagged: bool = False
    """Whether `coordinator.workflows.watchdog` found that the workflow would wait forever."""
    is_unread: bool = False
    """Whether the coordinator added entries that the owner may not have seen yet."""
    holds: tuple[str, ...] = ()
    """The holds imposed by a restore from a backup (`holds.py`)."""
    has_journal: bool = False
    """False only in a stored state that `coordinator.migrations.journals` has not converted yet."""
    length: int = 0
    size: int = 0
    """The approximate size of the workers' entries in bytes."""
    appended: int = 0
    """The sequence number of the owner's last append request, used to detect duplicates."""
    is_aborting: bool = False
    timers: Mapping[str, int] = MappingProxyType({})
    """The timers that have not fired, with their deadlines on `coordinator.clocks.clock`."""
    expiries: int = 0
    """The number of owner leases that have expired since the workflow last made progress."""
    events: int = 0
    """The number of events and messages in the journal."""
    event_bytes: int = 0
    messages: int = 0
    """The sequence number of the last message sent to the workflow."""
    is_suspended: bool = False
    """Whether the workflow is only waiting, so no worker should claim it until the wait ends."""
    children: tuple[str, ...] = ()
    """The workflows whose completion wakes this one while it is suspended."""
    keeps_slot: bool = False
    """Whether the workflow counts against `at_once` although it has no owner. This is the case while it is
    suspended, continuing as new, or halted with a lock."""
    locks: tuple[str, ...] = ()
    """The lock keys that the workflow holds or is waiting for (`locks.py`)."""
    lock_wait: str = ""
    """The id of the step waiting for those keys, or "" once the lock is granted."""
    generation: int = 0
    """The number of times the workflow has continued as new."""
    first: int = 0
    """The number of entries dropped by continuing as new. The journal's store keys start after them."""
    rewinds_to: str = ""
    """The step that an operator is rewinding to. Cleared once the later steps are compensated."""
    format: int = 0
    """The highest entry format in the journal, or 0. Workers that announce a lower format cannot claim it."""
    awaited: Mapping[str, str] = MappingProxyType({})
    """Maps each workflow that this one awaits to the id of the step that waits for its outcome, or to ""."""
    is_irreversible: bool = False
    """Whether the workflow is past its point of no return."""

    def with_format(self, needed: int) -> Run:
        """Return this state with a format of at least `needed`."""
        return self if needed <= self.format else self._replace(format=needed)

    def with_holds(self, *holds: str) -> Run:
        return self._replace(holds=tuple(dict.fromkeys((*self.holds, *holds))))

    def without_hold(self, hold: str) -> Run:
        return self._replace(holds=tuple(name for name in self.holds if name != hold))

"""Tracks and records the calls that one execution makes to other workflows.

`child_calls.py` makes the calls. See docs/reference/workflow-api.md for what happens to a child when its
parent ends.
"""

import logging
import secrets
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from enum import Enum, auto
from typing import Final, Protocol

from ..._protocol.entries import Entry
from ..._protocol.holds import ACCEPT_REPEATS, NEW_MESSAGES
from ..journal.journal import Journal
from ..replay.outcomes import Ended
from ..replay.replay import Replay

REQUESTS_MAX: Final = 10_000
"""The limit on `request` entries per journal. Further requests are sent without an entry."""

logger = logging.getLogger("quorumlog.workflows")


class Resends(Enum):
    """What it means if an attempt sends a message equal to one that an earlier attempt sent without an id."""

    NONE = auto()
    """No earlier attempt has sent anything."""
    UNDECIDED = auto()
    REPEATS = auto()
    """An operator has run `tx accept`, so the message is dropped."""
    NEW = auto()
    """An operator has run `tx release`, so the message is sent if it has an id."""


class Parent(Protocol):
    """The execution that makes the calls."""

    gid: str
    journal: Journal
    replay: Replay
    is_stopping: bool

    async def until_stored(self, subject: str, condition: Callable[[], bool]) -> None: ...
    def notify_stored(self, subject: str) -> None: ...


class Children:
    """The other workflows that one execution has started, awaited or signalled."""

    def __init__(self, execution: Parent) -> None:
        self.ids: dict[str, bool] = {}
        """The children, which a rollback cancels. The value says whether the `child` entry is stored yet."""
        self.started: set[str] = set()
        """The workflows started without waiting. Each becomes a child once it is awaited."""
        self.inherited: set[str] = set()
        """The children from before `continue_as_new` whose outcome the function has not received."""
        self.awaited: Counter[str] = Counter()
        """The number of waits for each workflow. The key "" stands for a backoff or another cluster."""
        self.cancelled: list[Ended] = []
        """The outcomes of the workflows that compensations cancelled."""
        self.unrecorded: set[str] = set()
        """The workflows that the function started, ran or signalled without a journal entry, as happens after
        a cancellation."""
        self._execution = execution
        self._children_by_step: defaultdict[str, set[str]] = defaultdict(set)
        self._step_ids: dict[str, list[str]] = {}
        """The steps that await each child."""
        self._requests: dict[tuple[str, ...], Entry] = {}
        self._unstored_requests: set[tuple[str, ...]] = set()
        self._resends: dict[tuple[str, ...], Resends] = {}
        """An operator's decision for each request that preceded it. Only `tx accept` overrides one."""
        self._reported_waits: dict[str, str] = {}
        """The waits reported to the coordinator, as child id to the id of the waiting step, or "" if none."""

    def receive(self, entries: Iterable[Entry]) -> None:
        """Process entries on arrival, before they are delivered to the function."""
        for entry in entries:
            if entry.kind == "child":
                self.ids[entry.name] = True
                self._link(entry)
                self._execution.notify_stored(entry.name)
            elif entry.kind == "request" and not entry.id:
                self.inherited.add(entry.name)
            elif entry.kind == "request":
                self._requests[_key(entry)] = entry
                self._unstored_requests.discard(_key(entry))
                self._execution.notify_stored(entry.id)
            elif (entry.kind, entry.type) == ("retry", ACCEPT_REPEATS):
                self._resends = dict.fromkeys(self._requests, Resends.REPEATS)
            elif (entry.kind, entry.type) == ("retry", NEW_MESSAGES):
                self._resends = dict.fromkeys(self._requests, Resends.NEW) | self._resends
            if entry.kind in ("request", "call") and entry.type == "start":
                self.started.add(entry.name)

    def _link(self, child: Entry) -> None:
        if child.name not in self._children_by_step[child.id]:
            self._children_by_step[child.id].add(child.name)
            self._step_ids.setdefault(child.name, []).append(child.id)

    def children_of_step(self, step_id: str) -> set[str]:
        return self._children_by_step.get(step_id, set())

    async def record(self, entry: Entry) -> None:
        """Store a `child` entry before the child is created or adopted. Raises Gone."""
        execution, gid = self._execution, entry.name
        execution.replay.unreached_children.pop(gid, None)
        if gid not in self.ids:
            self.ids[gid] = False
            execution.journal.append(entry)
        elif entry.type == "run" and self._has_outcome(gid):
            logger.warning(
                "workflow %s ran child %s again and will get its earlier result", execution.gid, gid
            )
        self._link(entry)
        await execution.until_stored(gid, lambda: self.ids[gid])

    async def record_request(self, entry: Entry) -> str:
        """Store a `request` entry before a step sends the request. Raises Gone.

        Returns a nonce that is the same in all attempts of the step, or "" if nothing can be stored. The
        nonce is prepended to the stored entry's `data`.
        """
        key = _key(entry)
        if key not in self._requests:
            if len(self._requests) >= REQUESTS_MAX:
                return ""
            self._requests[key] = entry._replace(data=f"{secrets.token_hex(8)} {entry.data}".strip())
            self._unstored_requests.add(key)
            self._execution.journal.append(self._requests[key])
        await self._execution.until_stored(entry.id, lambda: key not in self._unstored_requests)
        return self._requests[key].data

    def resends(self, step: Entry, *, is_undo: bool) -> Resends:
        """Return how the next attempt of a step, or of its compensation, treats equal messages."""
        key = step.id, step.undo if is_undo else "", "send", ""
        return self._resends.get(key, Resends.UNDECIDED) if key in self._requests else Resends.NONE

    def has_run_any(self, step: Entry) -> bool:
        """Return whether a step may have requested a workflow run, in this or another cluster."""
        return bool(self.children_of_step(step.id)) or (step.id, "", "run", "") in self._requests

    def may_be_committed(self, outcomes: Mapping[str, Ended], undone: Container[str]) -> bool:
        """Return whether another workflow's work may outlast the rollback.

        `outcomes` maps each child to its outcome, and `undone` contains the compensated steps.
        """

        def has_remaining_work(gid: str, ended: Ended) -> bool:
            if ended.is_missing and not self._has_outcome(gid):  # it was never created
                return False
            is_compensated = ended.succeeded and any(step in undone for step in self._step_ids.get(gid, ()))
            return ended.may_be_committed is not False and not is_compensated

        return (
            any(has_remaining_work(*item) for item in outcomes.items())
            or any(ended.may_be_committed is not False for ended in self.cancelled)
            or any(gid not in outcomes for gid in self.unrecorded)
        )

    def carry_over_entries(self) -> Iterator[Entry]:
        """Yield the entries that let the next round of `continue_as_new` await these children."""
        for gid in [*self.ids, *self.inherited - self.ids.keys()][:REQUESTS_MAX]:
            if not self._has_outcome(gid):
                yield Entry("request", type="run", name=gid)

    def _has_outcome(self, gid: str) -> bool:
        outcomes = self._execution.replay.outcomes
        return any(
            step in outcomes and outcomes[step][1].kind != "failed" for step in self._step_ids.get(gid, ())
        )

    @contextmanager
    def awaiting(self, gid: str) -> Iterator[None]:
        self.awaited[gid] += 1
        try:
            yield
        finally:
            self.awaited[gid] -= 1
            if not self.awaited[gid]:
                del self.awaited[gid]
                # At shutdown, keep the wait, so the coordinator records the outcome for the next worker.
                if not self._execution.is_stopping and self._reported_waits.pop(gid, None) is not None:
                    self._execution.journal.set_awaited(self._reported_waits, is_urgent=False)

    def report_wait(self, gid: str, step_id: str) -> None:
        """Report a wait, so that the coordinator can detect deadlocks and complete the step `step_id`."""
        if gid not in self._reported_waits or (step_id and not self._reported_waits[gid]):
            self._reported_waits[gid] = step_id
            self._execution.journal.set_awaited(self._reported_waits, is_urgent=True)


def _key(request: Entry) -> tuple[str, ...]:
    """Return the key that deduplicates requests. Every start is recorded, but only a step's first signal or
    cancellation."""
    return request.id, request.undo, request.type, request.name if request.type == "start" else ""

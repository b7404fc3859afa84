"""The in-memory states of a service's unfinished workflows, with the many suspended ones stored compactly."""

import heapq
from collections.abc import Callable, Iterator, Mapping

from coordinator.storage import encoding, workflows
from quorumlog._protocol.state import Run


class Runs(Mapping[str, Run]):
    """The state of each unfinished workflow, by id."""

    def __init__(self) -> None:
        self._active: dict[str, Run] = {}
        self.suspended: dict[str, bytes] = {}
        """The suspended workflows in their stored form, which is a quarter as large."""
        self._deadlines: list[tuple[int, str]] = []
        """A heap of the first timer of each suspended workflow. It may hold stale entries."""

    def __getitem__(self, gid: str) -> Run:
        return self._active.get(gid) or workflows.run(self.suspended[gid])

    def __contains__(self, gid: object) -> bool:
        return gid in self._active or gid in self.suspended

    def __iter__(self) -> Iterator[str]:
        yield from self._active
        yield from self.suspended

    def __len__(self) -> int:
        return len(self._active) + len(self.suspended)

    def put(self, gid: str, run: Run, stored: bytes) -> None:
        if not run.is_suspended:
            self.suspended.pop(gid, None)
            self._active[gid] = run
            return
        self._active.pop(gid, None)
        self.suspended[gid] = stored
        if run.timers:
            heapq.heappush(self._deadlines, (min(run.timers.values()), gid))
        if len(self._deadlines) > 2 * len(self.suspended) + 100:
            self._deadlines = sorted({*filter(self._is_current, self._deadlines)})

    def remove(self, gid: str) -> None:
        self._active.pop(gid, None)
        self.suspended.pop(gid, None)

    def suspended_predicate(self, function: str) -> Callable[[str], bool]:
        """Return a test for the suspended workflows of a function ("" for any) that does not decode their
        states."""
        if not function:
            return self.suspended.__contains__
        field = encoding.encode({"function": function})[1:-1]
        return lambda gid: field in self.suspended.get(gid, b"")

    @property
    def next_deadline(self) -> int | None:
        """When a suspended workflow may next be due, by the steady clock."""
        return self._deadlines[0][0] if self._deadlines else None

    def pop_due(self, now_ms: int) -> Iterator[str]:
        """Yield each suspended workflow once, when its first timer is due."""
        while self._deadlines and self._deadlines[0][0] <= now_ms:
            timer = heapq.heappop(self._deadlines)
            if self._is_current(timer):
                yield timer[1]

    def _is_current(self, timer: tuple[int, str]) -> bool:
        deadline, gid = timer
        return gid in self.suspended and deadline == min(self[gid].timers.values(), default=None)

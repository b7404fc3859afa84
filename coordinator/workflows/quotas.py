"""Limits the number of services, workers and queues, and removes unused ones.

Every node keeps all of them in memory. A limit rejects only new names, so existing names beyond it keep
working. Limits are checked against the index, so concurrent requests can exceed them slightly.
"""

from collections.abc import Callable, Collection, Iterator
from itertools import islice
from typing import Final

from coordinator.dependencies import Dependencies
from coordinator.errors import TooMany
from coordinator.storage import workflows
from coordinator.storage.kv import Write, Writer
from coordinator.workflows.index import Index, Service, recent_starts

SERVICES_MAX: Final = 1_000
"""The limit on services that have a worker, an unfinished workflow or a schedule."""
WORKERS_MAX: Final = 2_000
"""The limit on live workers per service. Each writes a heartbeat every second."""
QUEUES_MAX: Final = 1_000
"""The limit on functions per service that are in use and have a concurrency or rate limit."""
SWEEP_INTERVAL_S: Final = 2.0
SWEPT_KEYS_MAX: Final = 100
"""The most keys that one sweep deletes. Later sweeps delete the rest."""


class Quotas:
    """Enforces the limits on services, workers and queues. A check that fails raises TooMany."""

    def __init__(
        self,
        deps: Dependencies,
        index: Index,
        *,
        scheduled: Callable[[], Collection[str]],
        write: Writer,
    ) -> None:
        """`scheduled` returns the services that have schedules. They count along with those in `index`."""
        self._deps = deps
        self._index = index
        self._scheduled = scheduled
        self._write = write
        self._sweep_at_s = 0.0

    def check_service(self, name: str) -> None:
        if self._index.service(name).is_in_use:
            return
        names = {name for name, service in self._index.services.items() if service.is_in_use}
        names.update(self._scheduled())
        if name not in names and len(names) >= SERVICES_MAX:
            raise TooMany(
                f"the cluster has reached its limit of {SERVICES_MAX} services. A service counts for as long"
                " as it has a worker, an unfinished workflow or a schedule"
            )

    def check_worker(self, service: str, worker: str) -> None:
        heartbeats = self._index.service(service).heartbeats
        if worker in heartbeats:
            return
        self.check_service(service)
        # Dead workers must not count: they keep their workflows until a new worker takes them over.
        now_s = self._deps.clock.monotonic_s()
        if sum(not each.is_overdue(now_s) for each in heartbeats.values()) >= WORKERS_MAX:
            raise TooMany(f"{service} has reached its limit of {WORKERS_MAX} workers")

    def check_workflow(self, service: str, queue: str) -> None:
        """Check a new workflow. `queue` is its function if that has limits, and otherwise ""."""
        self.check_service(service)
        indexed = self._index.service(service)
        is_new = queue and queue not in indexed.queues and queue not in indexed.limited
        if is_new and len(indexed.queues.keys() | indexed.limited.keys()) >= QUEUES_MAX:
            raise TooMany(
                f"{service} has reached its limit of {QUEUES_MAX} functions with at_once or per_minute"
            )

    async def sweep(self, *, is_full: bool = False) -> None:
        """Delete idle queues, and the leases of services whose workers are all dead. Do nothing if a sweep
        ran recently.

        `is_full` means that a worker was just rejected by a limit. That worker may be the only live one, in
        which case the lease clock is stopped, so leases are checked against real time.
        """
        now_s = self._deps.clock.monotonic_s()
        if now_s < self._sweep_at_s:
            return
        self._sweep_at_s = now_s + SWEEP_INTERVAL_S
        unused = (key for item in self._index.services.items() for key in self._obsolete_keys(*item, is_full))
        if revisions := dict(islice(unused, SWEPT_KEYS_MAX)):
            await self._write(Write(revisions, deletes=[*revisions]))

    def _obsolete_keys(self, name: str, service: Service, is_full: bool) -> Iterator[tuple[str, int]]:
        """Yield a service's obsolete keys, with their revisions."""
        for function, queue in service.queues.items():
            if function not in service.limited and not recent_starts(queue, self._deps.clock):
                yield workflows.queue_key(name, function), service.queue_revisions[function]
        leases, now_s = service.heartbeats, self._deps.clock.monotonic_s()
        if all(leases[each].is_overdue(now_s) if is_full else not service.is_alive(each) for each in leases):
            for worker in leases:
                if worker not in service.by_worker:
                    yield workflows.process_key(name, worker), leases[worker].revision

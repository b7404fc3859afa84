"""Bugs that the simulation must find. Each replaces one method of the real code while a test runs."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from kvstore.mvcc import kept_deletes
from kvstore.mvcc.leases import Lease
from kvstore.mvcc.sessions import Sessions
from kvstore.server.direct import DirectKv
from kvstore.watch.hub import WatchHub
from kvstore.watch.watcher import Watcher


class PlantedBug(NamedTuple):
    target: type
    name: str
    replacement: Any
    found_by: str
    """A pattern in what the judge says."""


def _add_too_early(hub: WatchHub, watcher: Watcher, add: Any = WatchHub.add) -> None:
    watcher.next_revision = min(watcher.next_revision, hub._store.revision + 1)
    add(hub, watcher)


async def _do_not_wait(kv: DirectKv, timeout_s: float) -> None:
    pass


PLANTED_BUGS: Final = {
    # The member may be behind, or know nothing of a new leader.
    "a get does not wait for the log": PlantedBug(
        DirectKv, "_wait_for_log", _do_not_wait, "a read saw revision"
    ),
    # Its deletes have left the history (etcd #18089).
    "a watch from the compact revision misses an event": PlantedBug(
        kept_deletes, "events", lambda view: iter(()), "lost"
    ),
    # The member knows less than the client, and tells it everything that it learns from now on.
    "a watch that resumes at a member that is behind gets an event twice": PlantedBug(
        WatchHub, "add", _add_too_early, "twice|came after|refused"
    ),
    # The clock of the leases moves twice a second. So it is late when a lease is renewed.
    "a lease does not get the time that its clock is late": PlantedBug(
        Lease,
        "begun",
        classmethod(lambda cls, ttl_s, clock_ms: cls(ttl_s, clock_ms + ttl_s * 1000)),
        "early",
    ),
    # It has decided that before the renewal, and its command comes after it.
    "a deposed leader revokes a lease that was renewed": PlantedBug(
        Lease, "is_over", lambda lease, clock_ms: True, "early"
    ),
    # The first attempt was committed, and its member died before it answered.
    "a write that is retried in its session is executed again": PlantedBug(
        Sessions, "are_new", lambda sessions, tags, index: True, "was applied at .* and at"
    ),
}

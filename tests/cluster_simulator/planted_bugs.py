"""Bugs that random seeds must find. Each replaces one method of the real code while a test runs."""

import asyncio
import math
import random
from typing import Any, Final, NamedTuple
from unittest import mock

from coordinator.execution.runner import Runner
from kvstore.client import Lock
from kvstore.errors import MEMBER_NOT_FOUND, NO_LEADER
from kvstore.mvcc import kept_deletes
from kvstore.mvcc.leases import Lease
from kvstore.mvcc.sessions import Sessions
from kvstore.server.requests import command_kinds
from kvstore.server.requests.context import ApiContext
from kvstore.server.requests.fast_path import FastPathKv
from kvstore.server.services.cluster import ClusterService
from kvstore.tasks.state_repair import StateRepair
from kvstore.watch.hub import WatchHub
from kvstore.watch.watcher import Watcher
from raft.core import follower_commit
from raft.core.follower_commit import FollowerCommit
from raft.runtime.membership import join_rules
from tests.cluster_simulator.simulation import run_seed


class PlantedBug(NamedTuple):
    target: type
    name: str
    replacement: Any
    load: str
    conditions: dict[str, Any] = {}  # noqa: RUF012
    """Settings under which it often shows, in the form of loads.py."""

    def run(self, seed, trace=None):
        with mock.patch.object(self.target, self.name, self.replacement):
            return run_seed(seed, trace, self.load, **self.conditions)


def _add_too_early(hub: WatchHub, watcher: Watcher, add: Any = WatchHub.add) -> None:
    watcher.next_revision = min(watcher.next_revision, hub._store.revision + 1)
    add(hub, watcher)


async def _do_nothing(*_: object) -> None:
    pass


async def _allow_each_alone(member, kind, lock, timeout_s, allow=command_kinds.allow):
    await allow(member, kind, asyncio.Lock(), timeout_s)


async def _know_no_evicted_member(*_):
    raise MEMBER_NOT_FOUND.error()


def _record_in_memory(sessions, state, tag, result, record=Sessions.record):
    return record(sessions, mock.Mock(), tag, result)


def _refuse_now_and_then(kv, batch, wait=FastPathKv._wait_for_log):
    if kv._context.replica.term > 1 and random.random() < 0.2:
        raise NO_LEADER.error()
    wait(kv, batch)


def _wait_once(lock, found, previous=Lock._predecessor):
    return None if lock._was_contended else previous(lock, found)


ONE_DOWN_ONE_SLOW = {"zones": "abc", "is_degraded": True, "faults": ("slow_disk",), "has_policy": False}
BULK = {"zones": "abc", "clients": ("bulk", "leader reads"), "faults": (), "is_degraded": False}
EVICTION = {"replaces": "machine", "auto_join": True, "has_target": True}

PLANTED_BUGS: Final = {
    # The next six were faults of release 0.8.0.
    "commits are offered while a voter is missing": PlantedBug(
        FollowerCommit, "_voters_keep_up", lambda *_: True, "backlog", ONE_DOWN_ONE_SLOW
    ),
    "commits are offered behind a backlog": PlantedBug(
        follower_commit, "BACKLOG_BYTES_MAX", math.inf, "backlog", BULK
    ),
    "a read does not wait for an acknowledged revision": PlantedBug(
        ApiContext, "wait_for_revision", _do_nothing, "distances"
    ),
    "each of the first leases makes a change of members": PlantedBug(
        command_kinds, "allow", _allow_each_alone, "leases"
    ),
    "a rebooted voter does not get its vote back": PlantedBug(
        join_rules, "_displaces", lambda *_: False, "members", EVICTION
    ),
    "an evicted machine cannot be retired": PlantedBug(
        ClusterService, "_retire", _know_no_evicted_member, "members", EVICTION
    ),
    "damaged values are not repaired": PlantedBug(StateRepair, "run", _do_nothing, "damage", {"faults": ()}),
    # The member may be behind, or know nothing of a new leader.
    "a get does not wait for the log": PlantedBug(
        FastPathKv, "_wait_for_log", lambda kv, batch: batch.set_result(None), "readers"
    ),
    # Its deletes have left the history (etcd #18089).
    "a watch from the compact revision misses an event": PlantedBug(
        kept_deletes, "events", lambda view: iter(()), "watches"
    ),
    # The member knows less than the client, and tells it everything that it learns from now on.
    "a watch that resumes at a member that is behind gets an event twice": PlantedBug(
        WatchHub, "add", _add_too_early, "watches", {"client_delays_s": (0.0005,)}
    ),
    # The clock of the leases moves twice a second. So it is late when a lease is renewed.
    "a lease does not get the time that its clock is late": PlantedBug(
        Lease,
        "started",
        classmethod(lambda cls, ttl_s, clock_ms: cls(ttl_s, clock_ms + ttl_s * 1000)),
        "leases",
    ),
    # It has decided that before the renewal, and its command comes after it.
    "a deposed leader revokes a lease that was renewed": PlantedBug(
        Lease, "is_expired", lambda lease, clock_ms: True, "leases", {"faults": ("pause", "isolation")}
    ),
    # The first attempt was committed, and its member died before it answered.
    "a write that is retried in its session is executed again": PlantedBug(
        Sessions, "are_new", lambda sessions, tags, index: True, "retries"
    ),
    "a restart forgets the sessions": PlantedBug(Sessions, "record", _record_in_memory, "retries"),
    # The client before it has given up waiting, and the holder is still there.
    "a waiter takes the lock after one deletion": PlantedBug(Lock, "_predecessor", _wait_once, "locks"),
    # It withdraws them, and so forgets calls that were made.
    "an executor adopts the intents of a dead one": PlantedBug(
        Runner, "_is_own_intent", lambda *_: True, "transactions"
    ),
    "after the first leader, some reads are refused": PlantedBug(
        FastPathKv, "_wait_for_log", _refuse_now_and_then, "readers"
    ),
    "leases end late": PlantedBug(
        Lease,
        "started",
        classmethod(lambda _, ttl_s, clock_ms, begun=Lease.started: begun(ttl_s, clock_ms + 2000)),
        "leases",
    ),
}

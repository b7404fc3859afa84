"""Bugs that the combinations must find. Each replaces one name in the real code while a test runs."""

import asyncio
from dataclasses import replace
from typing import Any, NamedTuple

from kvstore.pb.rpc_pb2 import DeleteRangeRequest
from kvstore.tasks.lease_expiry import Stopwatch
from raft import AckSettings, AckState, Node, PolicyUnmet
from raft.semisync.verdict import Thresholds, Verdict
from tests.support.kvstore.replicas import command_of


class PlantedBug(NamedTuple):
    target: str
    replacement: Any
    policy: str
    condition: str
    found_by: str


async def _waits(replica, kind, request, *, timeout_s):
    try:
        return await replica.propose(command_of(request), timeout_s=timeout_s)
    except PolicyUnmet as error:
        return error.result


def _loses_commit_time(stopwatch, clock_ms, now_s, elapsed_ms=Stopwatch.elapsed_ms):
    if clock_ms != stopwatch._clock_ms:
        stopwatch.reset()
    return elapsed_ms(stopwatch, clock_ms, now_s)


async def _stays(candidates, candidate, behind=None):
    pass


async def _always_leaves(candidates, put, joining):
    await asyncio.gather(joining, return_exceptions=True)
    command = command_of(DeleteRangeRequest(key=put.key))
    await candidates._context.replica.propose_nowait(command, waits_for_acks=False)


async def _drops_labels(node, change, timeout_s, removed=0, make=Node._change):
    await make(node, replace(change, labels=()) if removed else change, timeout_s, removed)


def _needs_its_leader(thresholds, index, term, *, is_overdue, of=Thresholds.of):
    return Verdict.UNKNOWN if term < thresholds.term else of(thresholds, index, term, is_overdue=is_overdue)


def _gates_only_in_sync(settings, gates=AckSettings.gates_commits.fget):
    return gates(settings) and settings.state is AckState.SYNC


_LEAVE = "kvstore.server.services.lock_queue.Candidates._leave"
_EXPIRY = "kvstore.tasks.lease_expiry."
_HEALTH = "raft.semisync.health."

PLANTED_BUGS = {
    "a watch crosses skipped revisions": PlantedBug(
        "kvstore.mvcc.history.gap_end", lambda *_: 0, "fail", "lost_site", "a watcher has other keys"
    ),
    "a lost race counts as applied": PlantedBug(
        "kvstore.server.requests.ack_metadata.has_written",
        lambda _: True,
        "fail",
        "outage",
        "a loser is told",
    ),
    "a recovery keeps the revision": PlantedBug(
        "quorumlog_server.backup.report.safe_bump", lambda *_: 1, "degrade", "lost_site", "token has fallen"
    ),
    "expiry waits for the policy": PlantedBug(
        _EXPIRY + "propose_internal", _waits, "fail", "outage", "expired late"
    ),
    "the lease clock loses the time of each commit": PlantedBug(
        _EXPIRY + "Stopwatch.elapsed_ms", _loses_commit_time, "hide-fail", "delay", "expired late"
    ),
    "renewals wait for the policy": PlantedBug(
        "kvstore.server.services.lease.propose_internal", _waits, "degrade", "outage", "has lost its lock"
    ),
    "a failed Lock keeps its key": PlantedBug(_LEAVE, _stays, "hide-fail", "outage", "holds its lock"),
    "a failed Lock removes any key": PlantedBug(
        _LEAVE + "_after_put", _always_leaves, "fail", "outage", "an earlier key"
    ),
    "a replacement has no labels": PlantedBug(
        "raft.Node._change", _drops_labels, "fail", "replacement", "ack policy"
    ),
    "only its own leader confirms a write": PlantedBug(
        "raft.semisync.verdict.Thresholds.of", _needs_its_leader, "fail", "leader_moves", "a write failed"
    ),
    "a request times out before the policy": PlantedBug(
        "raft.Node.ack_wait_s", 0.0, "mysql", "outage", "a write failed"
    ),
    "a recovery drops the policy in silence": PlantedBug(
        "quorumlog_server.backup.report.policy_flags", lambda _: "", "fail", "lost_site", "status is wrong"
    ),
    "the status misses an unmet policy": PlantedBug(
        _HEALTH + "satisfies_policy", lambda *_: True, "fail", "outage", "status is wrong"
    ),
    "the status misses a slow replica": PlantedBug(
        _HEALTH + "_Delay.seconds", lambda *_: 0, "fail", "slow_replica", "status is wrong"
    ),
    "a recovering policy hides nothing": PlantedBug(
        "raft.AckSettings.gates_commits", property(_gates_only_in_sync), "hide-fail", "flapping", "exposed"
    ),
}

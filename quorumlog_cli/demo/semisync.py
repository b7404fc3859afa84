"""`demo semisync`: loses a replica that the ack policy requires, first with `fail`, then with `degrade`."""

from __future__ import annotations

import asyncio
import contextlib
import statistics
from collections.abc import AsyncIterator
from dataclasses import dataclass

import grpc.aio

from kvstore.pb import ack_pb2
from quorumlog_cli.cluster.record import PROGRAM
from quorumlog_cli.cluster.temporary import wait_until
from quorumlog_cli.demo.harness import Harness, Times, check, running_harness
from quorumlog_cli.demo.record import Column, Figure, Kind, Outcome, Recording, Span, count
from quorumlog_cli.demo.screen import Screen
from quorumlog_cli.history.rpc import Rpc

NODES = ("n1", "n2", "n3")
LEADER, LOST = 0, 2
WAIT_MS, HOLD_MS = 500, 2_000
POLL_INTERVAL_S = 0.1
CHANGE_TIMEOUT_S = 60.0
COLUMNS: tuple[Column, ...] = (
    ("writes: ok", "write", "acknowledged"),
    ("degraded", "write", "degraded"),
    ("unmet", "write", "unmet"),
    ("reads: ok", "read", "acknowledged"),
)
WRITES: tuple[Kind, ...] = ("write",)


@dataclass(slots=True)
class Phases:
    """The start time of each phase of the scenario."""

    set_s: float = 0.0
    lost_s: float = 0.0
    degrade_s: float = 0.0
    back_s: float = 0.0
    sync_s: float = 0.0


async def run_semisync(screen: Screen, times: Times) -> Recording:
    recording = Recording("semisync", "Semi-sync replication", NODES, columns=COLUMNS)
    subtitle = "every replica must have each write, and one is lost"
    async with running_harness(recording, screen, times, subtitle) as harness, _recording_policy(harness):
        await _scenario(harness)
    return recording


async def _scenario(harness: Harness) -> None:
    screen, clients, recording, times = harness.screen, harness.clients, harness.recording, harness.times
    phases = Phases()
    part_s = times.fault_s * 0.4
    await harness.move_leader(LEADER)
    screen.say(
        "n1 leads, and at each node clients write and read. A write is acknowledged only once a "
        "majority, two of the three, has it on disk."
    )
    clients.start()
    await harness.watch(times.before_s / 2)

    screen.say(
        "Now a semi-sync ack policy requires more: both other nodes must have each write, too. If that takes "
        f"longer than {WAIT_MS} ms, the client is told that its write is committed, but that the policy is "
        "not met.",
        command=f"quorumlog ack set --replicas 2 --on-timeout fail --wait-timeout {WAIT_MS}ms",
    )
    settings = ack_pb2.AckSettings(
        replicas=2, wait_timeout_ms=WAIT_MS, recover_hold_ms=HOLD_MS, on_timeout=ack_pb2.FAIL
    )
    await _set_policy(harness, settings)
    phases.set_s = clients.now_s()
    harness.mark("replicas 2, fail")
    await harness.watch(times.before_s / 2)

    screen.say("Now n3 is lost (kill -9). There is still a majority, but the policy cannot be met.")
    await harness.kill(LOST)
    phases.lost_s = clients.now_s()
    harness.mark("kill -9 n3", is_fault=True)
    await harness.watch(part_s)

    screen.say(
        "You can also choose to degrade: after a write has timed out, the cluster falls back to a majority. "
        "That change is recorded in the log, and every answer reports it.",
        command="quorumlog ack set --on-timeout degrade",
    )
    await _set_policy(harness, ack_pb2.AckSettings(on_timeout=ack_pb2.DEGRADE))
    phases.degrade_s = clients.now_s()
    harness.mark("degrade")
    await harness.watch(part_s)

    screen.say(f"n3 starts again. After {HOLD_MS / 1000:g} s the policy is enforced again.")
    phases.back_s = clients.now_s()
    harness.mark("n3 starts again")
    await harness.restart(LOST)
    await _wait_in_sync(harness)
    phases.sync_s = clients.now_s()
    await harness.watch(times.after_s / 2)
    await clients.wait_acknowledged(since_s=phases.sync_s)
    await harness.stop_clients()
    is_correct = await check(harness)
    recording.is_good = summarize(recording, screen, phases, is_correct=is_correct) and is_correct
    _explain(recording)


# --- the policy ---------------------------------------------------------------------------------------------


async def _set_policy(harness: Harness, settings: ack_pb2.AckSettings) -> None:
    async with Rpc(harness.members[LEADER].endpoint, timeout_s=CHANGE_TIMEOUT_S) as rpc:
        request = ack_pb2.AckSetRequest(settings=settings)
        await rpc.start("Ack/Set", request, ack_pb2.AckSetResponse.FromString, package="quorumlogpb")


async def _state(rpc: Rpc) -> str | None:
    """Return the policy's state according to the node, or None if the node does not respond."""
    try:
        request = ack_pb2.AckGetRequest()
        reply = await rpc.start("Ack/Get", request, ack_pb2.AckGetResponse.FromString, package="quorumlogpb")
    except grpc.aio.AioRpcError:
        return None
    return ack_pb2.AckState.Name(reply.state).lower()


async def _wait_in_sync(harness: Harness) -> None:
    async with Rpc(harness.members[LEADER].endpoint) as rpc:

        async def is_back() -> bool:
            return await _state(rpc) == "sync"

        await wait_until(is_back, "the policy is met for its hold time", HOLD_MS / 1000 + CHANGE_TIMEOUT_S)


@contextlib.asynccontextmanager
async def _recording_policy(harness: Harness) -> AsyncIterator[None]:
    task = asyncio.create_task(_poll_policy(harness))
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def _poll_policy(harness: Harness) -> None:
    policy, clients = harness.recording.policy, harness.clients
    async with Rpc(harness.members[LEADER].endpoint) as rpc:
        while True:
            state, at_s = await _state(rpc), clients.now_s()
            if policy:
                policy[-1] = policy[-1]._replace(end_s=at_s)
            if state and (not policy or policy[-1].text != state):
                policy.append(Span(at_s, at_s, state))
            await asyncio.sleep(POLL_INTERVAL_S)


# --- the results --------------------------------------------------------------------------------------------


def summarize(recording: Recording, screen: Screen, phases: Phases, *, is_correct: bool) -> bool:
    """Print the results, add them to the recording, and return whether every guarantee held."""
    answers = recording.answers
    under_fail, under_degrade = (phases.lost_s, phases.degrade_s), (phases.degrade_s, phases.back_s)

    def writes(outcome: Outcome, begun: tuple[float, float]) -> int:
        return count(answers, outcome, kinds=WRITES, begun=begun)

    # The totals cover the whole run, as the report's tables do: a write may begin just before its phase.
    unmet, degraded = count(answers, "unmet", kinds=WRITES), count(answers, "degraded", kinds=WRITES)
    wrong, silent = writes("acknowledged", under_fail), writes("acknowledged", under_degrade)
    synced = writes("acknowledged", (phases.sync_s, float("inf")))
    is_fail_reported = writes("unmet", under_fail) > 0 and wrong == 0
    screen.result(
        f"fail: {unmet:,} writes were committed, and answered with `policy unmet`; {wrong} without that "
        "error",
        is_good=is_fail_reported,
    )
    is_degrade_reported = writes("degraded", under_degrade) > 0 and silent == 0
    screen.result(
        f"degrade: {degraded:,} writes were acknowledged by the majority, and the answer said so; {silent} "
        "without that notice",
        is_good=is_degrade_reported,
    )
    screen.result(f"n3 is back: {synced:,} writes were acknowledged by all three again", is_good=synced > 0)
    recording.policy[:] = [span for span in recording.policy if span.begin_s <= recording.end_s]
    lost = "and nothing is lost" if is_correct else "and NOT every answer was correct: see below"
    silence = "No write was" if is_fail_reported and is_degrade_reported else "SOME writes were"
    recording.headline = (
        f"All three nodes had to have each write, and one node was killed. With `fail`, {unmet:,} writes "
        "returned the error `committed, ack policy unmet`. With `degrade`, the majority acknowledged "
        f"{degraded:,} writes, and each answer said so. {silence} silently acknowledged below the policy, "
        f"{lost}."
    )
    recording.figures += [
        Figure(f"{wrong + silent}", "writes acknowledged as if all three had them, while one was down"),
        Figure(f"{unmet:,}", "writes reported as committed but unmet, under `fail`"),
        Figure(f"{degraded:,}", "writes acknowledged as degraded, under `degrade`"),
        Figure(
            _median_latency(recording, phases.set_s, phases.lost_s),
            "median write latency with all three nodes, compared with "
            f"{_median_latency(recording, 0.0, phases.set_s)} with a majority",
        ),
    ]
    return is_fail_reported and is_degrade_reported and synced > 0


def _median_latency(recording: Recording, begin_s: float, end_s: float) -> str:
    """Return the median latency of the acknowledged writes that began in this period, with its unit."""
    waits_s = [
        answer.end_s - answer.begin_s
        for answer in recording.answers
        if answer.kind == "write" and answer.outcome == "acknowledged" and begin_s <= answer.begin_s < end_s
    ]
    return f"{statistics.median(waits_s) * 1000:.0f} ms" if waits_s else "-"


def _explain(recording: Recording) -> None:
    points = (
        (
            "Never less than a majority",
            "A write always needs a majority that has it on disk. The policy can require more. If it "
            "is not met, the write is still on a majority, which is more than one machine.",
        ),
        (
            "Every client is told",
            "Each answer says how many members have the write, and the state of the policy. Under "
            "`fail` it is a distinct error, with a code that clients do not retry (ABORTED), "
            "because the write is committed.",
        ),
        (
            "The state is in the log",
            "Each change between sync, degraded and recovering is an entry that a majority has. So "
            "a new leader knows the state, and a leader without a majority cannot change it. A "
            "replica that comes and goes does not make it flap, because the policy must be met for "
            "a while first.",
        ),
        (
            "What MySQL does",
            "Its semi-synchronous replication only degrades. After rpl_semi_sync_source_timeout (10 "
            "seconds by default) the source continues asynchronously. Clients are told that their "
            "writes succeeded, although from then on a write may exist on one machine only, and be "
            "lost with it.",
        ),
    )
    commands = (
        (f"{PROGRAM} start 3", "starts a three-node cluster"),
        (
            f"{PROGRAM} ctl ack set --replicas 2 --wait-timeout 500ms",
            "both others must have each write",
        ),
        (f"{PROGRAM} kill 3", "kills one replica"),
        (f"{PROGRAM} ctl put key value", "committed, ack policy unmet: exit status 7"),
        (f"{PROGRAM} ctl ack set --on-timeout degrade", "falls back to a majority, and reports that"),
        (f"{PROGRAM} ctl ack show", "the policy, its state, and each member's progress"),
    )
    recording.explain(points, commands)

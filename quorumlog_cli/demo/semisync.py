"""`demo semisync`: kills a replica that the ack policy requires, and compares `fail` with `degrade`."""

import asyncio
import contextlib
import statistics
from collections.abc import AsyncIterator
from dataclasses import dataclass

import grpc.aio

from kvstore.pb import ack_pb2
from quorumlog_cli.cluster.record import PROGRAM
from quorumlog_cli.cluster.temporary import wait_until
from quorumlog_cli.console.hints import program
from quorumlog_cli.demo.harness import Harness, Times, check, running_harness
from quorumlog_cli.demo.record import Column, Figure, Kind, Outcome, Recording, Span, count
from quorumlog_cli.demo.screen import Screen
from quorumlog_cli.history.rpc import Rpc

NODES = ("n1", "n2", "n3")
LEADER, VICTIM = 0, 2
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

    policy_set_s: float = 0.0
    killed_s: float = 0.0
    degrade_s: float = 0.0
    restarted_s: float = 0.0
    in_sync_s: float = 0.0


async def run_semisync(screen: Screen, times: Times) -> Recording:
    recording = Recording("semisync", "Semi-sync replication", NODES, columns=COLUMNS)
    subtitle = "every replica must acknowledge each write, and one is killed"
    async with running_harness(recording, screen, times, subtitle) as harness, _recording_policy(harness):
        await _scenario(harness)
    return recording


async def _scenario(harness: Harness) -> None:
    screen, clients, recording, times = harness.screen, harness.clients, harness.recording, harness.times
    phases = Phases()
    phase_s = times.fault_s * 0.4
    await harness.move_leader(LEADER)
    screen.say(
        "n1 is the leader, and clients are reading and writing on every node. A write is acknowledged once "
        "a majority (two of the three nodes) has written it to disk."
    )
    clients.start()
    await harness.watch(times.before_s / 2)

    screen.say(
        "Now a semi-sync ack policy also requires both followers to acknowledge each write. If that takes "
        f"longer than {WAIT_MS} ms, the client is told that the write committed but the policy was not met.",
        command=f"{program()} ack set --replicas 2 --on-timeout fail --wait-timeout {WAIT_MS}ms",
    )
    settings = ack_pb2.AckSettings(
        replicas=2, wait_timeout_ms=WAIT_MS, recover_hold_ms=HOLD_MS, on_timeout=ack_pb2.FAIL
    )
    await _set_policy(harness, settings)
    phases.policy_set_s = clients.now_s()
    harness.mark("replicas 2, fail")
    await harness.watch(times.before_s / 2)

    screen.say("Now n3 is killed (kill -9). A majority remains, but the policy cannot be met.")
    await harness.kill(VICTIM)
    phases.killed_s = clients.now_s()
    harness.mark("kill -9 n3", is_fault=True)
    await harness.watch(phase_s)

    screen.say(
        "The alternative is to degrade: once a write times out, the cluster falls back to a majority. "
        "That change is recorded in the log, and every response reports it.",
        command=f"{program()} ack set --on-timeout degrade",
    )
    await _set_policy(harness, ack_pb2.AckSettings(on_timeout=ack_pb2.DEGRADE))
    phases.degrade_s = clients.now_s()
    harness.mark("degrade")
    await harness.watch(phase_s)

    screen.say(f"n3 restarts. After {HOLD_MS / 1000:g} s the policy is enforced again.")
    phases.restarted_s = clients.now_s()
    harness.mark("n3 restarts")
    await harness.restart(VICTIM)
    await _wait_in_sync(harness)
    phases.in_sync_s = clients.now_s()
    await harness.watch(times.after_s / 2)
    await clients.wait_acknowledged(since_s=phases.in_sync_s)
    await harness.stop_clients()
    is_correct = await check(harness)
    recording.passed = summarize(recording, screen, phases, is_correct=is_correct) and is_correct
    _explain(recording)


# --- the policy ---------------------------------------------------------------------------------------------


async def _set_policy(harness: Harness, settings: ack_pb2.AckSettings) -> None:
    async with Rpc(harness.members[LEADER].endpoint, timeout_s=CHANGE_TIMEOUT_S) as rpc:
        request = ack_pb2.AckSetRequest(settings=settings)
        await rpc.start("Ack/Set", request, ack_pb2.AckSetResponse.FromString, package="quorumlogpb")


async def _state(rpc: Rpc) -> str | None:
    """Return the policy state that the node reports, or None if it does not respond."""
    try:
        request = ack_pb2.AckGetRequest()
        reply = await rpc.start("Ack/Get", request, ack_pb2.AckGetResponse.FromString, package="quorumlogpb")
    except grpc.aio.AioRpcError:
        return None
    return ack_pb2.AckState.Name(reply.state).lower()


async def _wait_in_sync(harness: Harness) -> None:
    async with Rpc(harness.members[LEADER].endpoint) as rpc:

        async def is_in_sync() -> bool:
            return await _state(rpc) == "sync"

        await wait_until(is_in_sync, "the policy is met for its hold time", HOLD_MS / 1000 + CHANGE_TIMEOUT_S)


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
    calls = recording.answers
    under_fail, under_degrade = (phases.killed_s, phases.degrade_s), (phases.degrade_s, phases.restarted_s)

    def writes(outcome: Outcome, begun: tuple[float, float]) -> int:
        return count(calls, outcome, kinds=WRITES, begun=begun)

    # The totals cover the whole run, as the report's tables do: a write may begin just before its phase.
    unmet, degraded = count(calls, "unmet", kinds=WRITES), count(calls, "degraded", kinds=WRITES)
    missing_errors = writes("acknowledged", under_fail)
    missing_flags = writes("acknowledged", under_degrade)
    synced = writes("acknowledged", (phases.in_sync_s, float("inf")))
    is_fail_reported = writes("unmet", under_fail) > 0 and missing_errors == 0
    screen.result(
        f"with `--on-timeout fail`, {unmet:,} writes were stored without n3, and their clients got an error "
        f"that says so. Clients that were not told: {missing_errors}",
        passed=is_fail_reported,
    )
    is_degrade_reported = writes("degraded", under_degrade) > 0 and missing_flags == 0
    screen.result(
        f"with `--on-timeout degrade`, {degraded:,} writes succeeded without n3, and their responses say so. "
        f"Clients that were not told: {missing_flags}",
        passed=is_degrade_reported,
    )
    screen.result(f"n3 is back: {synced:,} writes were acknowledged by all three nodes", passed=synced > 0)
    recording.policy[:] = [span for span in recording.policy if span.begin_s <= recording.end_s]
    verdict = "and nothing was lost" if is_correct else "and some responses were INCORRECT: see below"
    how_many = "No write was" if is_fail_reported and is_degrade_reported else "SOME writes were"
    recording.headline = (
        f"The policy required all three nodes, and one was killed. With `fail`, {unmet:,} writes returned "
        "the error `committed, ack policy unmet`. With `degrade`, a majority acknowledged "
        f"{degraded:,} writes, each flagged as degraded. {how_many} silently acknowledged with too few "
        f"replicas, {verdict}."
    )
    recording.figures += [
        Figure(f"{missing_errors + missing_flags}", "writes wrongly reported as fully replicated"),
        Figure(f"{unmet:,}", "writes that committed with the policy unmet, under `fail`"),
        Figure(f"{degraded:,}", "writes acknowledged as degraded, under `degrade`"),
        Figure(
            _median_latency(recording, phases.policy_set_s, phases.killed_s),
            "median write latency with all three nodes, compared with "
            f"{_median_latency(recording, 0.0, phases.policy_set_s)} with a majority",
        ),
    ]
    return is_fail_reported and is_degrade_reported and synced > 0


def _median_latency(recording: Recording, begin_s: float, end_s: float) -> str:
    """Return the median latency of the acknowledged writes that began in this period, with its unit."""
    latencies_s = [
        call.end_s - call.begin_s
        for call in recording.answers
        if call.kind == "write" and call.outcome == "acknowledged" and begin_s <= call.begin_s < end_s
    ]
    return f"{statistics.median(latencies_s) * 1000:.0f} ms" if latencies_s else "-"


def _explain(recording: Recording) -> None:
    points = (
        (
            "Never less than a majority",
            "A write commits only once a majority has written it to disk. The policy can require more, but "
            "even when it is not met, the write is stored on more than one machine.",
        ),
        (
            "Every client is told",
            "Each response reports the policy state and how many members have stored the write. Under "
            "`fail`, an unmet policy is a distinct error. Its code (ABORTED) is one that clients do not "
            "retry, because the write has committed.",
        ),
        (
            "The state is in the log",
            "Each transition between sync, degraded and recovering is a committed log entry. A new leader "
            "therefore knows the state, and a leader without a majority cannot change it. An unstable "
            "replica does not make the state flap: the policy must be met for a hold time before it is "
            "enforced again.",
        ),
        (
            "What MySQL does",
            "Its semi-synchronous replication can only degrade. After rpl_semi_sync_source_timeout (10 "
            "seconds by default) the source continues asynchronously. Clients are told that their "
            "writes succeeded, although from then on a write may exist on one machine only, and be "
            "lost with it.",
        ),
    )
    commands = (
        (f"{PROGRAM} start 3", "starts a three-node cluster"),
        (
            f"{PROGRAM} ctl ack set --replicas 2 --wait-timeout 500ms",
            "requires both followers to acknowledge each write",
        ),
        (f"{PROGRAM} kill 3", "kills one replica"),
        (f"{PROGRAM} ctl put key value", "fails with 'committed, ack policy unmet' (exit status 7)"),
        (f"{PROGRAM} ctl ack set --on-timeout degrade", "falls back to a majority, and tells clients"),
        (f"{PROGRAM} ctl ack show", "shows the policy, its state, and each member's progress"),
    )
    recording.explain(points, commands)

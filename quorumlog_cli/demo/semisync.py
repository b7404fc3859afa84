"""An ack policy asks for more than a majority, and a replica is lost: first with `fail`, then with
`degrade`."""

from __future__ import annotations

import asyncio
import contextlib
import statistics
from collections.abc import AsyncIterator
from dataclasses import dataclass

import grpc.aio

from kvstore.pb import ack_pb2
from quorumlog_cli.cluster.settings import PROGRAM
from quorumlog_cli.demo.nodes import wait_until
from quorumlog_cli.demo.record import Column, Figure, Kind, Outcome, Recording, Section, Span, by_hand, count
from quorumlog_cli.demo.screen import Screen
from quorumlog_cli.demo.stage import Stage, Times, check, staged
from quorumlog_cli.history.rpc import Rpc

NODES = ("n1", "n2", "n3")
LEADER, LOST = 0, 2
TITLE = "More than a majority"
WAIT_MS, HOLD_MS = 500, 2_000
LOOK_EVERY_S = 0.1
CHANGE_TIMEOUT_S = 60.0
COLUMNS: tuple[Column, ...] = (
    ("writes: ok", "write", "acknowledged"),
    ("degraded", "write", "degraded"),
    ("unmet", "write", "unmet"),
    ("reads: ok", "read", "acknowledged"),
)
WRITES: tuple[Kind, ...] = ("write",)


@dataclass(slots=True)
class _Seen:
    """When each part of the story began."""

    set_s: float = 0.0
    lost_s: float = 0.0
    degrade_s: float = 0.0
    back_s: float = 0.0
    sync_s: float = 0.0


async def tell_semisync(screen: Screen, times: Times) -> Recording:
    recording = Recording("semisync", TITLE, NODES, columns=COLUMNS)
    screen.title(f"{TITLE}: every replica must have each write, and one is lost")
    screen.say("Starting three nodes on this machine, on free ports, in a temporary directory ...")
    async with staged(recording, screen, times) as stage, _watched(stage):
        await _story(stage)
    return recording


async def _story(stage: Stage) -> None:
    screen, clients, recording, times = stage.screen, stage.clients, stage.recording, stage.times
    seen = _Seen()
    part_s = times.fault_s * 0.4
    await stage.move_leader(LEADER)
    screen.say(
        "n1 leads, and at each node clients write and read. A write is always acknowledged only when a "
        "majority, two of the three, has it on disk."
    )
    clients.start()
    await stage.watch(times.before_s / 2)

    screen.say(
        "Now the policy asks for more: both other nodes must have each write, too. If that takes longer than "
        f"{WAIT_MS} ms, the client is told that its write is committed, but that the policy is not met.",
        command=f"quorumlog ack set --replicas 2 --on-timeout fail --wait-timeout {WAIT_MS}ms",
    )
    settings = ack_pb2.AckSettings(
        replicas=2, wait_timeout_ms=WAIT_MS, recover_hold_ms=HOLD_MS, on_timeout=ack_pb2.FAIL
    )
    await _set(stage, settings)
    seen.set_s = clients.now_s()
    stage.mark("replicas 2, fail")
    await stage.watch(times.before_s / 2)

    screen.say("Now n3 is lost (kill -9). There is still a majority, but the policy cannot be met.")
    stage.kill(LOST)
    seen.lost_s = clients.now_s()
    stage.mark("kill -9 n3", is_fault=True)
    await stage.watch(part_s)

    screen.say(
        "You can also choose to go on: after a write has waited in vain, the cluster accepts a majority. "
        "That change is an entry of the log, and every answer mentions it.",
        command="quorumlog ack set --on-timeout degrade",
    )
    await _set(stage, ack_pb2.AckSettings(on_timeout=ack_pb2.DEGRADE))
    seen.degrade_s = clients.now_s()
    stage.mark("degrade")
    await stage.watch(part_s)

    screen.say(f"n3 starts again. After {HOLD_MS / 1000:g} s the policy is in force again.")
    seen.back_s = clients.now_s()
    stage.mark("n3 starts again")
    await stage.restart(LOST)
    await _wait_in_sync(stage)
    seen.sync_s = clients.now_s()
    await stage.watch(times.after_s / 2)
    await clients.wait_acknowledged(since_s=seen.sync_s)
    await clients.stop()
    recording.end_s = clients.now_s()

    screen.say("The clients have stopped. Now every answer is checked.")
    is_right = await check(stage)
    recording.is_good = _tell(stage, seen, is_right=is_right) and is_right
    _learn(recording)


# --- the policy ---------------------------------------------------------------------------------------------


async def _set(stage: Stage, settings: ack_pb2.AckSettings) -> None:
    async with Rpc(stage.cluster.members[LEADER].endpoint, timeout_s=CHANGE_TIMEOUT_S) as rpc:
        request = ack_pb2.AckSetRequest(settings=settings)
        await rpc.start("Ack/Set", request, ack_pb2.AckSetResponse.FromString, package="quorumlogpb")


async def _state(rpc: Rpc) -> str:
    """Return the state of the policy as the node knows it; "" if it does not answer."""
    try:
        request = ack_pb2.AckGetRequest()
        reply = await rpc.start("Ack/Get", request, ack_pb2.AckGetResponse.FromString, package="quorumlogpb")
    except grpc.aio.AioRpcError:
        return ""
    return ack_pb2.AckState.Name(reply.state).lower()


async def _wait_in_sync(stage: Stage) -> None:
    async with Rpc(stage.cluster.members[LEADER].endpoint) as rpc:

        async def is_back() -> bool:
            return await _state(rpc) == "sync"

        await wait_until(is_back, "the policy is met for its hold time", HOLD_MS / 1000 + CHANGE_TIMEOUT_S)


@contextlib.asynccontextmanager
async def _watched(stage: Stage) -> AsyncIterator[None]:
    """Record the states of the policy while the body runs."""
    task = asyncio.create_task(_watch(stage))
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def _watch(stage: Stage) -> None:
    policy, clients = stage.recording.policy, stage.clients
    async with Rpc(stage.cluster.members[LEADER].endpoint) as rpc:
        while True:
            state, at_s = await _state(rpc), clients.now_s()
            if policy:
                policy[-1] = policy[-1]._replace(end_s=at_s)
            if state and (not policy or policy[-1].text != state):
                policy.append(Span(at_s, at_s, state))
            await asyncio.sleep(LOOK_EVERY_S)


# --- what is told of it -------------------------------------------------------------------------------------


def _tell(stage: Stage, seen: _Seen, *, is_right: bool) -> bool:
    """Say what the clients were told, and return whether it was as promised."""
    recording, screen = stage.recording, stage.screen
    answers = recording.answers
    under_fail, under_degrade = (seen.lost_s, seen.degrade_s), (seen.degrade_s, seen.back_s)

    def writes(outcome: Outcome, begun: tuple[float, float]) -> int:
        return count(answers, outcome, kinds=WRITES, begun=begun)

    unmet, wrong = writes("unmet", under_fail), writes("acknowledged", under_fail)
    less, silent = writes("degraded", under_degrade), writes("acknowledged", under_degrade)
    again = writes("acknowledged", (seen.sync_s, float("inf")))
    is_told = unmet > 0 and wrong == 0
    screen.result(
        f"fail: {unmet} writes were committed, and answered with `policy unmet`; {wrong} without",
        is_good=is_told,
    )
    is_shown = less > 0 and silent == 0
    screen.result(
        f"degrade: {less:,} writes were acknowledged by the majority, and the answer said so; {silent} "
        "without",
        is_good=is_shown,
    )
    screen.result(f"n3 is back: {again:,} writes were acknowledged by all three again", is_good=again > 0)
    recording.policy[:] = [span for span in recording.policy if span.begin_s <= recording.end_s]
    lost = "and nothing is lost" if is_right else "and NOT every answer was true: see below"
    silence = "None" if is_told and is_shown else "BUT NOT NONE"
    recording.headline = (
        f"All three nodes had to have each write, and one was lost. With `fail`, {unmet} writes were "
        f"answered with: committed, policy unmet. With `degrade`, the majority acknowledged {less:,} "
        f"writes, and each answer said so. {silence} was acknowledged without a word, {lost}."
    )
    recording.figures += [
        Figure(f"{wrong + silent}", "writes acknowledged as if all three had them, while one was gone"),
        Figure(f"{unmet}", "answered under `fail` as committed, with the policy unmet"),
        Figure(f"{less:,}", "acknowledged under `degrade`, with the state in the answer"),
        Figure(_cost(recording, seen), "median time of a write: by a majority, and by all three"),
    ]
    return is_told and is_shown and again > 0


def _cost(recording: Recording, seen: _Seen) -> str:
    def median_ms(begin_s: float, end_s: float) -> str:
        waits_s = [
            answer.end_s - answer.begin_s
            for answer in recording.answers
            if answer.kind == "write"
            and answer.outcome == "acknowledged"
            and begin_s <= answer.begin_s < end_s
        ]
        return f"{statistics.median(waits_s) * 1000:.0f}" if waits_s else "-"

    return f"{median_ms(0.0, seen.set_s)}, {median_ms(seen.set_s, seen.lost_s)} ms"


def _learn(recording: Recording) -> None:
    recording.sections.insert(
        0,
        Section(
            "What this shows",
            points=(
                (
                    "Only ever more",
                    "A write always needs a majority that has it on disk. The policy may ask for more. If "
                    "it cannot get that, the majority remains, which is still more than one machine.",
                ),
                (
                    "Every client is told",
                    "Each answer says how many members have the write, and the state of the policy. Under "
                    "`fail` it is an error of its own, with a code that clients do not repeat (ABORTED), "
                    "because the write is done.",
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
            ),
        ),
    )
    recording.sections.append(
        by_hand(
            recording.name,
            (f"{PROGRAM} start 3", "a cluster of three"),
            (
                f"{PROGRAM} ctl ack set --replicas 2 --wait-timeout 500ms",
                "both others must have each write",
            ),
            (f"{PROGRAM} kill 3", "one is lost"),
            (f"{PROGRAM} ctl put key value", "committed, ack policy unmet: exit status 7"),
            (f"{PROGRAM} ctl ack set --on-timeout degrade", "go on with a majority, and say so"),
            (f"{PROGRAM} ctl ack show", "the policy, its state, and who has what"),
        )
    )

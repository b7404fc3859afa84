"""The harness of a demo: starts and stops its cluster, and checks the history of its clients.

The nodes use free ports and a temporary directory, so they do not affect a `quorumlog cluster`. They never
outlive the demo: the kernel kills them if this process dies.
"""

import asyncio
import contextlib
import os
import platform
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime

import grpc.aio

from kvstore.checking.history import Mark, Put, Range
from kvstore.checking.linearizability import check_linearizable
from kvstore.checking.revision_checker import Undecided, Violation, check_revisions, missing_revisions
from kvstore.client import prefix_range
from kvstore.pb import rpc_pb2
from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.temporary import wait_until
from quorumlog_cli.demo.clients import KEY_PREFIX, KEYS, Clients, is_reported_applied
from quorumlog_cli.demo.other_writers import add_other_writers
from quorumlog_cli.demo.record import Absence, Cut, Moment, Recording, Section, Table
from quorumlog_cli.demo.screen import Screen
from quorumlog_cli.history.rpc import Rpc, read_past_changes
from quorumlog_cli.testing import LocalCluster

CHECK_TIMEOUT_S = 10.0
VIOLATIONS_SHOWN = 3
LARGE_LOG_FLAGS = (f"--log-bytes-max={512 << 20}", f"--log-segment-bytes={64 << 20}")
"""The server's largest default log size, so that nodes in the demos catch up from the log."""


@dataclass(frozen=True, slots=True)
class Times:
    """How long the phases of a scenario last, in seconds."""

    before_s: float = 4.0
    fault_s: float = 10.0
    after_s: float = 4.0
    deadline_s: float = 2.0
    """The timeout of each client call."""


SHORT = Times(before_s=0.6, fault_s=3.5, after_s=1.0, deadline_s=0.8)
"""Shortened phases, for tests."""


@dataclass(slots=True)
class Harness:
    """Everything that a scenario needs: the cluster, its clients, the screen and the recording."""

    cluster: LocalCluster
    members: Sequence[Node]
    """The nodes without their proxies, which would add to the latencies that a demo reports."""
    clients: Clients
    recording: Recording
    screen: Screen
    times: Times
    cut: Cut | None = None
    killed_at_s: dict[str, float] = field(default_factory=dict)
    """The time at which each currently dead node was killed."""

    def name(self, index: int) -> str:
        return self.members[index].name

    def mark(self, text: str, *, is_fault: bool = False) -> None:
        """Mark the current moment in both the report's timeline and the history."""
        self.recording.moments.append(Moment(self.clients.now_s(), text, is_fault))
        self.recording.history.marks.append(Mark(time.monotonic_ns(), text))

    async def watch(self, seconds: float) -> None:
        """Let the clients run for `seconds` while showing the live table."""
        async with self.screen.live(self.recording, self.clients.now_s()):
            await asyncio.sleep(seconds)
        self.clients.raise_if_failed()
        self.screen.show(self.recording, self.clients.now_s())

    async def stop_clients(self) -> None:
        await self.clients.stop()
        self.recording.end_s = self.clients.now_s()
        self.screen.say("The clients have stopped. Checking every response ...")

    def begin_cut(self, *sides: Sequence[int]) -> None:
        names = tuple(tuple(self.name(index) for index in side) for side in sides)
        self.cut = Cut(self.clients.now_s(), 0.0, names)

    def end_cut(self) -> None:
        assert self.cut is not None
        self.recording.cuts.append(self.cut._replace(end_s=self.clients.now_s()))
        self.cut = None

    async def kill(self, index: int) -> None:
        self.killed_at_s[self.name(index)] = self.clients.now_s()
        await asyncio.to_thread(self.cluster.kill, self.cluster.nodes[index])

    async def restart(self, index: int) -> None:
        """Restart the killed node, and wait until it is serving."""
        await asyncio.to_thread(self.cluster.recover)
        name = self.name(index)
        self.recording.absences.append(Absence(self.killed_at_s.pop(name), self.clients.now_s(), name))

    async def move_leader(self, target: int) -> None:
        """Hand leadership over to `target`, so that the scenario always involves the same node."""
        await asyncio.to_thread(self.cluster.move_leader, self.cluster.nodes[target])

    async def partition(self, *sides: Sequence[int]) -> None:
        groups = [[self.cluster.nodes[index] for index in side] for side in sides]
        await asyncio.to_thread(self.cluster.partition, *groups)

    async def heal(self) -> None:
        await asyncio.to_thread(self.cluster.heal)


@contextlib.asynccontextmanager
async def running_harness(
    recording: Recording, screen: Screen, times: Times, subtitle: str
) -> AsyncIterator[Harness]:
    """Announce the demo, start its cluster, and always stop the cluster on exit."""
    size = {3: "three", 5: "five"}[len(recording.nodes)]
    screen.title(f"{recording.title}: {subtitle}")
    screen.say(f"Starting {size} nodes on this machine, on free ports, in a temporary directory ...")
    async with LocalCluster(len(recording.nodes), flags=LARGE_LOG_FLAGS) as cluster:
        members = [node.direct for node in cluster.nodes]
        clients = Clients(members, recording, deadline_s=times.deadline_s)
        recording.conditions = conditions()
        try:
            yield Harness(cluster, members, clients, recording, screen, times)
        finally:
            await clients.abandon()


def conditions() -> str:
    """Return the conditions under which the figures were measured. They do not identify the machine."""
    date = datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC")
    return (
        f"{date}; Python {platform.python_version()}, {platform.system()} {platform.release()}, "
        f"{os.process_cpu_count()} CPU(s); all nodes and clients share them."
    )


async def check(harness: Harness) -> bool:
    """Check the clients' history, and compare the nodes, which must all be running. Add a report section for
    each check. Return whether both checks passed."""
    are_equal = await _check_equality(harness)
    is_correct = await _check_history(harness)
    return are_equal and is_correct


async def _final_read(harness: Harness) -> int:
    """Read the keys of the clients as an additional client. Return the revision."""
    async with Rpc(harness.members[0].endpoint) as rpc:
        process = harness.clients.new_process()
        harness.clients.deadline_s = CHECK_TIMEOUT_S
        operation = await harness.clients.call(rpc, 0, process, Range(*prefix_range(KEY_PREFIX)))
    if operation.outcome != "ok":
        raise ClusterError(f"the last read failed: {operation.error}")
    return operation.revision


async def _check_equality(harness: Harness) -> bool:
    """Compare the hashes of all nodes at one revision."""
    revision = await _final_read(harness)
    rows = []
    for member in harness.members:
        async with Rpc(member.endpoint, timeout_s=CHECK_TIMEOUT_S) as rpc:

            async def has_caught_up(rpc: Rpc = rpc) -> bool:
                try:
                    reply = await rpc.range(rpc_pb2.RangeRequest(key=b"key-00", serializable=True))
                except grpc.aio.AioRpcError:
                    return False
                return reply.header.revision >= revision

            await wait_until(has_caught_up, f"{member.name} has reached revision {revision}", CHECK_TIMEOUT_S)
            rows.append((member.name, f"{(await rpc.hash_kv(revision)).hash:08x}"))
    is_equal = len({hashed for _, hashed in rows}) == 1
    summary = "all nodes have the same data" if is_equal else "the nodes DIFFER"
    harness.screen.result(f"{summary} (compared by a hash of everything they store)", passed=is_equal)
    harness.recording.sections.append(
        Section(
            "Do all nodes have the same data?",
            (
                f"{'Yes' if is_equal else 'NO'}. Each node was asked for a hash of everything it stores, "
                f"with its history, as of revision {revision:,} (etcd's HashKV).",
            ),
            table=Table(("node", "hash"), tuple(rows)),
        )
    )
    return is_equal


async def _check_history(harness: Harness) -> bool:
    history = harness.clients.history
    calls = len(history.operations)
    await add_other_writers(harness.clients, harness.members[0].endpoint, CHECK_TIMEOUT_S)
    async with Rpc(harness.members[0].endpoint) as rpc:
        records = await read_past_changes(rpc, missing_revisions(history.operations))
    try:
        # In a thread: the search is slow, and Ctrl-C must still work.
        violations = await asyncio.to_thread(
            lambda: (
                check_revisions(history.operations, records=records) + check_linearizable(history.operations)
            )
        )
    except Undecided as error:
        violations = [Violation("undecided", str(error))]
    stored_values = {value for changed in records.values() for value in changed.values()}
    # A write whose error named its revision is recorded as successful, so the checker has verified it.
    ambiguous_writes = [
        (op, op.outcome == "ok" or op.request.value in stored_values)
        for op in history.operations
        if isinstance(op.request, Put) and (op.outcome == "info" or is_reported_applied(op))
    ]
    unmet = [is_present for op, is_present in ambiguous_writes if is_reported_applied(op)]
    unknown = [is_present for op, is_present in ambiguous_writes if not is_reported_applied(op)]
    if not all(unmet):
        violations.append(Violation("told-and-missing", "a write reported as committed is missing"))
    is_correct = not violations
    paragraphs: tuple[str, ...] = (
        f"{calls:,} calls on {KEYS} keys were recorded with their times, and checked "
        "afterwards. They are linearizable: there is an order of all calls consistent with their timing "
        "and with every answer. No acknowledged write is missing, and no refused one took effect.",
    )
    paragraphs += describe_failed_writes(unmet=unmet, unknown=unknown)
    if others := len(history.operations) - calls:
        paragraphs += (
            f"Transfers and orders made {others:,} more changes, to other keys. The history file has them "
            "under the node name `other`, as the store recorded them.",
        )
    if violations:
        paragraphs = tuple(str(violation) for violation in violations[:VIOLATIONS_SHOWN])
    summary = "every answer was correct (linearizable), and no acknowledged write is lost"
    summary = summary if is_correct else f"the history is WRONG: {violations[0].kind}"
    harness.screen.result(f"{summary} ({calls:,} calls checked)", passed=is_correct)
    harness.recording.sections.append(Section("Was every answer correct?", paragraphs))
    return is_correct


def describe_failed_writes(*, unmet: Sequence[bool], unknown: Sequence[bool]) -> tuple[str, ...]:
    """Return a paragraph about each kind of write that failed but may have been applied. Each list item is
    True if that write was applied."""
    paragraphs = []
    if unmet:
        paragraphs.append(
            f"{len(unmet):,} writes failed with `committed, ack policy unmet`, and {sum(unmet):,} of them "
            "are in the store."
        )
    if unknown:
        paragraphs.append(
            f"{len(unknown):,} writes had an outcome that their clients could not know, and {sum(unknown):,} "
            "of them turned out to be applied. Either result is correct for such a write."
        )
    return tuple(paragraphs)

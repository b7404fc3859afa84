"""`demo failover`: kills the leader under load, measures the outage, and checks that no write is lost."""

from quorumlog_cli.cluster.record import PROGRAM
from quorumlog_cli.demo.harness import Harness, Times, check, running_harness
from quorumlog_cli.demo.record import (
    Figure,
    Recording,
    Span,
    acknowledged_s,
    count,
    leaderships,
    longest_gap,
)
from quorumlog_cli.demo.screen import Screen

NODES = ("n1", "n2", "n3")
LEADER = 0
SETTLE_TIME_S = 1.0


async def run_failover(screen: Screen, times: Times) -> Recording:
    recording = Recording("failover", "The leader is killed", NODES)
    subtitle = "three nodes, one is lost"
    async with running_harness(recording, screen, times, subtitle) as harness:
        await _scenario(harness)
    return recording


async def _scenario(harness: Harness) -> None:
    screen, clients, recording, times = harness.screen, harness.clients, harness.recording, harness.times
    await harness.move_leader(LEADER)
    screen.say(
        f"{harness.name(LEADER)} leads. At each node there are three clients: one writes, one reads "
        "(linearizable: never stale), and one reads that node's own data (serializable: may be stale). A "
        "write is acknowledged when two of the three nodes have it on disk."
    )
    clients.start()
    await harness.watch(times.before_s)

    screen.say(f"Now {harness.name(LEADER)} is killed (kill -9). It gets no chance to notify its peers.")
    killed_s = clients.now_s()
    harness.mark(f"kill -9 {harness.name(LEADER)}", is_fault=True)
    await harness.kill(LEADER)
    await harness.watch(times.fault_s * 0.6)

    screen.say(
        f"The other two continue without it. Now {harness.name(LEADER)} starts again, with its old disk."
    )
    harness.mark(f"{harness.name(LEADER)} starts again")
    await harness.restart(LEADER)
    harness.mark(f"{harness.name(LEADER)} serves")
    await harness.watch(times.after_s)
    await harness.stop_clients()
    recording.passed = await check(harness)
    _summarize(harness, killed_s)
    _explain(recording)


def _summarize(harness: Harness, killed_s: float) -> None:
    recording = harness.recording
    dead = harness.name(LEADER)
    alive = [node for node in recording.nodes if node != dead]
    (absence,) = recording.absences
    successor = next((period for period in leaderships(recording.samples) if period.begin_s > killed_s), None)
    # Stop shortly after the election, so that a later, unrelated stall is not counted.
    until_s = absence.end_s if successor is None else min(absence.end_s, successor.begin_s + SETTLE_TIME_S)
    gap = longest_gap(acknowledged_s(recording.answers, alive), killed_s, until_s)
    gap_s = gap[1] - gap[0]
    recording.spans.append(Span(*gap, f"no write acknowledged: {gap_s:.2f} s"))
    took_over = "no new leader was observed" if successor is None else f"{successor.node} took over"
    term = "" if successor is None else f" in term {successor.term}"
    harness.screen.result(
        f"{took_over}{term}; no write was acknowledged for {gap_s:.2f} s", passed=successor is not None
    )
    acknowledged = count(recording.answers, "acknowledged", kinds=["write"])
    unknown = count(recording.answers, "unknown")
    kept = "every one is still there" if recording.passed else "NOT every answer was correct: see below"
    recording.headline = (
        f"The leader of three nodes was killed while clients wrote. {took_over}{term}; for {gap_s:.2f} "
        f"seconds no write was acknowledged. In all, {acknowledged:,} writes were acknowledged, and {kept}."
    )
    recording.figures += [
        Figure(f"{gap_s:.2f} s", "without an acknowledged write, as seen by the other nodes' clients"),
        Figure(f"{acknowledged:,}", "writes acknowledged"),
        Figure("0" if recording.passed else "NOT 0?", "of them lost, according to the history check"),
        Figure(f"{unknown:,}", "writes in flight at the kill, whose outcome their clients could not know"),
    ]


def _explain(recording: Recording) -> None:
    points = (
        (
            "Nothing is lost",
            "A majority has every acknowledged write on disk. Every later "
            "leader is also elected by a majority, and two majorities always share a node.",
        ),
        (
            "No wait for the election timeout",
            "The election timeout is 1 to 2 seconds, as in etcd. But the port of a dead process "
            "refuses connections. The others notice that at once, and elect another leader. A "
            "machine that loses power stays silent, so in that case they wait for the timeout.",
        ),
        (
            "Compared with etcd",
            "etcd 3.5.1 waits for its timeout in both cases. The benchmarks measure both the same way.",
        ),
        (
            "The old leader comes back",
            "It restarts with its old disk, as a follower. The tail of its log, which was never "
            "acknowledged, is replaced if the others have moved on without it. In MySQL's "
            "semi-synchronous replication you have to discard such a source: when it starts, it "
            "commits transactions that nobody acknowledged.",
        ),
    )
    commands = (
        (f"{PROGRAM} start 3", "starts a three-node cluster"),
        (f"{PROGRAM} status", "shows the leader"),
        (f"{PROGRAM} kill 1", "kills node 1 with SIGKILL"),
        (f"{PROGRAM} ctl put key value", "writes to any available node"),
        (f"{PROGRAM} start", "restarts the stopped node"),
    )
    recording.explain(points, commands)

"""`demo partition`: splits five nodes into two and three, with the leader in the minority.

Clients write and read at every node. Meanwhile `bank` moves money, and `orders` has sagas under way.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby

from kvstore.client import ClientError
from kvstore.pb import rpc_pb2
from quorumlog import TransactionError
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.record import PROGRAM
from quorumlog_cli.cluster.temporary import wait_until
from quorumlog_cli.demo.bank import Bank
from quorumlog_cli.demo.harness import Harness, Times, check, running_harness
from quorumlog_cli.demo.orders import Orders
from quorumlog_cli.demo.record import (
    CallRecord,
    Claim,
    Figure,
    Recording,
    Section,
    Span,
    Table,
    acknowledged_s,
    count,
    format_duration,
    leaderships,
    longest_gap,
)
from quorumlog_cli.demo.screen import Screen
from quorumlog_cli.history.rpc import Rpc
from raft import inspect_directory

NODES = ("n1", "n2", "n3", "n4", "n5")
LEADER = 0
MINORITY, MAJORITY = (0, 1), (2, 3, 4)
BURST = 8
"""The number of concurrent writes sent just after the cut. The old leader still appends them to its log."""
AGREE_TIMEOUT_S = 10.0
SETTLE_TIME_S = 1.0


@dataclass(slots=True)
class Observations:
    """The scenario's measurements."""

    cut_s: float = 0.0
    heal_begun_s: float = 0.0
    healed_s: float = 0.0
    """The time at which the last member removed its cuts."""
    stale: tuple[int, int] = (0, 0)
    """The revisions that stale reads returned from the old leader and from the majority at the same time."""
    tail: list[tuple[int, int]] = field(default_factory=list)
    """Index and term of the uncommitted entries in the old leader's log."""
    final_terms: dict[int, int] = field(default_factory=dict)
    """The terms at the same indexes when the scenario ends."""

    def replaced_indexes(self) -> list[int]:
        return [index for index, term in self.tail if self.final_terms.get(index) not in (None, term)]

    def kept_indexes(self) -> list[int]:
        return [index for index, term in self.tail if self.final_terms.get(index) == term]


async def run_partition(screen: Screen, times: Times) -> Recording:
    recording = Recording("partition", "A network partition", NODES)
    subtitle = "five nodes, split into two and three"
    async with running_harness(recording, screen, times, subtitle) as harness:
        bank = Bank(harness.members, harness.clients.now_s, timeout_s=times.deadline_s)
        orders = Orders(harness.members)
        try:
            async with orders.open(), bank.open():
                await _scenario(harness, bank, orders)
        except (ClientError, TransactionError) as error:
            raise ClusterError(str(error)) from error
    return recording


async def _scenario(harness: Harness, bank: Bank, orders: Orders) -> None:
    screen, clients, recording, times = harness.screen, harness.clients, harness.recording, harness.times
    observed = Observations()
    await harness.move_leader(LEADER)
    screen.say(
        "n1 leads. At each node, one client writes, one reads the latest data, and one reads that node's own "
        "copy, which may be stale. A fourth moves money between accounts, in transactions. A write is "
        "acknowledged when three of the five nodes have it on disk."
    )
    clients.start()
    bank.start()
    await harness.watch(times.before_s)

    screen.say(
        "Each node accepts two orders. An order is a saga: it has reserved stock, and awaits its payment."
    )
    await orders.place()

    screen.say(
        "Now the network is partitioned: n1 and n2 on one side, n3, n4 and n5 on the other. All processes "
        "keep running, and all clients reach their node, but nothing passes between the sides. The leader n1 "
        f"is in the minority and does not know it yet, so its clients continue to write. {BURST} more writes "
        "are sent to n1 at once, which it stores but cannot confirm."
    )
    await harness.partition(MINORITY, MAJORITY)
    # Time the cut from its completion: a write may still be acknowledged while it is being applied.
    observed.cut_s = clients.now_s()
    harness.mark("cut: n1 n2 | n3 n4 n5", is_fault=True)
    harness.begin_cut(MINORITY, MAJORITY)
    orders.release_payments()
    burst = asyncio.create_task(clients.write_burst(LEADER, BURST))
    await harness.watch(times.fault_s)
    # On a busy machine, or after a split vote, the election may outlast the phase.
    await clients.wait_acknowledged(since_s=observed.cut_s, at=[harness.name(i) for i in MAJORITY])
    await bank.wait_confirmed(since_s=observed.cut_s, at=[harness.name(i) for i in MAJORITY])
    await burst
    observed.tail = await _uncommitted_entries(harness)
    observed.stale = await _stale_read_revisions(harness)

    screen.say("Now the network is healed. Nothing has to be repaired by hand.")
    observed.heal_begun_s = clients.now_s()
    harness.end_cut()
    await harness.heal()
    observed.healed_s = clients.now_s()
    harness.mark("healed")
    await harness.watch(times.after_s)
    await bank.stop()
    await harness.stop_clients()
    await _reread_log(harness, observed)
    minority = [harness.name(index) for index in MINORITY]
    claims = [*await bank.claims(minority, (observed.cut_s, observed.heal_begun_s)), await orders.claim()]
    is_correct = await check(harness)
    is_available = _summarize(harness, observed)
    is_correct = report_claims(recording, screen, claims) and is_correct
    recording.passed = is_available and is_correct
    end = (
        "all five have the same data, no write or money is lost, and each order has ended once"
        if is_correct
        else "a check FAILED: see below"
    )
    recording.headline += f" Afterwards, {end}."
    _explain(recording, observed)


async def _uncommitted_entries(harness: Harness) -> list[tuple[int, int]]:
    """Return the old leader's log entries beyond its commit index."""
    member = harness.members[LEADER]
    async with Rpc(member.endpoint) as rpc:
        committed = (await rpc.status()).raftIndex
    return await _entries(harness, committed + 1)


async def _entries(harness: Harness, first: int, last: int | None = None) -> list[tuple[int, int]]:
    path = str(harness.members[LEADER].data_dir)

    def read() -> list[tuple[int, int]]:
        return [
            (entry.index, entry.term)
            for entry in inspect_directory(path).entries(first, last)
            if entry.is_current
        ]

    return await asyncio.to_thread(read)


async def _stale_read_revisions(harness: Harness) -> tuple[int, int]:
    revisions = []
    for index in (LEADER, MAJORITY[0]):
        async with Rpc(harness.members[index].endpoint) as rpc:
            reply = await rpc.range(rpc_pb2.RangeRequest(key=b"key-00", serializable=True))
            revisions.append(reply.header.revision)
    return revisions[0], revisions[1]


async def _reread_log(harness: Harness, observed: Observations) -> None:
    """Reread the same indexes of the old leader's log, once it has caught up."""
    if not observed.tail:
        return
    last = max(index for index, _ in observed.tail)
    async with Rpc(harness.members[LEADER].endpoint) as rpc:

        async def has_caught_up() -> bool:
            return (await rpc.status()).raftIndex >= last

        await wait_until(has_caught_up, "n1 has caught up", AGREE_TIMEOUT_S)
    observed.final_terms = dict(await _entries(harness, observed.tail[0][0], last))


def _summarize(harness: Harness, observed: Observations) -> bool:
    """Print the results, add them to the recording, and return whether every guarantee held."""
    recording, screen = harness.recording, harness.screen
    answers = recording.answers
    minority = [harness.name(index) for index in MINORITY]
    majority = [harness.name(index) for index in MAJORITY]
    cut_period = (observed.cut_s, observed.heal_begun_s)
    # A call that started just before the heal may be answered after it.
    in_cut = [answer for answer in answers if answer.end_s <= observed.heal_begun_s]
    minority_acks = count(in_cut, "acknowledged", kinds=["write"], nodes=minority, begun=cut_period)
    acks = count(in_cut, "acknowledged", kinds=["write"], nodes=majority, begun=cut_period)
    gap = _majority_gap(recording, majority, observed)
    resumed_s = min(acknowledged_s(answers, minority, begun_s=observed.cut_s), default=recording.end_s)
    recording.spans += [
        Span(*gap, f"majority elects: {gap[1] - gap[0]:.1f} s"),
        Span(observed.cut_s, resumed_s, f"minority acknowledges nothing: {resumed_s - observed.cut_s:.1f} s"),
    ]
    is_guarantee_met = minority_acks == 0 and acks > 0
    screen.result(
        f"during the partition, the minority acknowledged {minority_acks} writes, the majority {acks:,}",
        passed=is_guarantee_met,
    )
    replaced = observed.replaced_indexes()
    screen.result(
        f"{len(replaced)} entries in the log of n1 never reached a majority, and were never acknowledged. "
        "The new leader has overwritten them with its own",
        passed=bool(replaced),
    )
    recording.sections.insert(0, tail_section(observed))
    recording.headline = (
        "Five nodes were partitioned into two and three while clients wrote to all of them. The majority "
        f"resumed after {gap[1] - gap[0]:.1f} seconds and acknowledged {acks:,} writes; the minority, with "
        f"the old leader, acknowledged {minority_acks}."
    )
    recording.figures += [
        Figure(f"{minority_acks}", "writes acknowledged by the minority during the partition"),
        Figure(f"{acks:,}", "writes acknowledged by the majority, under its new leader"),
        Figure(f"{gap[1] - gap[0]:.1f} s", "until the majority had a new leader"),
        Figure(
            format_recovery_time(answers, minority, observed),
            "from the heal until both n1 and n2 acknowledged writes again",
        ),
    ]
    return is_guarantee_met and bool(replaced)


def report_claims(recording: Recording, screen: Screen, claims: Sequence[Claim]) -> bool:
    """Print what became of the transactions, add it to the recording, and return whether all claims hold."""
    for claim in claims:
        screen.result(claim.text, passed=claim.holds)
    points = tuple(("Yes" if claim.holds else "NO", claim.text) for claim in claims)
    recording.sections.insert(0, Section("Did the transactions survive?", points=points))
    return all(claim.holds for claim in claims)


def format_recovery_time(
    answers: Sequence[CallRecord], minority: Sequence[str], observed: Observations
) -> str:
    """Return the time from the heal until all nodes in `minority` acknowledged a write again. Members remove
    their cuts one by one, so a write may be acknowledged before the heal completes. That counts as 0."""
    firsts_s = [acknowledged_s(answers, [node], begun_s=observed.cut_s)[:1] for node in minority]
    if not all(firsts_s):
        return "not seen"
    return format_duration(max(0.0, max(first_s for (first_s,) in firsts_s) - observed.healed_s))


def _majority_gap(
    recording: Recording, majority: Sequence[str], observed: Observations
) -> tuple[float, float]:
    """Return the period around the election in which the majority acknowledged no writes."""
    elected_s = min(
        (
            period.begin_s
            for period in leaderships(recording.samples)
            if period.node in majority and period.begin_s > observed.cut_s
        ),
        default=observed.heal_begun_s,
    )
    # Stop shortly after the election, so that a later, unrelated stall is not counted.
    until_s = min(elected_s + SETTLE_TIME_S, observed.heal_begun_s)
    return longest_gap(acknowledged_s(recording.answers, majority), observed.cut_s, until_s)


def tail_section(observed: Observations) -> Section:
    """Describe the old leader's entries. The demo does not observe which writes they hold, so the section
    makes no claims about the responses to those writes."""
    rows: list[tuple[str, ...]] = []
    for (before, after), group in groupby(
        observed.tail, key=lambda entry: (entry[1], observed.final_terms.get(entry[0]))
    ):
        indexes = [index for index, _ in group]
        index_range = str(indexes[0]) if len(indexes) == 1 else f"{indexes[0]} to {indexes[-1]}"
        rows.append((index_range, f"term {before}", "nothing yet" if after is None else f"term {after}"))
    paragraphs = [
        f"At the end of the partition, the log of n1 had {len(observed.tail)} entries that it did not know "
        f"to be committed. The demo sent {BURST} writes at once for this purpose: clients that wait for "
        "each answer leave few uncommitted entries. Writes that arrive together can share an entry.",
        "When the network was healed, n1 learned of the higher term and became a follower. The new leader "
        "then replaced the entries that differed. The table shows their terms before and after.",
    ]
    if kept := len(observed.kept_indexes()):
        paragraphs.append(
            f"The new leader kept {kept} of these entries, which had reached it just before the partition, "
            "and committed them. A node of the majority can still acknowledge a write in such an entry, so "
            "this is not the number of writes with an unknown outcome."
        )
    table = Table(("index in the log of n1", "before", "after"), tuple(rows))
    return Section("What became of the old leader's log?", tuple(paragraphs), table=table)


def _explain(recording: Recording, observed: Observations) -> None:
    old, new = observed.stale
    points = (
        (
            "CP",
            "Consistent under partition. By the CAP theorem, during a partition no store can both be "
            "consistent and answer everywhere. The side without a majority refuses writes and "
            "linearizable reads, and says so. The majority keeps serving.",
        ),
        (
            "AP, which this is not",
            "Available under partition. If n1 had acknowledged its writes, the two sides would "
            "contradict each other, and some acknowledged writes would be lost when the network is "
            "healed: those in the replaced entries of the table below. Here, none of them was "
            "acknowledged.",
        ),
        (
            "CA",
            "Consistent and available: what you see before and after the partition. No system can "
            "offer both during it.",
        ),
        (
            "BASE, on request",
            "Basically available, soft state, eventually consistent. Every node always answers "
            f"serializable reads from its local state: n1 at revision {old:,}, while the majority "
            f"was at revision {new:,}. After the heal, all nodes converge. Clients choose this for "
            "each read.",
        ),
        (
            "How the old leader knows",
            "At first it does not. But it acknowledges nothing without a majority, and a leader that "
            "has not heard from one for an election timeout steps down (check-quorum). The minority "
            "does not raise the term either, since a node first checks that it could win an election "
            "(pre-vote). So it rejoins without disrupting the new leader.",
        ),
    )
    commands = (
        (f"{PROGRAM} start 5", "starts a five-node cluster"),
        (f'{PROGRAM} partition "1,2|3,4,5"', "creates the partition shown above"),
        (f"{PROGRAM} status", "shows the leader, and the cut links"),
        (
            f"{PROGRAM} ctl put key value",
            "writes to any available node; right after the partition its outcome may be unknown",
        ),
        (f"{PROGRAM} heal", "heals the partition"),
    )
    recording.explain(points, commands)

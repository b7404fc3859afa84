"""Five nodes are cut into two and three, with the leader on the small side: who answers, and who refuses?"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby

from kvstore.pb import rpc_pb2
from quorumlog_cli.cluster.settings import PROGRAM
from quorumlog_cli.demo.nodes import wait_until
from quorumlog_cli.demo.record import (
    Answer,
    Figure,
    Recording,
    Section,
    Span,
    Table,
    acknowledged_s,
    by_hand,
    count,
    longest_gap,
    reigns,
    shown_duration,
)
from quorumlog_cli.demo.screen import Screen
from quorumlog_cli.demo.stage import Stage, Times, check, staged
from quorumlog_cli.history.rpc import Rpc
from raft import inspect_directory

NODES = ("n1", "n2", "n3", "n4", "n5")
LEADER = 0
MINORITY, MAJORITY = (0, 1), (2, 3, 4)
BURST = 8
"""How many writes are sent at once, right after the cut. The old leader still adds them to its log."""
TITLE = "A network is cut in two"
AGREE_TIMEOUT_S = 10.0
SETTLED_S = 1.0


@dataclass(slots=True)
class Seen:
    """What was found out while the story was told."""

    cut_s: float = 0.0
    heal_begun_s: float = 0.0
    healed_s: float = 0.0
    """When the last member had removed its cuts."""
    stale: tuple[int, int] = (0, 0)
    """The revision that a stale read got from the old leader, and that of the majority at the same time."""
    tail: list[tuple[int, int]] = field(default_factory=list)
    """Index and term of the uncommitted entries in the old leader's log."""
    afterwards: dict[int, int] = field(default_factory=dict)
    """The terms at the same indexes of that log at the end."""

    def replaced(self) -> list[int]:
        """Return the indexes at which another entry now stands."""
        return [index for index, term in self.tail if self.afterwards.get(index) not in (None, term)]


async def tell_partition(screen: Screen, times: Times) -> Recording:
    recording = Recording("partition", TITLE, NODES)
    screen.title(f"{TITLE}: five nodes, two here and three there")
    screen.say("Starting five nodes on this machine, on free ports, in a temporary directory ...")
    async with staged(recording, screen, times) as stage:
        await _story(stage)
    return recording


async def _story(stage: Stage) -> None:
    screen, clients, recording, times = stage.screen, stage.clients, stage.recording, stage.times
    seen = Seen()
    await stage.move_leader(LEADER)
    screen.say(
        "n1 leads. At each node there are three clients: one writes, one reads (linearizable: never old "
        "data), and one reads that node's own data (serializable: may be old). A write is acknowledged when "
        "three of the five nodes have it on disk."
    )
    clients.start()
    await stage.watch(times.before_s)

    screen.say(
        "Now the network is cut: n1 and n2 on this side, n3, n4 and n5 on that side. All processes go on, "
        "and all clients reach their node, but nothing passes between the sides. The leader n1 is on the "
        "small side and does not know it yet, so its clients continue to write. "
        f"{BURST} more writes are sent to n1 at once, so that its log has something to lose."
    )
    await stage.cluster.partition(MINORITY, MAJORITY)
    # From here on, and not from when it was asked for: a write may still be acknowledged in between.
    seen.cut_s = clients.now_s()
    stage.mark("cut: n1 n2 | n3 n4 n5", is_fault=True)
    stage.begin_cut(MINORITY, MAJORITY)
    burst = asyncio.create_task(clients.write_at_once(LEADER, BURST))
    await stage.watch(times.fault_s)
    # On a machine that is busy, or after a split vote, the majority may need longer than the show.
    await clients.wait_acknowledged(since_s=seen.cut_s, at=[stage.name(i) for i in MAJORITY])
    await burst
    seen.tail = await _tail(stage)
    seen.stale = await _staleness(stage)

    screen.say("Now the network is healed. Nothing has to be repaired by hand.")
    seen.heal_begun_s = clients.now_s()
    stage.end_cut()
    await stage.cluster.heal()
    seen.healed_s = clients.now_s()
    stage.mark("healed")
    await stage.watch(times.after_s)
    await clients.stop()
    recording.end_s = clients.now_s()

    screen.say("The clients have stopped. Now every answer is checked.")
    await _look_again(stage, seen)
    is_right = await check(stage)
    recording.is_good = _tell(stage, seen) and is_right
    end = (
        "all five are equal, and nothing acknowledged is lost"
        if is_right
        else "NOT everything is right: see below"
    )
    recording.headline += f" Afterwards, {end}."
    _learn(recording, seen)


async def _tail(stage: Stage) -> list[tuple[int, int]]:
    """Return the entries of the old leader's log that it does not know to be committed."""
    member = stage.cluster.members[LEADER]
    async with Rpc(member.endpoint) as rpc:
        committed = (await rpc.status()).raftIndex
    return await _entries(stage, committed + 1)


async def _entries(stage: Stage, first: int, last: int | None = None) -> list[tuple[int, int]]:
    path = str(stage.cluster.members[LEADER].data_dir)

    def read() -> list[tuple[int, int]]:
        return [
            (one.index, one.term) for one in inspect_directory(path).entries(first, last) if one.is_current
        ]

    return await asyncio.to_thread(read)


async def _staleness(stage: Stage) -> tuple[int, int]:
    revisions = []
    for index in (LEADER, MAJORITY[0]):
        async with Rpc(stage.cluster.members[index].endpoint) as rpc:
            reply = await rpc.range(rpc_pb2.RangeRequest(key=b"key-00", serializable=True))
            revisions.append(reply.header.revision)
    return revisions[0], revisions[1]


async def _look_again(stage: Stage, seen: Seen) -> None:
    """Read the same indexes of that log again, once it has caught up with the others."""
    if not seen.tail:
        return
    last = max(index for index, _ in seen.tail)
    async with Rpc(stage.cluster.members[LEADER].endpoint) as rpc:

        async def has_followed() -> bool:
            return (await rpc.status()).raftIndex >= last

        await wait_until(has_followed, "n1 has followed", AGREE_TIMEOUT_S)
    seen.afterwards = dict(await _entries(stage, seen.tail[0][0], last))


def _tell(stage: Stage, seen: Seen) -> bool:
    """Say what happened, and return whether it was as promised."""
    recording, screen = stage.recording, stage.screen
    answers = recording.answers
    small = [stage.name(index) for index in MINORITY]
    large = [stage.name(index) for index in MAJORITY]
    inside = (seen.cut_s, seen.heal_begun_s)
    # A call that was begun shortly before the heal may be answered after it.
    in_cut = [answer for answer in answers if answer.end_s <= seen.heal_begun_s]
    none = count(in_cut, "acknowledged", kinds=["write"], nodes=small, begun=inside)
    some = count(in_cut, "acknowledged", kinds=["write"], nodes=large, begun=inside)
    gap = _majority_gap(recording, large, seen)
    again_s = min(acknowledged_s(answers, small, begun_s=seen.cut_s), default=recording.end_s)
    recording.spans += [
        Span(*gap, f"majority elects: {gap[1] - gap[0]:.1f} s"),
        Span(seen.cut_s, again_s, f"minority acknowledges nothing: {again_s - seen.cut_s:.1f} s"),
    ]
    is_kept = none == 0 and some > 0
    screen.result(
        f"during the cut, the side of two acknowledged {none} writes, the side of three {some:,}",
        is_good=is_kept,
    )
    replaced = seen.replaced()
    screen.result(
        f"{len(replaced)} entries in the log of n1 had reached no majority. By itself, it has replaced them "
        "by those of the majority",
        is_good=bool(replaced),
    )
    recording.sections.insert(0, _tail_section(seen))
    recording.headline = (
        "Five nodes were cut into two and three while clients wrote at all of them. The side of three "
        f"went on after {gap[1] - gap[0]:.1f} seconds and acknowledged {some:,} writes; the side of two, "
        f"with the old leader, acknowledged {none}."
    )
    recording.figures += [
        Figure(f"{none}", "writes acknowledged by the minority during the cut"),
        Figure(f"{some:,}", "by the majority, under a leader of its own"),
        Figure(f"{gap[1] - gap[0]:.1f} s", "until the majority had a new leader"),
        Figure(
            shown_return(answers, small, seen),
            "from the end of the cut until both n1 and n2 acknowledged again",
        ),
    ]
    return is_kept and bool(replaced)


def shown_return(answers: Sequence[Answer], small: Sequence[str], seen: Seen) -> str:
    """Return how long after the repair the last of these nodes acknowledged a write again. Members remove
    their cuts one after the other, so a node may do so before the repair is complete. That counts as 0."""
    firsts_s = [acknowledged_s(answers, [node], begun_s=seen.cut_s)[:1] for node in small]
    if not all(firsts_s):
        return "not seen"
    return shown_duration(max(0.0, max(first_s for (first_s,) in firsts_s) - seen.healed_s))


def _majority_gap(recording: Recording, large: Sequence[str], seen: Seen) -> tuple[float, float]:
    """Return for how long, around the election, no client of the majority got a write acknowledged."""
    elected_s = min(
        (one.begin_s for one in reigns(recording.sights) if one.node in large and one.begin_s > seen.cut_s),
        default=seen.heal_begun_s,
    )
    # Until some time after the election: a later pause of the machine is another matter.
    until_s = min(elected_s + SETTLED_S, seen.heal_begun_s)
    return longest_gap(acknowledged_s(recording.answers, large), seen.cut_s, until_s)


def _tail_section(seen: Seen) -> Section:
    rows: list[tuple[str, ...]] = []
    for (before, after), group in groupby(
        seen.tail, key=lambda entry: (entry[1], seen.afterwards.get(entry[0]))
    ):
        indexes = [index for index, _ in group]
        places = str(indexes[0]) if len(indexes) == 1 else f"{indexes[0]} to {indexes[-1]}"
        rows.append((places, f"term {before}", "nothing yet" if after is None else f"term {after}"))
    paragraphs = [
        f"After the cut, n1 continued to write to its log: {len(seen.tail)} entries, none of which it "
        f"acknowledged. {BURST} of these writes were sent at once, so that the log has something to lose: "
        "clients that wait for their answers leave little there.",
        "When the network was healed, n1 heard of the later term and became a follower. The new leader then "
        "replaced the entries that differed. The table shows their terms before and after.",
    ]
    kept = len(seen.tail) - len(seen.replaced())
    if kept:
        paragraphs.append(
            f"The first {kept} of these entries had reached the new leader just before the cut. So they "
            "stay. Their clients were told that the outcome is unknown, which was true."
        )
    table = Table(("index in the log of n1", "before", "after"), tuple(rows))
    return Section("What became of the old leader's log?", tuple(paragraphs), table=table)


def _learn(recording: Recording, seen: Seen) -> None:
    old, new = seen.stale
    recording.sections.insert(
        0,
        Section(
            "What this shows",
            points=(
                (
                    "CP",
                    "Consistent under partition. While the network is cut, no store can both be consistent "
                    "and answer everywhere. The side without a majority refuses writes and linearizable "
                    "reads, and says so. The other side goes on.",
                ),
                (
                    "AP, which this is not",
                    "Available under partition. If n1 had acknowledged its writes, the two sides would "
                    "contradict each other, and some acknowledged writes would have to go when the network "
                    "is healed. The table below shows which ones. Here nobody had been promised them.",
                ),
                (
                    "CA",
                    "Consistent and available: what you see before and after the cut. Nobody can choose "
                    "that for the time in between.",
                ),
                (
                    "BASE, on request",
                    "Basically available, soft state, eventually consistent. Every node always answers "
                    f"serializable reads with what it has: n1 with revision {old:,}, when the majority was "
                    f"at {new:,}. After the cut all are equal again. Clients choose this for each read.",
                ),
                (
                    "How the old leader knows",
                    "At first it does not. But it acknowledges nothing without a majority, and a leader "
                    "that has not heard from one for an election timeout steps down (check-quorum). The "
                    "small side does not raise the term either, since it asks before it stands for election "
                    "(pre-vote). So it returns without disturbing the new leader.",
                ),
            ),
        ),
    )
    recording.sections.append(
        by_hand(
            recording.name,
            (f"{PROGRAM} start 5", "a cluster of five"),
            (f'{PROGRAM} partition "1,2|3,4,5"', "the cut of this page"),
            (f"{PROGRAM} status", "shows who leads, and the cuts"),
            (
                f"{PROGRAM} ctl put key value",
                "a write, at any node that takes it; right after the cut its outcome may be unknown",
            ),
            (f"{PROGRAM} heal", "ends the cut"),
        )
    )

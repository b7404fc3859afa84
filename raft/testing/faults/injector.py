"""Injects most of a profile's faults: crashes, stops, partitions, pauses, and stalled or slow disks.

Most consensus bugs surface in the few steps after an election, a vote or a commit, which a randomly timed
fault seldom hits. The simulation calls `at_critical_moment` and `at_vote` at those steps.
"""

from collections.abc import Callable, Sequence
from random import Random

from raft.core.types import NodeId
from raft.testing.faults.environment import STALL_TICKS_MIN
from raft.testing.faults.partitions import PLANS, SHAPES, Link, Plan, isolating_links
from raft.testing.nodes.node import SimNode
from raft.testing.world.clock import TICK, Time
from raft.testing.world.interface import World

INPUT_DELAY_TICKS = (0.3, 1.0, 3.0)
"""The choices for a slow node's maximum input delay."""


def repeat(world: World, random: Random, mean_ticks: float, action: Callable[[], None]) -> None:
    """Run `action` at exponentially distributed intervals until the faults stop. A mean of 0 disables it."""
    if not mean_ticks:
        return

    def act() -> None:
        if not world.faults_stopped:
            action()
            schedule()

    def schedule() -> None:
        world.clock.call_later(int(random.expovariate(1 / (mean_ticks * TICK))), act)

    schedule()


class FaultInjector:
    """Schedules all faults of a run except per-message faults."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = world.split_random()
        self._partition = 0
        """The newest partition's number, so that an older partition's timer does not heal it."""

    def start(self) -> None:
        profile = self._world.profile
        self._repeat(profile.crash_ticks, self._crash)
        self._repeat(profile.stop_ticks, self._stop)
        self._repeat(profile.partition_ticks, self._make_partition)
        self._repeat(profile.pause_ticks, self._pause)
        self._repeat(profile.slow_disk_ticks, self._slow_disk)
        self._repeat(profile.disk_error_ticks, self._fail_disk)
        self._repeat(profile.campaign_ticks, self._campaign_one)
        self._repeat(profile.snapshots.unsolicited_ticks, self._send_snapshot)
        environment = profile.environment
        if not environment.is_quiet:
            self._repeat(environment.shape_ticks, self._make_shape)
            NodeSlowdowns(self._world, self._victim).start(self._repeat)

    def _repeat(self, mean_ticks: float, action: Callable[[], None]) -> None:
        repeat(self._world, self._random, mean_ticks, action)

    # Crashes

    def _crash(self) -> None:
        world, random = self._world, self._random
        running = [node for node in self._all_nodes() if node.up]
        if not running:
            return
        if random.random() < world.profile.crash_all:
            world.counts["crashes_of_all"] += 1
            power_cut = random.random() < 0.7
            for node in running:
                self._kill(node, power_cut=power_cut)
        else:
            self._crash_one(self._victim(running))

    def _crash_one(self, node: SimNode) -> None:
        world, random = self._world, self._random
        if random.random() < world.profile.crash_in_write:
            node.power.arm(random.randrange(4))
            # A node that does not write in the meantime crashes anyway.
            world.clock.call_later(5 * TICK, self._kill_if_current, node, node.generation)
        else:
            self._kill(node, power_cut=random.random() < 0.7)

    def _kill_if_current(self, node: SimNode, generation: int) -> None:
        if node.generation == generation:
            self._kill(node, power_cut=True)

    def _kill(self, node: SimNode, *, power_cut: bool) -> None:
        node.crash(power_cut=power_cut)
        self._world.restart_later(node)

    def _stop(self) -> None:
        self._random.choice(self._all_nodes()).stop()

    def at_vote(self, node: SimNode) -> None:
        """Maybe crash a node shortly after it grants a vote."""
        world = self._world
        if not world.faults_stopped and self._random.random() < world.profile.crash_after_event:
            world.clock.call_later(self._draw_short_delay(), self._kill_if_current, node, node.generation)

    def at_critical_moment(self, node: SimNode) -> None:
        """Maybe crash or isolate a node shortly after it is elected or is the first to commit an entry."""
        world, random = self._world, self._random
        if world.faults_stopped:
            return
        if random.random() < world.profile.crash_after_event:
            world.clock.call_later(self._draw_short_delay(), self._kill_if_current, node, node.generation)
        elif random.random() < world.profile.cut_after_event:
            world.clock.call_later(self._draw_short_delay(), self._cut_off, node)

    def _draw_short_delay(self) -> Time:
        return self._random.randrange(self._random.choice((1, TICK // 20, TICK // 4, 2 * TICK)))

    # Partitions

    def _make_partition(self) -> None:
        ids = sorted(self._world.nodes)
        if len(ids) > 1:
            shapes = (
                ("halves", self._split_in_two),
                ("isolated", self._isolate),
                ("isolated", self._isolate),
                ("one_way", self._cut_one_way),
                ("any_links", self._cut_random_links),
            )
            name, shape = self._random.choice(shapes)
            self._replace_partition(name, shape(ids))

    def _make_shape(self) -> None:
        ids, random = sorted(self._world.nodes), self._random
        if len(ids) < 2:
            return
        name = random.choice(self._world.profile.environment.shapes)
        if name in PLANS:
            self._start_plan(name, PLANS[name](ids, random))
        else:
            self._replace_partition(name, SHAPES[name](ids, random))

    def _cut_off(self, node: SimNode) -> None:
        ids = sorted(self._world.nodes)
        if self._world.faults_stopped or len(ids) < 2 or node.node_id not in ids:
            return
        if not self._world.profile.membership.is_fixed and self._random.random() < 0.6:
            # Membership bugs depend on which quorums overlap, so split the nodes by what their logs hold.
            links = self._split_by_newest_entry(node, ids)
            self._replace_partition(
                "by_newest_entry" if links else "halves", links or self._split_in_two(ids)
            )
            return
        if self._random.random() < 0.8:
            self._replace_partition("isolated", isolating_links(node.node_id, ids))
        else:
            self._replace_partition("one_way", self._one_way_links(node.node_id, ids))

    def _replace_partition(self, name: str, links: list[Link]) -> None:
        """Heal the current partition, cut `links`, and heal them after a while."""
        self._start_plan(name, [(1.0, links)])

    def _start_plan(self, name: str, plan: Plan) -> None:
        world = self._world
        self._partition += 1
        world.counts["partitions"] += 1
        world.counts[f"partitions_{name}"] += 1
        world.note(0, "partition starts: {}", name)
        length = self._random.random() * world.profile.partition_length_ticks * TICK
        self._advance_plan(self._partition, plan, length)

    def _advance_plan(self, number: int, plan: Plan, length: float) -> None:
        world = self._world
        if number != self._partition or world.faults_stopped:
            return
        if not plan:
            self._end_partition()
            return
        share, links = plan[0]
        world.network.heal()
        world.network.cut(links)
        both = set(links)
        world.counts["one_way_cuts"] += sum((b, a) not in both for a, b in links)
        if world.trace is not None:
            world.note(0, "cut: {}", ", ".join(f"{a}->{b}" for a, b in sorted(links)) or "nothing")
        world.clock.call_later(int(share * length), self._advance_plan, number, plan[1:], length)

    def _end_partition(self) -> None:
        self._world.network.heal()
        self._world.note(0, "all links are healed")
        if self._world.profile.snapshots.unsolicited_ticks:
            self._send_to_stale_nodes()

    def _split_in_two(self, ids: list[NodeId]) -> list[Link]:
        """Split the nodes into two disconnected groups. Sometimes one node bridges them."""
        random = self._random
        group = set(random.sample(ids, random.randrange(1, len(ids))))
        bridge = random.choice(ids) if random.random() < 0.3 else 0
        return [(a, b) for a in ids for b in ids if (a in group) != (b in group) and bridge not in (a, b)]

    def _split_by_newest_entry(self, node: SimNode, ids: list[NodeId]) -> list[Link]:
        """Separate the nodes that have `node`'s newest entry from any that do not."""
        nodes = self._world.cluster.nodes
        newest = nodes[node.node_id].log[-1]
        holders = {node_id for node_id in ids if nodes[node_id].has(newest)}
        return [(a, b) for a in ids for b in ids if (a in holders) != (b in holders)]

    def _isolate(self, ids: list[NodeId]) -> list[Link]:
        return isolating_links(self._victim().node_id, ids)

    def _cut_one_way(self, ids: list[NodeId]) -> list[Link]:
        return self._one_way_links(self._victim().node_id, ids)

    def _one_way_links(self, node_id: NodeId, ids: list[NodeId]) -> list[Link]:
        if self._random.random() < 0.5:
            return [(node_id, other) for other in ids if other != node_id]
        return [(other, node_id) for other in ids if other != node_id]

    def _cut_random_links(self, ids: list[NodeId]) -> list[Link]:
        share = self._random.uniform(0.1, 0.8)
        return [(a, b) for a in ids for b in ids if a != b and self._random.random() < share]

    # Other faults

    def _pause(self) -> None:
        world = self._world
        node = self._victim()
        if not node.up or node.paused:
            return
        node.pause()
        world.counts["pauses"] += 1
        length = int(self._random.random() * world.profile.pause_length_ticks * TICK)
        world.note(node.node_id, "is paused for {} ticks", length / TICK)
        world.clock.call_later(length, self._end_pause, node)

    def _end_pause(self, node: SimNode) -> None:
        # In the liveness phase every node resumes, except those chosen to stay paused.
        if not self._world.faults_stopped:
            node.resume()

    def _slow_disk(self) -> None:
        node = self._random.choice(self._all_nodes())
        node.slow_disk_factor = self._random.choice((1, 10, 50))
        self._world.counts["slow_disks"] += node.slow_disk_factor > 1

    def _fail_disk(self) -> None:
        self._random.choice(self._all_nodes()).fail_disk()

    def _campaign_one(self) -> None:
        self._random.choice(self._all_nodes()).campaign()

    def _send_snapshot(self) -> None:
        sender, receiver = self._random.choice(self._all_nodes()), self._random.choice(self._all_nodes())
        if sender is not receiver and sender.up and not sender.paused:
            sender.send_snapshot(receiver.node_id)

    def _send_to_stale_nodes(self) -> None:
        """Send snapshots to nodes that have not yet discovered that their logs diverged."""
        nodes = [node for node in self._all_nodes() if node.up and not node.paused]
        term = max((node.core.term for node in nodes), default=0)
        newest = [node for node in nodes if node.core.term == term]
        for node in nodes:
            if node not in newest:
                self._random.choice(newest).send_snapshot(node.node_id)

    def _all_nodes(self) -> list[SimNode]:
        return [self._world.nodes[node_id] for node_id in sorted(self._world.nodes)]

    def _victim(self, nodes: Sequence[SimNode] = ()) -> SimNode:
        """Draw a node: half the time a leader, if there is one, because follower faults seldom matter."""
        nodes = nodes or self._all_nodes()
        leaders = [n for n in nodes if self._world.cluster.nodes[n.node_id].leader_term]
        return self._random.choice(leaders if leaders and self._random.random() < 0.5 else nodes)


class NodeSlowdowns:
    """Injects disk stalls, node slowdowns and clock drift until the faults stop.

    These faults lose no data, and only shift timing: a write returns long after its leader was replaced, a
    leader learns late that it was deposed, or a follower suspects a healthy leader.

    `victim` draws a node, and prefers leaders.
    """

    def __init__(self, world: World, victim: Callable[[], SimNode]) -> None:
        self._world = world
        self._random = world.split_random()
        self._victim = victim

    def start(self, repeat: Callable[[float, Callable[[], None]], None]) -> None:
        environment = self._world.profile.environment
        repeat(environment.stall_ticks, self._stall)
        repeat(environment.slow_node_ticks, self._toggle_slowdown)
        if environment.speeds > 1:
            self._world.counts["skewed_clocks"] += len(self._world.nodes)

    def _stall(self) -> None:
        """Delay all pending and future disk operations for a while (known bug 31)."""
        world, node = self._world, self._victim()
        longest = world.profile.environment.stall_ticks_max
        ticks = STALL_TICKS_MIN * (longest / STALL_TICKS_MIN) ** self._random.random()
        node.stalled_until = max(node.stalled_until, world.clock.now + int(ticks * TICK))
        world.counts["disk_stalls"] += 1
        world.note(node.node_id, "has a disk stall of {:.1f} ticks", ticks)

    def _toggle_slowdown(self) -> None:
        world, node = self._world, self._victim()
        node.input_delay_max = (
            0 if node.input_delay_max else int(TICK * self._random.choice(INPUT_DELAY_TICKS))
        )
        world.counts["slow_nodes"] += node.input_delay_max > 0
        world.note(node.node_id, "slows down" if node.input_delay_max else "returns to normal speed")

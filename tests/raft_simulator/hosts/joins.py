"""Simulates hosts that always start with the same settings, and find their own place (join_rules.py).

In simulator.py a node keeps its id for the whole run. Here hosts start empty at different times, crash, lose
their disks and are cut off, also while they found the cluster. An operator only sets labels and an ack
policy, and may remove one host. These properties are checked:

    one_cluster             all members apply the same commands in the same order
    one_disk_for_each_id    no two data directories vote or acknowledge entries under one id
    all_hosts_return        after the faults, each host is a voter with every acknowledged write, the labels
                            and the policy. The removed host is no member

Most seeds lose only disks that the cluster can spare. The others lose any but that of the last listed member,
and are exempt from the third property.

In a `ReplacementSimulation` the cluster has a target number of voters. Hosts are terminated for good, and
others are launched: under new names or old ones, at new addresses or old ones, and also beside hosts that are
only cut off. Replaced hosts keep running. The first two properties are checked, and these:

    only_dead_members_go    nobody is removed who has recently answered a leader, except a provisional voter,
                            or one that it displaces (spares.py)
    enough_voters           no configuration has fewer voters than the target
    policy_stays            no configuration makes the ack policy impossible, or has a host in a wrong zone
    dead_voters_make_way    after the faults, every voter runs and has every acknowledged write
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Final

from raft.core.acks.types import AckPolicy, AckRequirement, LabelRule, WaitPoint
from raft.core.changes import unsatisfiable_reasons
from raft.core.errors import RaftError
from raft.core.types import NO_NODE, Membership, NodeId
from raft.runtime.membership.spares import displaced, provisional
from raft.runtime.node import Node
from raft.storage.directory import InitialMember
from raft.testing.checkers.invariants import Violation
from raft.testing.nodes.settings import initial_members
from raft.testing.world.clock import TICK, Time, VirtualClock
from raft.testing.world.event_loop import TICK_S, VirtualLoop
from tests.raft_simulator.hosts.host import Host, Process

SECOND: Final[Time] = int(TICK / TICK_S)
FAULTS: Final = 60
RECOVERY_S_MAX: Final = 200
HOSTS_MAX: Final = 14
REPLIED_RECENTLY: Final[Time] = 5 * SECOND
"""Half of the dead-voter timeout: a deposed leader may still get answers while its successor counts."""


class JoinSimulation:
    """Runs one seed."""

    SIZES: tuple[tuple[int, int], ...] = ((3, 3), (3, 5), (3, 5), (5, 5), (1, 3))
    """The numbers of initial members and of hosts."""
    target_voters = 0

    def __init__(self, seed: int) -> None:
        self.random = random = Random(seed)
        self.clock = VirtualClock()
        founders, size = random.choice(self.SIZES)
        self.listed = initial_members(frozenset(range(1, founders + 1)))
        self.hosts = {host.address: host for host in (Host(self, i) for i in range(1, size + 1))}
        self.loops: list[VirtualLoop] = []
        self.history: dict[int, bytes] = {}
        self.counts: Counter[str] = Counter()
        self._may_lose_majority = random.random() < 0.3
        self._cut: set[tuple[str, str]] = set()
        self._speakers: dict[NodeId, int] = {}
        self._acknowledged: set[bytes] = set()
        self._quorums: dict[int, tuple[frozenset[NodeId], ...]] = {}
        """By log index: the sets of voters in configurations that were appended there."""
        self._policy: AckPolicy | None = None
        self._labelled: set[str] = set()
        self._leaving = self.hosts.get("n5:2380") if random.random() < 0.5 else None
        self._has_left = False

    def run(self) -> Counter[str]:
        """Return what has happened, and how often. Raises Violation."""
        try:
            for host in self.hosts.values():
                self.clock.call_later(self.random.randrange(8 * SECOND), host.start)
            for _ in range(FAULTS):
                self._advance(self.random.randrange(4 * SECOND))
                self._inject_fault()
                self._call(self._write)
                self._call(self.random.choice((self._write, self._set_policy, self._remove)))
            self._recover()
            return self.counts
        finally:
            for loop in self.loops:
                loop.kill()
                loop.release()

    # For the hosts

    def delay(self) -> Time:
        return self.random.randrange(SECOND // 50)

    def call_delay(self) -> Time:
        return self.random.randrange(4 * SECOND) if self.random.random() < 0.03 else self.delay()

    def reached(self, sender: Host, address: str) -> Process | None:
        return None if (sender.address, address) in self._cut else self.hosts[address].process

    def record_speaker(self, process: Process) -> None:
        """Check a process that sends Raft messages, and record the configuration that it may spread."""
        if process.node is None or not process.node.term:
            return  # a pre-vote promises nothing
        if self._speakers.setdefault(process.host.node_id, process.incarnation) != process.incarnation:
            process.loop.add_finding(Violation("one_disk_for_each_id", f"{process.host.name} uses a lost id"))
        view = process.node._core.membership
        known = self._quorums.get(view.effective_index, ())
        sets = (view.effective.voters, view.effective.voters_outgoing)
        self._quorums[view.effective_index] = tuple({*known, *filter(None, sets)})

    def record_reply(self, receiver: Process, sender: NodeId) -> None:
        """Record that a member has answered a heartbeat or an append."""

    # Faults

    def _advance(self, time: Time) -> None:
        end = self.clock.now + time
        self.clock.call_later(time, lambda: None)
        while self.clock.now < end:
            self.clock.step()

    def _inject_fault(self) -> None:
        random = self.random
        host = random.choice(list(self.hosts.values()))
        match fault := random.choice(("crash", "lose", "lose", "cut", "heal", "heal", "heal")):
            case "crash":
                host.crash()
            case "lose" if self._may_lose(host):
                host.lose_disk()
            case "cut":
                self._cut_links(host)
            case "heal":
                self._cut.clear()
            case _:
                return
        self.counts[fault] += 1
        self.clock.call_later(random.randrange(3 * SECOND), host.start)

    def _cut_links(self, host: Host) -> None:
        for other in self.random.sample(sorted(self.hosts), self.random.randrange(len(self.hosts)) + 1):
            self._cut |= {(host.address, other), (other, host.address)}

    def _may_lose(self, host: Host) -> bool:
        others = [each for each in self.hosts.values() if each is not host and each.node_id]
        if not host.node_id or not any(each.settings.may_found for each in others):
            return False
        if self._may_lose_majority:
            return True
        nodes = [each.node for each in others if each.node is not None and each is not self._leaving]
        oldest = min((node._core.membership.committed_index for node in nodes), default=0)
        kept = {node.node_id for node in nodes}
        in_force = [voters for index, sets in self._quorums.items() if index >= oldest for voters in sets]
        return oldest > 0 and all(2 * len(voters & kept) > len(voters) for voters in in_force)

    # Clients and the operator

    def _call(self, request: Callable[[Node], Awaitable[None]]) -> None:
        async def call(node: Node) -> None:
            with suppress(RaftError):
                await request(node)

        process = self.random.choice(list(self.hosts.values())).process
        if process is not None and process.node is not None:
            process.loop.create_task(call(process.node))

    async def _write(self, node: Node) -> None:
        command = self.random.randbytes(8)
        await node.propose(command)
        self._acknowledged.add(command)
        self.counts["acknowledged"] += 1

    async def _set_policy(self, node: Node) -> None:
        """Require three zones, of which each has one member."""
        if self._policy is not None:
            return
        for host in list(self.hosts.values())[:3]:
            await node.set_labels(host.node_id, {"zone": host.name})
            self._labelled.add(host.name)
        wait_point = WaitPoint.BEFORE_APPLY if len(self.hosts) == len(self.listed) else WaitPoint.AFTER_APPLY
        policy = AckPolicy(AckRequirement(rules=(LabelRule("zone", "", 3),)), wait_point)
        await node.set_ack_policy(policy, timeout_s=5)
        self._policy = policy
        self.counts["policies"] += 1

    async def _remove(self, node: Node) -> None:
        if self._leaving is not None and all(host.node_id for host in self.hosts.values()):
            await node.remove_member(self._leaving.node_id)
            self._has_left = True
            self.counts["removed"] += 1

    # The end

    def _recover(self) -> None:
        self._cut.clear()
        for _ in range(RECOVERY_S_MAX // 10):
            self._advance(10 * SECOND)
            missing = [host.name for host in self.hosts.values() if not self._is_settled(host)]
            if not missing or self._may_lose_majority:
                self.counts["stalled" if missing else "recovered"] += 1
                return
        raise Violation("all_hosts_return", ", ".join(missing))

    def _is_settled(self, host: Host) -> bool:
        if host is self._leaving:
            return True  # its removal may have an unknown outcome
        node = host.node
        if node is None or host.process is None or node.is_learner or node.node_id not in node.members:
            return False
        urls = [member.peer_urls for member in node.members.values()]
        return (
            len(set(urls)) == len(urls)
            and not (self._leaving and self._has_left and self._leaving.settings.peer_urls in urls)
            and self._acknowledged <= set(host.process.machine.commands)
            and (host.name not in self._labelled or bool(node.members[node.node_id].labels))
            and self._policy in (None, node._core.membership.committed.ack.policy)
        )


class ReplacementSimulation(JoinSimulation):
    """Runs one seed of an autoscaling group with a host in each zone. The ack policy needs all zones."""

    SIZES = ((3, 3), (3, 3), (5, 5))

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.target_voters = len(self.listed)
        self._leaving = None
        self._zones = [(("zone", f"z{number}"),) for number in self.listed]
        for host, zone in zip(self.hosts.values(), self._zones, strict=True):
            host.settings = replace(host.settings, labels=zone)
        self._has_policy = self.random.random() < 0.6
        self._launched = list(self.hosts.values())
        self._terminated: set[Host] = set()
        self._answered: dict[NodeId, Time] = {}
        self._proposed: set[NodeId] = set()
        """The members that some leader has begun to remove."""
        self._removed: set[NodeId] = set()
        self._checked: set[Membership] = set()

    # Properties

    def record_reply(self, receiver: Process, sender: NodeId) -> None:
        if receiver.node is not None and receiver.node.leader == receiver.node.node_id:
            self._answered[sender] = self.clock.now

    def record_speaker(self, process: Process) -> None:
        super().record_speaker(process)
        if process.node is None:
            return
        view = process.node._core.membership
        self._removed.update(view.committed.removed)
        if view.effective not in self._checked and view.effective.voters:
            self._checked.add(view.effective)
            if violation := self._violation(view.committed, view.effective):
                process.loop.add_finding(violation)

    def _violation(self, old: Membership, new: Membership) -> Violation | None:
        """Check a configuration when it is first sent."""
        spares = provisional(old) & old.voters
        has_displaced = any(displaced(old, spare, NO_NODE) for spare in spares - provisional(new))
        for node_id in new.voters_outgoing - new.voters:
            if self.clock.now - self._answered.get(node_id, -REPLIED_RECENTLY) < REPLIED_RECENTLY:
                if node_id not in self._proposed | spares and not has_displaced:
                    return Violation("only_dead_members_go", f"{node_id:x} has answered a leader recently")
            self._proposed.add(node_id)
            self.counts["succeeded" if new.voters - new.voters_outgoing else "removed"] += 1
        if len(new.voters) < self.target_voters:
            return Violation("enough_voters", f"{len(new.voters)} voters")
        if unmet := unsatisfiable_reasons(new.ack.policy.requirement, new):
            return Violation("policy_stays", unmet[0])
        labels = dict(new.labels)
        for host in self._launched:
            if labels.get(host.node_id, host.settings.labels) != host.settings.labels:
                return Violation("policy_stays", f"{host.name} has the labels of another zone")
        return None

    # Faults

    def _inject_fault(self) -> None:
        random = self.random
        host = random.choice(self._running())
        may_launch = len(self._launched) < HOSTS_MAX
        match fault := random.choice(("crash", "terminate", "launch", "cut", "split", "heal", "heal", "")):
            case "crash":
                host.crash()
                self.clock.call_later(random.randrange(random.choice((3, 20)) * SECOND), self._start, host)
            case "terminate" if may_launch and self._may_terminate(host):
                host.crash()
                self._terminated.add(host)
                self._launch(host)
            case "launch" if may_launch and random.random() < 0.3:
                self._launch(host)
            case "cut":
                self._cut_links(host)
            case "split":
                side = {address for address in self.hosts if random.random() < 0.5}
                self._cut = {(a, b) for a in self.hosts for b in self.hosts if (a in side) != (b in side)}
            case "heal":
                self._cut.clear()
            case _:
                return
        self.counts[fault] += 1

    def _running(self) -> list[Host]:
        """Return the hosts that are neither terminated nor replaced."""
        return [h for h in self._launched if h not in self._terminated and h.node_id not in self._removed]

    def _may_terminate(self, host: Host) -> bool:
        """Whether the others are a majority in every configuration that may be in force, even if a promotion
        of a terminated learner is still under way."""
        others = [each.node for each in self._running() if each is not host and each.node]
        oldest = min((node._core.membership.committed_index for node in others), default=0)
        kept = {node.node_id for node in others} - self._proposed
        lost = {each.node_id for each in (host, *self._terminated)} - self._removed - {NO_NODE}
        in_force = [voters for index, sets in self._quorums.items() if index >= oldest for voters in sets]
        return oldest > 0 and all(2 * len(voters & kept) > len(voters | lost) for voters in in_force)

    def _launch(self, old: Host) -> None:
        """Start a successor for `old`. It is mostly in the same zone, and may reuse its name or address."""
        random, host = self.random, Host(self, len(self._launched) + 1)
        labels = old.settings.labels
        if old in self._terminated and self.hosts[old.address] is old and random.random() < 0.2:
            host.address = old.address
        elif random.random() < 0.2:
            labels = random.choice(self._zones)
        if labels == old.settings.labels and random.random() < 0.4:
            host.name = old.name
        listed = {i: InitialMember("", (f"http://{address}",)) for i, address in enumerate(self.hosts, 1)}
        urls = (f"http://{host.address}",)
        host.settings = replace(host.settings, name=host.name, peer_urls=urls, listed=listed, labels=labels)
        self.hosts[host.address] = host
        self._launched.append(host)
        self.clock.call_later(random.randrange(6 * SECOND), self._start, host)

    def _start(self, host: Host) -> None:
        if host not in self._terminated:
            host.start()

    # The operator

    async def _set_policy(self, node: Node) -> None:
        if self._has_policy and self._policy is None:
            policy = AckPolicy(AckRequirement(rules=(LabelRule("zone", "", len(self._zones)),)))
            await node.set_ack_policy(policy, timeout_s=5)
            self._policy = policy
            self.counts["policies"] += 1

    # The end

    def _recover(self) -> None:
        self._cut.clear()
        for _ in range(RECOVERY_S_MAX // 10):
            for zone in self._zones:
                if all(host.settings.labels != zone for host in self._running()):
                    self._launch(next(h for h in reversed(self._launched) if h.settings.labels == zone))
            self._advance(10 * SECOND)
            settled = {host.node_id: host.node for host in self._running() if self._has_all_writes(host)}
            if any(
                node and node._core.membership.effective.voters <= settled.keys() for node in settled.values()
            ):
                self.counts["recovered"] += 1
                return
        raise Violation(
            "dead_voters_make_way", f"only {', '.join(f'{i:x}' for i in settled)} have all writes"
        )

    def _has_all_writes(self, host: Host) -> bool:
        node, process = host.node, host.process
        if node is None or process is None or node.leader == NO_NODE:
            return False
        return self._acknowledged <= set(process.machine.commands)

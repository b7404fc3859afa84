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
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random
from typing import Final

from raft.core.acks.types import AckPolicy, AckRequirement, LabelRule, WaitPoint
from raft.core.errors import RaftError
from raft.core.types import NodeId
from raft.runtime.node import Node
from raft.testing.checkers.invariants import Violation
from raft.testing.nodes.host import Host, Process
from raft.testing.nodes.runtime_node import initial_members
from raft.testing.world.clock import TICK, Time, VirtualClock
from raft.testing.world.event_loop import TICK_S, VirtualLoop

SECOND: Final[Time] = int(TICK / TICK_S)
FAULTS: Final = 60
RECOVERY_S_MAX: Final = 200


class JoinSimulation:
    """Runs one seed."""

    def __init__(self, seed: int) -> None:
        self.random = random = Random(seed)
        self.clock = VirtualClock()
        founders, size = random.choice(((3, 3), (3, 5), (3, 5), (5, 5), (1, 3)))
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

    def note_speaker(self, process: Process) -> None:
        """Check a process that sends Raft messages, and record the configuration that it may spread."""
        if process.node is None or not process.node.term:
            return  # a pre-vote promises nothing
        if self._speakers.setdefault(process.host.node_id, process.incarnation) != process.incarnation:
            process.loop.add_finding(Violation("one_disk_for_each_id", f"{process.host.name} uses a lost id"))
        view = process.node._core.membership
        known = self._quorums.get(view.effective_index, ())
        sets = (view.effective.voters, view.effective.voters_outgoing)
        self._quorums[view.effective_index] = tuple({*known, *filter(None, sets)})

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
                for other in random.sample(sorted(self.hosts), random.randrange(len(self.hosts)) + 1):
                    self._cut |= {(host.address, other), (other, host.address)}
            case "heal":
                self._cut.clear()
            case _:
                return
        self.counts[fault] += 1
        self.clock.call_later(random.randrange(3 * SECOND), host.start)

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

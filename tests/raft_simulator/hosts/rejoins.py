"""Adds unusable data directories to joins.py, and checks its properties with rejoining.py.

A host's directory is damaged, or the host boots once without its volume, which returns later. Seeds that may
lose the majority damage any number of hosts, even all. A host need not return if every directory that it has
met was replaced, and its own too: then nothing shows it which cluster is its own.
"""

import asyncio

from raft.core.errors import MemberRemoved
from raft.core.types import NO_NODE
from raft.runtime.membership.join_rules import Step
from raft.runtime.membership.joining import Place
from raft.runtime.membership.rejoining import Rejoining
from raft.storage.directory import DataDirectory
from raft.storage.unusable import Owner
from raft.testing.nodes.settings import CLUSTER_ID
from raft.transport.interface import ClusterDescription, JoinRequest, MemberEmpty
from tests.raft_simulator.hosts.host import PATH, RETRY_S, Host, Process
from tests.raft_simulator.hosts.joins import SECOND, JoinSimulation


class RejoinSimulation(JoinSimulation):
    """Runs one seed."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._hosts = [_Host(self, number) for number in range(1, len(self.hosts) + 1)]
        self.hosts = {host.address: host for host in self._hosts}
        self._leaving = self._leaving and self.hosts[self._leaving.address]

    def _inject_fault(self) -> None:
        random, host = self.random, self.random.choice(self._hosts)
        has_begun = host.node is not None and host.node.status().commit_index > 0
        if random.random() < 0.6 or not has_begun or not (self._may_lose_majority or self._may_lose(host)):
            super()._inject_fault()
            return
        found = DataDirectory.open_read_only(PATH, host.disk)
        owner = Owner(identity=found.identity, incarnations=found.incarnations)
        if host.volume is not None:
            fault, host.unusable, host.volume = "volume returns", host.volume, None
        elif random.random() < 0.3 and self._may_lose(host):
            fault, host.volume = "volume missing", owner
        else:
            fault, host.unusable = "damage", owner
        host.lose_disk()  # the rules read nothing but the owner
        self.counts[fault] += 1
        self.clock.call_later(random.randrange(3 * SECOND), host.start)

    def _is_settled(self, host: Host) -> bool:
        if isinstance(host, _Host) and (old := host.unusable) is not None:
            met = {old.identity.node_id, *old.incarnations}
            if any(each.node and met <= set(each.node.removed_members) for each in self._hosts):
                return True
        return super()._is_settled(host)


class _Host(Host):
    unusable: Owner | None = None
    """The owner of its data directory, if that cannot be used."""
    volume: Owner | None = None
    """The owner of the volume without which it has booted."""

    def start(self) -> None:
        self.process = self.process or _Process(self)


class _Process(Process):
    host: _Host

    async def _create_directory(self) -> DataDirectory:
        host, world = self.host, self.world
        if host.unusable is None:
            return await super()._create_directory()
        incarnation = world.random.getrandbits(64) or 1
        self.discovery = rejoining = Rejoining(host.settings, self, host.unusable, incarnation=incarnation)
        while not isinstance(outcome := await rejoining.step(), Place):
            if outcome.step is Step.REFUSE_NOT_ADDED:
                self.discovery = None
                raise MemberRemoved("an operator has removed this host")
            await asyncio.sleep(RETRY_S)
        await asyncio.sleep(world.random.random())  # time for a crash
        self.discovery, host.unusable, host.node_id = None, None, outcome.node_id
        world.counts["rejoined"] += 1
        return DataDirectory.open(
            PATH,
            cluster_id=CLUSTER_ID,
            node_id=host.node_id,
            members=world.listed,
            is_joining=True,
            disk=host.disk,
            make_incarnation=lambda: incarnation,
        )

    async def _answer(self, request: JoinRequest | None) -> ClusterDescription:
        if self.discovery is not None and self.host.unusable is not None:
            raise MemberEmpty("it waits to rejoin", CLUSTER_ID, NO_NODE)
        return await super()._answer(request)

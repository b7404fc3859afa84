"""An operator who replaces a disk or a machine as docs/operations/members.md says, amid the other faults."""

import asyncio
from contextlib import asynccontextmanager

from kvstore.client import RequestRefused
from raft import MemberRemoved
from tests.cluster_simulator.cluster import RECOVERY_S, eventually
from tests.cluster_simulator.faults import Trouble, switched_off, untroubled
from tests.cluster_simulator.settings import DEAD_VOTER_S
from tests.cluster_simulator.world.loop import now_s, until
from tests.cluster_simulator.world.machine import peer_urls

PATIENCE_S = 2 * RECOVERY_S
"""The other faults end within the first half."""


class Operator:
    def __init__(self, cluster):
        self._cluster, self._random = cluster, cluster.random_for("operator")
        self._retired = None

    async def work(self, members):
        cluster, random = self._cluster, self._random
        if cluster.settings.is_degraded:
            return
        voters = [machine for machine, member in members.items() if not member.is_learner]
        machine = cluster.pick(voters, random)
        await asyncio.sleep(random.uniform(0, 5))
        if cluster.settings.replaces == "disk":
            await self._replace_disk(machine, members[machine].member_id)
        elif cluster.settings.replaces == "machine":
            await self._replace_machine(machine, members[machine].member_id)
        if cluster.settings.has_target:
            voters.remove(machine)
            machine = cluster.pick(voters, random)
            async with self._out_of_service("maintenance", machine):
                # If the old machine waits as a spare, give it the time to take the vote.
                has_spare = cluster.settings.replaces == "machine" and not self._retired
                end_s = now_s() + (6 if has_spare else random.uniform(1, 3)) * DEAD_VOTER_S
                await until(
                    lambda: machine not in cluster.health.voters or now_s() > end_s, "its end", PATIENCE_S
                )
            machine.start()

    async def check(self):
        """Once it reaches the cluster, a retired machine must exit instead of waiting as a spare."""
        if machine := self._retired:
            await until(lambda: not machine.process, f"{machine.name} was retired, and exits")

    @asynccontextmanager
    async def _out_of_service(self, kind, machine):
        cluster = self._cluster
        await until(lambda: machine in untroubled(cluster), "the fault ends", PATIENCE_S)
        trouble = Trouble(kind, machine)
        trouble.begin(cluster)
        with switched_off(cluster, machine):
            yield
        trouble.end(cluster)

    async def _replace_disk(self, machine, member_id):
        async with self._out_of_service("new_disk", machine):
            machine.replace_disk()
            if not self._cluster.settings.auto_join:
                await self._replace_member(member_id, machine.name)
        self._cluster.start(machine, "existing")
        await until(lambda: machine.is_ready, f"{machine.name} serves with its new disk", PATIENCE_S)

    async def _replace_machine(self, old, member_id):
        """The new machine is in the same zone. The old one is repaired, and switched on again."""
        cluster = self._cluster
        old.expected_errors += (MemberRemoved,)
        async with self._out_of_service("new_machine", old):
            if cluster.settings.has_target:
                await asyncio.sleep(DEAD_VOTER_S)
            else:
                await self._replace_member(member_id, f"n{len(cluster.machines) + 1}")
            cluster.start(new := cluster.add_machine(cluster.zones[old]), "existing")

            async def check_replaced():
                voters = await cluster.voters()
                assert new in voters and new.is_ready and old not in voters

            await eventually(check_replaced, f"{new.name} replaces {old.name}", timeout_s=PATIENCE_S)
            if not cluster.settings.has_target or self._random.random() < 0.5:
                await eventually(lambda: self._retire(old, member_id), "member remove", timeout_s=PATIENCE_S)
        old.start()

    async def _replace_member(self, member_id, name):
        async def attempt():
            async with self._cluster.client() as client:
                if any(each.member_id == member_id for each in (await client.member_list()).members):
                    await client.member_replace(member_id, peer_urls(name))

        await eventually(attempt, "member replace", timeout_s=PATIENCE_S)

    async def _retire(self, machine, member_id):
        async with self._cluster.client() as client:
            try:
                await client.member_remove(member_id)
            except RequestRefused as error:
                if "member not found" not in str(error):
                    raise
        self._cluster.world.note(f"{machine.name} is retired")
        self._retired = machine
        self._cluster.world.spawn(self._check_stays_out(machine))

    async def _check_stays_out(self, machine):
        while True:
            await asyncio.sleep(0.5)
            assert not machine.is_ready, f"{machine.name} was retired, and serves again"

"""Founds the cluster of a seed, and tells its state, with the same calls as an operator."""

import asyncio
from collections import Counter
from random import Random

from kvstore.client import Client, ClientError
from raft import MemberRemoved
from tests.cluster_simulator.health import Health
from tests.cluster_simulator.world.loop import now_s, until
from tests.cluster_simulator.world.machine import initial_cluster, peer_urls
from tests.support.kvstore.auth import PASSWORD

RECOVERY_S = 60
"""How long a cluster may take for elections, restarts, snapshots and changes of its members."""


async def eventually(attempt, what, errors=(ClientError, AssertionError), timeout_s=RECOVERY_S):
    """Return the result of the first `attempt()` that raises none of `errors`."""
    deadline_s = now_s() + timeout_s
    while True:
        try:
            return await attempt()
        except errors as error:
            assert now_s() < deadline_s, f"not within {timeout_s} s: {what}: {error}"
        await asyncio.sleep(1)


async def enable_authentication(client):
    await client.auth.user_add("root", PASSWORD)
    await client.auth.role_add("root")
    await client.auth.user_grant_role("root", "root")
    await client.auth.enable()


class Cluster:
    def __init__(self, world, settings, random):
        self.world, self.settings, self.random = world, settings, random
        self.machines, self.endpoints, self.zones, self.labels = [], [], {}, {}
        self._client_hosts = {}
        """By zone."""
        self.troubles = []
        """All faults so far."""
        self.health, self.counts = Health(self), Counter()
        self.may_write = asyncio.Event()
        """While it is not set, clients begin no new work."""
        self.may_write.set()
        self.large_values = []
        """What clients have written into files of values, the newest last."""

    @property
    def learners(self):
        """The machines that were added as learners, and stay that."""
        return self.machines[self.settings.voters :][: self.settings.learners]

    def random_for(self, purpose):
        """Return a separate generator, so that a seed's faults change little when the product does."""
        return Random(f"{self.world.seed} {purpose}")

    def client(self, endpoints=None, user="root", **options):
        login = {"user": user, "password": PASSWORD} if self.settings.has_users else {}
        return Client(
            endpoints or self.random.sample(self.endpoints, len(self.endpoints)), **login, **options
        )

    def spawn_client(self, work, near=None):
        """Run `work` in the zone of the machine `near`, or in any zone."""
        zone = self.zones[near] if near else self.random.choice([*self._client_hosts])
        return self.world.spawn(work, self._client_hosts[zone])

    def draw_disks(self, slowest):
        """Give each disk a healthy speed, and the lowest only to the machine `slowest`."""
        *others, last = self.settings.disks_s
        for machine in self.machines:
            job_s = self.random.choice(others) if others and machine is not slowest else last
            machine.disk.job_s = machine.disk.healthy_job_s = job_s

    def add_machine(self, zone, priority=1):
        machine = self.world.machine(f"n{len(self.machines) + 1}")
        machine.expected_errors = (MemberRemoved,) * self.settings.has_target
        machine.has_tokens = self.settings.has_users
        self.zones[machine], self.labels[machine] = zone, {"zone": zone, "leader-priority": str(priority)}
        for other, host in self._client_hosts.items():
            for link in self.links_between(machine, host):
                if self.settings.client_delays_s:
                    link.delay_s = self.random.choice(self.settings.client_delays_s)
                elif other != zone:
                    link.delay_s = self.settings.delays_s[zone] + self.settings.delays_s[other]
        for other in self.machines:
            if self.zones[other] != zone:
                for link in self.links_between(machine, other):
                    link.delay_s = self.settings.delays_s[zone] + self.settings.delays_s[self.zones[other]]
                    link.bytes_per_s = self.settings.bytes_per_s
        self.machines.append(machine)
        self.endpoints.append(machine.endpoint)
        return machine

    def links_between(self, one, other):
        links = self.world.network.links
        return links[one.address, other.address], links[other.address, one.address]

    def start(self, machine, state):
        listed = initial_cluster(each.name for each in self.machines)
        labels = ",".join(map("=".join, self.labels[machine].items()))
        machine.start(listed, f"--initial-cluster-state={state}", f"--labels={labels}", *self.settings.flags)

    async def found(self):
        settings = self.settings
        self._client_hosts = {zone: self.world.add_client_host(f"in {zone}") for zone in settings.delays_s}
        places = [*zip(settings.zones, settings.priorities, strict=True)]
        for machine in [self.add_machine(*place) for place in places[: settings.voters]]:
            self.start(machine, "new")
        await self._wait_until_ready()
        async with Client(self.endpoints) as client:
            for place in places[settings.voters :]:
                learner = self.add_machine(*place)
                await client.member_add(peer_urls(learner.name), is_learner=True)
                self.start(learner, "existing")
                await self._wait_until_ready()
            if settings.policy:
                await eventually(lambda: client.ack_set(settings.policy), "all labels are published")
            if settings.has_users:
                await enable_authentication(client)
        self.draw_disks(self.pick())

    async def _wait_until_ready(self):
        await until(lambda: all(machine.is_ready for machine in self.machines), "a new cluster is ready")
        await asyncio.sleep(12 * self.settings.round_trip_s)  # it changes its configuration a few times

    async def members(self, endpoints=None):
        """Return each member by its machine. Raises ClientError."""
        async with self.client(endpoints) as client:
            listed = (await client.member_list()).members
        by_urls = {member.peer_urls: member for member in listed}
        return {each: by_urls[urls] for each in self.machines if (urls := peer_urls(each.name)) in by_urls}

    async def voters(self, endpoints=None):
        return [
            machine for machine, member in (await self.members(endpoints)).items() if not member.is_learner
        ]

    async def zones_of_voters(self, machine):
        """Return the label `zone` of each voter, as `machine` lists it. Raises ClientError."""
        voters = await self.voters([machine.endpoint])  # waits until it has applied all changes
        async with self.client([machine.endpoint]) as client:
            listed = (await client.ack_status(machine.endpoint)).members
        zones = {each.name: dict(each.labels).get("zone") for each in listed}
        return {each: zones.get(each.name) for each in voters}

    @property
    def leader(self):
        """The machine that believes that it leads in the newest term, or None. This looks inside."""
        running = (each for each in self.machines if each.is_ready)
        leaders = [each for each in running if each.node.leader == each.node.node_id]
        return max(leaders, key=lambda each: each.node.term, default=None)

    def pick(self, machines=None, random=None):
        """Return one of `machines` or of all, and the leader more often than another."""
        machines = machines or self.machines
        return (random or self.random).choice(
            [*machines, self.leader if self.leader in machines else machines[0]]
        )

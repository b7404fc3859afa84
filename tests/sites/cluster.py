"""n1 and n2 in the site `main`, and n3 in `dr`, with a round trip of 100 ms between the sites."""

import asyncio

import ngrpc
from kvstore.client import Client
from tests.cluster_simulator.cluster import enable_authentication
from tests.cluster_simulator.scripted import force_new_cluster
from tests.cluster_simulator.world.loop import until
from tests.cluster_simulator.world.machine import initial_cluster
from tests.cluster_simulator.world.participant import Participant
from tests.cluster_simulator.world.world import World
from tests.support.kvstore.auth import PASSWORD
from tests.support.scenarios import run_by

ZONES = {"n1": "main", "n2": "main", "n3": "dr"}
ONE_WAY_S = 0.05


class Sites:
    def __init__(self, world, policy, has_users):
        self.policy, self._network, self._has_users = policy, world.network, has_users
        self._machines = {name: world.machine(name) for name in ZONES}
        *near, far = (each.address for each in self._machines.values())
        self._routes = [route for each in near for route in ((each, far), (far, each))]
        self.one_way_s = ONE_WAY_S
        self.channels = {name: ngrpc.insecure_channel(f"{name}:2379") for name in ZONES}
        """For calls without the client library's retries."""
        self.participant = Participant(world)
        self.report = {}
        """What force-new-cluster has said."""

    @property
    def one_way_s(self):
        return self._network.links[self._routes[0]].delay_s

    @one_way_s.setter
    def one_way_s(self, delay_s):
        for route in self._routes:
            self._network.links[route].delay_s = delay_s

    @property
    def is_cut(self):
        return self._network.is_cut(self._routes[0])

    @is_cut.setter
    def is_cut(self, is_cut):
        if is_cut != self.is_cut:
            (self._network.cut if is_cut else self._network.heal)(self._routes)

    @property
    def running(self):
        return {name: machine for name, machine in self._machines.items() if machine.is_ready}

    @property
    def leader(self):
        return next((each for each in self.running.values() if each.node.leader == each.node.node_id), None)

    async def found(self):
        for machine in self._machines.values():
            machine.has_tokens = self._has_users
            machine.start(initial_cluster(ZONES))
        await self.ready()
        if self._has_users:
            async with Client("n1:2379") as client:
                await enable_authentication(client)
        await self.configure()
        await asyncio.sleep(1)

    async def configure(self):
        await self.lead("n1")
        for name, member in self.running.items():
            await self.leader.node.set_labels(member.node.node_id, {"zone": ZONES[name]})
        if self.policy.is_on:
            await self.leader.node.set_ack_policy(self.policy, timeout_s=5)

    def start(self, name):
        self._machines[name].start()

    async def join(self, name):
        """Start a member that was added, with an empty data directory."""
        self._machines[name].replace_disk()
        self._machines[name].start(initial_cluster(ZONES), "--initial-cluster-state=existing")
        await self.ready()

    def kill(self, *names):
        for name in names:
            self._machines[name].kill()

    def force_new_cluster(self, name):
        self.report = force_new_cluster(self._machines[name])

    async def ready(self):
        started = [each for each in self._machines.values() if each.process]
        await until(lambda: self.leader and all(each.is_ready for each in started), "all serve")

    async def lead(self, name):
        await until(lambda: self.leader, "there is a leader")
        await self.leader.node.transfer_leadership(self.running[name].node.node_id)

    def client(self, names=ZONES):
        login = {"user": "root", "password": PASSWORD} if self._has_users else {}
        return Client([f"{name}:2379" for name in names], timeout_s=30, **login)


def run_sites(policy, work, *, has_users=False, seed=0):
    """Run `work(sites)`. Nothing depends on real time, or on chance other than `seed`."""

    async def script():
        sites = Sites(world, policy, has_users)
        await sites.found()
        await work(sites)

    world = World(seed, print)
    world.run(script)


def on_sites(policy, **options):
    """Decorate an async test to be run by `run_sites`."""
    return run_by(lambda work: run_sites(policy, work, **options))

"""What goes wrong with a machine for a while. Each kind of fault is a context manager."""

import asyncio
import math
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field

from kvstore.client import AckSettings, ClientError
from kvstore.storage.errors import StateError
from raft import LogStalled
from tests.cluster_simulator.cluster import eventually
from tests.cluster_simulator.loads import ALL_FAULTS, CUTS, PROCESSES, THIN_BYTES_PER_S
from tests.cluster_simulator.settings import draw_waiting
from tests.cluster_simulator.world.disk import FREE_BYTES
from tests.cluster_simulator.world.loop import now_s
from tests.cluster_simulator.world.machine import Machine
from tests.support.kvstore.files import flip

VALUE_FILES = "state/*/*.values"


@contextmanager
def _cut(cluster, routes):
    routes = [(one.address, other.address) for one, other in routes]
    cluster.world.network.cut(routes)
    yield
    cluster.world.network.heal(routes)


def _routes(machine, others):
    return [
        route for other in others if other is not machine for route in ((machine, other), (other, machine))
    ]


@contextmanager
def switched_off(cluster, machine):
    """Unlike after a kill, nobody is told that the connections have ended."""
    with _cut(cluster, _routes(machine, [*cluster.machines, *cluster.world.client_hosts])):
        machine.kill()
        cluster.counts["unsynced writes lost"] += machine.disk.lose_power()
        yield


@asynccontextmanager
async def kill(cluster, machine):
    machine.kill()
    yield
    machine.start()


@asynccontextmanager
async def stop(cluster, machine):
    await machine.stop()
    yield
    machine.start()


@asynccontextmanager
async def reboot(cluster, machine):
    with switched_off(cluster, machine):
        yield
    machine.start()


@asynccontextmanager
async def pause(cluster, machine):
    machine.start()
    machine.process.pause()
    yield
    machine.stalled_until_s = cluster.world.loop.now_s
    machine.process.resume()


@asynccontextmanager
async def isolation(cluster, machine):
    with _cut(cluster, _routes(machine, cluster.machines)):
        yield


@asynccontextmanager
async def one_way_cuts(cluster, machine):
    routes = _routes(machine, cluster.machines)
    with _cut(cluster, cluster.random.choice((routes[::2], routes[1::2], cluster.random.sample(routes, 2)))):
        yield


@asynccontextmanager
async def thin_links(cluster, machine):
    """Throttle what the machine receives."""
    links = [cluster.links_between(other, machine)[0] for other in cluster.machines]
    before = [link.bytes_per_s for link in links]
    for link in links:
        link.bytes_per_s = THIN_BYTES_PER_S / 5
    yield
    for link, bytes_per_s in zip(links, before, strict=True):
        link.bytes_per_s = bytes_per_s


@asynccontextmanager
async def slow_disk(cluster, machine):
    machine.expected_errors += (LogStalled,)
    machine.disk.job_s = cluster.random.choice((0.3, 2, math.inf))
    cluster.world.note(f"a write to the disk of {machine.name} takes {machine.disk.job_s} s")
    yield
    machine.disk.job_s, machine.stalled_until_s = machine.disk.healthy_job_s, cluster.world.loop.now_s


@asynccontextmanager
async def full_disk(cluster, machine):
    machine.disk.free_bytes = cluster.random.choice((0, 12 << 20))
    yield
    machine.disk.free_bytes = FREE_BYTES


def damage_values(cluster, machine):
    """Flip bits in some of the last large values, of which other voters keep an intact copy."""
    copies_needed = 2 if cluster.settings.replaces or cluster.settings.has_target else 1
    others = [each for each in cluster.health.voters if each is not machine]
    stored = {path: path.read_bytes() for path in sorted(machine.data_dir.glob(VALUE_FILES))}
    found = [(path, each) for each in cluster.large_values[-30:] for path in stored if each in stored[path]]
    for path, value in cluster.random.sample(found, min(len(found), 3)):
        if sum(each.holds(value, [VALUE_FILES]) for each in others) >= copies_needed:
            flip(str(path), stored[path].index(value) + cluster.random.randrange(len(value)))
            cluster.counts["flipped bits"] += 1


@asynccontextmanager
async def damaged_value(cluster, machine):
    damage_values(cluster, machine)
    yield


@asynccontextmanager
async def leader_move(cluster, machine):
    """An operator moves the leader here, and changes how writes wait for the ack policy."""
    with suppress(ClientError):
        async with cluster.client() as client:
            if cluster.leader and machine.is_ready:
                await client.move_leader(cluster.leader.endpoint, machine.node.node_id)
            if cluster.settings.policy:
                await client.ack_set(AckSettings(**draw_waiting(cluster.random)))
    yield


@asynccontextmanager
async def new_labels(cluster, machine):
    """An operator changes the priority of a member or its zone, and later takes that back."""

    async def set_labels(labels):
        if member := (await cluster.members()).get(machine):
            async with cluster.client() as client:
                await client.ack_set_labels(member.member_id, labels.items())

    changes = [{"leader-priority": each} for each in "03"]
    if not cluster.settings.has_target:  # a spare would not get its vote back with its own labels
        changes += [{"zone": each} for each in cluster.settings.delays_s]
    with suppress(ClientError):
        await set_labels(cluster.labels[machine] | cluster.random.choice(changes))
    yield
    await eventually(lambda: set_labels(cluster.labels[machine]), "the labels are restored")


@asynccontextmanager
async def resets(cluster, machine):
    """Clients lose their connections again and again, and with them the responses to their calls."""

    async def keep_resetting():
        while machine.process:
            machine.reset_clients()
            await asyncio.sleep(cluster.random.uniform(0, 1))

    resetting = cluster.world.spawn(keep_resetting())
    yield
    resetting.cancel()


FAULTS = {name: globals()[name] for name in ALL_FAULTS}
DISABLING = (*PROCESSES, *CUTS, "thin_links", "slow_disk", "full_disk")
"""The faults that keep a member from doing its share for as long as they last."""


@dataclass
class Trouble:
    """One fault of one machine. A machine has one at a time."""

    kind: str
    machine: Machine
    began_s: float = field(default_factory=now_s)
    ended_s: float = math.inf
    should_end: asyncio.Event = field(default_factory=asyncio.Event)

    def __str__(self):
        return f"{self.kind} of {self.machine.name}"

    def is_felt(self, since_s):
        """Whether clients may have noticed it since then. Some kinds only act when they begin and end."""
        is_momentary = self.kind in ("leader_move", "new_labels", "damaged_value")
        is_acting = since_s < self.began_s + 2 or (self.kind == "new_labels" and self.should_end.is_set())
        return since_s < self.ended_s and (is_acting or not is_momentary)

    def begin(self, cluster):
        cluster.troubles.append(self)
        cluster.counts[f"faults: {self.kind}"] += 1
        cluster.world.note(f"fault begins: {self}")

    def end(self, cluster):
        self.ended_s = now_s()
        cluster.world.note(f"fault ends: {self}")


def lasting(cluster):
    return [trouble for trouble in cluster.troubles if trouble.ended_s == math.inf]


def untroubled(cluster):
    troubled = [trouble.machine for trouble in lasting(cluster)]
    return [machine for machine in cluster.machines if machine not in troubled]


def inject(cluster, kind, machine):
    """Begin a fault, which lasts until its `should_end` is set."""

    async def last():
        async with FAULTS[kind](cluster, machine):
            await trouble.should_end.wait()
        trouble.end(cluster)

    trouble = Trouble(kind, machine)
    trouble.begin(cluster)
    cluster.world.spawn(last())
    return trouble


async def keep_damaging(cluster):
    """Damage other values on each member. Unlike a fault, this excuses nothing: a read waits for a repair."""
    while True:
        await asyncio.sleep(cluster.random.uniform(1, 3))
        for machine in cluster.random.sample(cluster.machines, len(cluster.machines)):
            machine.expected_errors += (StateError,) * bool(cluster.troubles)  # no copy may be in reach
            damage_values(cluster, machine)


async def keep_injecting(cluster):
    """Begin faults at random, until cancelled. They may hit a majority."""
    random, settings = cluster.random_for("faults"), cluster.settings
    if settings.is_degraded:
        followers = [each for each in cluster.machines if each is not cluster.leader]
        inject(cluster, random.choice(("kill", "reboot", "isolation")), random.choice(followers))
        await asyncio.sleep(random.uniform(0, 5))
    while settings.faults:
        spared = cluster.leader if settings.is_degraded else None
        if machines := [each for each in untroubled(cluster) if each is not spared]:
            kind = random.choice(settings.faults)
            for machine in machines if random.random() < 0.05 else [cluster.pick(machines, random)]:
                trouble = inject(cluster, kind, machine)
                cluster.world.loop.call_later(random.uniform(*settings.fault_s), trouble.should_end.set)
        await asyncio.sleep(random.expovariate(1 / settings.fault_interval_s))

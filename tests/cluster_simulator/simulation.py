"""The run of one seed, in four phases:

healthy    clients use a new cluster
faults     they strike at random, while an operator may replace a disk or a machine. In some seeds,
           the clients stop before the faults end. What still waits must then end without a further write
minority   in some seeds, only a majority is healed. It must serve every kind of call, however long the other
           faults last
healed     all machines run, and clients go on for a while. The cluster must survive the same losses as at
           first, and what clients were told must fit its history

In every phase, a call may fail only if a fault explains that (health.py).
"""

import asyncio
import traceback
import zlib
from contextlib import contextmanager
from random import Random

from raft.testing.simulator import Result
from tests.cluster_simulator.availability import check_available, lone_client
from tests.cluster_simulator.clients import unretried
from tests.cluster_simulator.clients.acks import acked_writes
from tests.cluster_simulator.clients.history import History
from tests.cluster_simulator.clients.leader_reads import leader_reads
from tests.cluster_simulator.clients.transactions import Transactions
from tests.cluster_simulator.cluster import RECOVERY_S, Cluster, eventually
from tests.cluster_simulator.faults import DISABLING, inject, keep_damaging, keep_injecting, lasting
from tests.cluster_simulator.loads import LOADS
from tests.cluster_simulator.replacements import Operator
from tests.cluster_simulator.settings import draw_settings
from tests.cluster_simulator.tolerance import survived_losses
from tests.cluster_simulator.world.loop import until
from tests.cluster_simulator.world.world import World

HEALTHY_S, HEALED_S = 2, 2
IN_ZONES = {
    "bulk": unretried.bulk,
    "bursts": unretried.bursts,
    "late retries": unretried.late_retries,
    "expiries": unretried.expiries,
}
NEAR_ALL = {
    "deadlines": unretried.deadlines,
    "revisions": unretried.revisions,
    "acked writes": acked_writes,
    "leader reads": leader_reads,
    "damage": keep_damaging,
}
"""These clients judge times or race with the log, so their own way to a member must be short."""
INITIATORS = {"sagas": ("saga", "saga"), "two phases": ("tcc", "xa"), "messages": ("msg",)}
LOGGED = {"snapshots installed": unretried.SNAPSHOT_INSTALLED, "repairs": "damaged values repaired"}
"""What is counted in the members' logs."""
LAST_EVENTS = 15


async def _simulate(cluster):
    world = cluster.world
    await cluster.found()
    history, transactions, operator = History(cluster), Transactions(cluster), Operator(cluster)
    world.note("phase: healthy")
    world.spawn(cluster.health.observe())
    with _under_load(cluster, transactions):
        await asyncio.gather(history.start(), asyncio.sleep(HEALTHY_S))
        world.note("phase: faults")
        operating = world.spawn(operator.work(await cluster.members()))
        injecting = world.spawn(keep_injecting(cluster))
        await asyncio.sleep(cluster.settings.faults_s)
        injecting.cancel()
    history.slow_down()
    if cluster.settings.heals_quietly:
        await _heal_quietly(cluster, operating, history, transactions)
    else:
        await _heal(cluster, cluster.machines, operating)

    if cluster.settings.has_minority_phase:
        world.note("phase: minority")
        if writable := await check_available(cluster, await _leave_a_minority_sick(cluster), transactions):
            await transactions.wait_until_ended(writable)

    world.note("phase: healed")
    await _heal(cluster, cluster.machines)
    await eventually(lambda: _check_tolerance(cluster), "the cluster survives the same losses")
    await until(cluster.health.is_calm, "all voters catch up", RECOVERY_S)
    with _under_load(cluster, transactions, without="bulk"):
        await asyncio.sleep(HEALED_S)
    history.stop()
    await history.check()
    await transactions.check()
    await operator.check()
    world.note(f"passed, after {world.network.segments} TCP segments")


@contextmanager
def _under_load(cluster, transactions, without=""):
    enabled, spawn = [name for name in cluster.settings.clients if name != without], cluster.world.spawn
    loads = [IN_ZONES[name](cluster) for name in enabled if name in IN_ZONES]
    loads += [transactions.keep_beginning(kind) for name in enabled for kind in INITIATORS.get(name, ())]
    tasks = [*map(cluster.spawn_client, loads)]
    tasks += [spawn(NEAR_ALL[name](cluster)) for name in enabled if name in NEAR_ALL]
    is_alone = "lone client" in enabled
    tasks.append(spawn(lone_client(cluster, transactions) if is_alone else unretried.steady(cluster)))
    yield
    for task in tasks:
        task.cancel()


async def _heal(cluster, machines, *tasks):
    """End the faults of `machines`, and wait for that and for `tasks`."""
    for trouble in lasting(cluster):
        if trouble.machine in machines:
            trouble.should_end.set()
    await asyncio.gather(*tasks)
    await until(
        lambda: all(each.machine not in machines for each in lasting(cluster)), "faults end", RECOVERY_S
    )


async def _heal_quietly(cluster, operating, history, transactions):
    """End all faults while no client begins anything, and wait until all that has begun has ended."""
    cluster.world.note("the clients stop")
    cluster.may_write.clear()
    await asyncio.sleep(cluster.random.uniform(0, 2))
    await _heal(cluster, cluster.machines, operating)
    await history.wait_until_idle()
    await transactions.wait_until_ended(await eventually(cluster.voters, "the voters are listed"))
    cluster.counts["quiet heals"] += 1
    cluster.world.note("the clients go on")
    cluster.may_write.set()


async def _leave_a_minority_sick(cluster):
    """Strike any machines, and heal all but a minority of the voters. Return the healthy machines."""
    random, voters = cluster.random_for("minority"), await eventually(cluster.voters, "the voters are listed")
    healthy = [*cluster.machines]
    for _ in range((len(voters) - 1) // 2):
        healthy.remove(cluster.pick([each for each in voters if each in healthy], random))
    for machine in cluster.machines:
        if machine not in healthy or random.random() < 0.3:
            inject(cluster, random.choice(DISABLING), machine)
            await asyncio.sleep(random.uniform(0, 2))
    await _heal(cluster, healthy)
    await asyncio.sleep(random.choice((0, 0, 0, 5, 25)))  # some faults take long to do harm
    return healthy


async def _check_tolerance(cluster):
    settings, zones = cluster.settings, await cluster.zones_of_voters(cluster.pick(await cluster.voters()))
    zones, ready = (
        {each.name: zone for each, zone in zones.items()},
        [each for each in zones if each.is_ready],
    )
    assert zones == {each.name: cluster.zones[each] for each in ready}, f"not as listed: {zones}"
    before = survived_losses(settings.policy, settings.zones[: settings.voters])
    lost = before - survived_losses(settings.policy, [*zones.values()])
    assert not lost, f"the voters {zones} no longer have {min(lost)}"


def run_seed(seed, trace=None, load=None, **conditions):
    """Run a seed. The detail of a violation has the settings and a timeline. `trace` gets each event.
    Without a `load`, consecutive seeds take each in turn."""
    random, world = Random(seed), World(seed, trace)
    cluster = Cluster(world, draw_settings(random, load or [*LOADS][seed % len(LOADS)], **conditions), random)
    violation = detail = ""
    if trace:
        trace(cluster.settings)
    try:
        world.run(lambda: _simulate(cluster))
    except Exception as error:
        is_verdict = isinstance(error, AssertionError) and error.args
        violation = str(error) if is_verdict else "".join(traceback.format_exception(error))
        earlier = [event for event in world.events[:-LAST_EVENTS] if not event.process]
        detail = "\n".join(map(str, (cluster.settings, *earlier, *world.events[-LAST_EVENTS:])))
    for name, text in LOGGED.items():
        cluster.counts[name] = sum(text in event.text for event in world.events)
    cluster.counts["simulated seconds"] = round(world.events[-1].at_s)
    trace_hash = zlib.crc32(repr(world.events).encode())
    return Result(seed, violation, detail, len(world.events), trace_hash, cluster.counts)

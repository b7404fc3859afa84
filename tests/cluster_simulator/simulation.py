"""The run of one seed, in four phases:

healthy    clients use a new cluster, which must refuse nothing
faults     they strike at random, while an operator replaces a disk or a machine
minority   only a majority is healed. It must serve every kind of call, however long the other faults last
healed     all machines run. The cluster must survive the same losses as at first, and what clients were
           told must fit its history
"""

from __future__ import annotations

import asyncio
import traceback
import zlib
from random import Random

from raft.testing import Result
from tests.cluster_simulator.availability import check_available
from tests.cluster_simulator.clients.acks import acked_writes
from tests.cluster_simulator.clients.history import WORKERS, History
from tests.cluster_simulator.clients.leader_reads import leader_reads
from tests.cluster_simulator.clients.sagas import Sagas
from tests.cluster_simulator.clients.unretried import bulk, bursts, revisions
from tests.cluster_simulator.cluster import RECOVERY_S, Cluster, eventually
from tests.cluster_simulator.faults import FAMILIES, FAULTS, inject, keep_injecting, lasting
from tests.cluster_simulator.replacements import Operator
from tests.cluster_simulator.settings import draw_settings
from tests.cluster_simulator.tolerance import survived_losses
from tests.cluster_simulator.world.loop import until
from tests.cluster_simulator.world.world import World

HEALTHY_S, FAULTS_S = 5, 20
LOADS = {"bulk": bulk, "bursts": bursts, "revisions": revisions}
CLIENTS = (*LOADS, *WORKERS, "watches", "sagas")
LAST_EVENTS = 15


async def _simulate(cluster):
    world, enabled = cluster.world, cluster.settings.clients
    await cluster.found()
    history, sagas, operator = History(cluster), Sagas(cluster), Operator(cluster)
    world.note("phase: healthy")
    loads = [world.spawn(load(cluster)) for name, load in LOADS.items() if name in enabled]
    callers = [world.spawn(each(cluster)) for each in (leader_reads, acked_writes)]
    if "sagas" in enabled:
        callers.append(world.spawn(sagas.keep_submitting()))
    await asyncio.gather(history.start(), asyncio.sleep(HEALTHY_S))

    world.note("phase: faults")
    operating = world.spawn(operator.work(await cluster.members()))
    loads.append(world.spawn(keep_injecting(cluster)))
    await asyncio.sleep(FAULTS_S)
    for task in loads:
        task.cancel()
    await _heal(cluster, cluster.machines, operating)

    world.note("phase: minority")
    await check_available(cluster, await _leave_a_minority_sick(cluster), sagas)

    world.note("phase: healed")
    history.stop()
    for task in callers:
        task.cancel()
    await _heal(cluster, cluster.machines)
    await eventually(lambda: _check_tolerance(cluster), "the cluster survives the same losses")
    await sagas.check()
    await history.check()
    await operator.check()
    world.note(f"passed, after {world.network.segments} TCP segments")


async def _heal(cluster, machines, *tasks):
    """End the faults of `machines`, and wait for that and for `tasks`."""
    for trouble in lasting(cluster):
        if trouble.machine in machines:
            trouble.should_end.set()
    await asyncio.gather(*tasks)
    await until(
        lambda: all(each.machine not in machines for each in lasting(cluster)), "faults end", RECOVERY_S
    )


async def _leave_a_minority_sick(cluster):
    """Strike any machines, and heal all but a minority. Return the healthy ones."""
    random, healthy = cluster.random_for("minority"), [*cluster.machines]
    for _ in range(cluster.settings.voters // 2):
        healthy.remove(cluster.pick(healthy, random))
    for machine in cluster.machines:
        if machine not in healthy or random.random() < 0.3:
            inject(cluster, random.choice([*FAULTS]), machine)
            await asyncio.sleep(random.uniform(0, 2))
    await _heal(cluster, healthy)
    await asyncio.sleep(random.choice((0, 0, 0, 5, 25)))  # some faults take long to do harm
    return healthy


async def _check_tolerance(cluster):
    settings, voters = cluster.settings, await cluster.voters()
    async with cluster.client() as client:
        listed = (await client.ack_status(voters[0].endpoint)).members
    zones = {each.name: dict(each.labels).get("zone") for each in listed if not each.is_learner}
    assert zones == {each.name: cluster.zones[each] for each in voters if each.is_ready}, (
        f"not as listed: {zones}"
    )
    before = survived_losses(settings.policy, settings.zones[: settings.voters])
    lost = before - survived_losses(settings.policy, [*zones.values()])
    assert not lost, f"the voters {zones} no longer have {min(lost)}"


def run_seed(seed, trace=None):
    """Run a seed. The detail of a violation has the settings and a timeline. `trace` gets each event."""
    random, world = Random(seed), World(seed, trace)
    cluster = Cluster(world, draw_settings(random, FAMILIES, CLIENTS), random)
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
    cluster.counts["simulated seconds"] = round(world.events[-1].at_s)
    trace_hash = zlib.crc32(repr(world.events).encode())
    return Result(seed, violation, detail, len(world.events), trace_hash, cluster.counts)

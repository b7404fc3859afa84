"""The clocks of the nodes come together again after an outage, and never go back."""

import asyncio

from coordinator.clocks.clock import EXTRAPOLATION_MS_MAX, LEAD_MS_MAX, Clock
from coordinator.transaction import Status
from tests.support.coordinator.world import Node, World, tcc, virtually


class ManualClock:
    def __init__(self):
        self.now_s = 0.0
        self.clock = Clock(lambda: self.now_s)

    def receive(self, value, stopped_ms=0):
        """`stopped_ms`: for how long the clock of the primary has stood still so far."""
        self.clock.observe(value)
        self.clock.observe_steady(value + stopped_ms)


def test_a_node_that_has_extrapolated_further_waits_for_the_primary():
    node = ManualClock()
    node.now_s = 60.0
    readings = [node.clock.now()]
    for stored in range(0, 10_000, 500):  # a primary that resumes from the value before the outage
        node.receive(stored, stopped_ms=60_000)
        readings.append(node.clock.now())
        node.now_s += 0.5
    assert readings == sorted(readings) and readings[0] == EXTRAPOLATION_MS_MAX
    assert readings[-1] == stored + LEAD_MS_MAX


def test_values_that_arrive_ever_later_do_not_slow_the_clock():
    node = ManualClock()
    for stored in range(0, 10_000, 500):
        node.now_s += 1
        node.receive(stored)
    assert node.clock.now() == 20_000


@virtually
async def test_the_first_transaction_gets_its_whole_timeout_at_a_node_that_has_just_started():
    async with World() as world:
        await asyncio.sleep(60)
        world.nodes.append(new := await Node(world, "new").start())
        await new.coordinator.prepare(tcc(timeout_to_fail_s=6))
        new.kill()
        await asyncio.sleep(5.5)
        assert (await world.client.get("g")).status is Status.PREPARED
        assert (await world.finished("g", 3)).status is Status.FAILED

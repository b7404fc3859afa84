"""The clocks of the nodes come together again after an outage, and never go back."""

from __future__ import annotations

from coordinator.clock import EXTRAPOLATION_MS_MAX, LEAD_MS_MAX, Clock


class Node:
    def __init__(self):
        self.now_s = 0.0
        self.clock = Clock(lambda: self.now_s)


def test_a_node_that_has_extrapolated_further_waits_for_the_primary():
    node = Node()
    node.now_s = 60.0
    readings = [node.clock.now()]
    for stored in range(0, 10_000, 500):  # a primary that resumes from the value before the outage
        node.clock.observe(stored)
        readings.append(node.clock.now())
        node.now_s += 0.5
    assert readings == sorted(readings) and readings[0] == EXTRAPOLATION_MS_MAX
    assert readings[-1] == stored + LEAD_MS_MAX


def test_the_time_that_heartbeats_take_to_commit_does_not_slow_the_primary():
    primary = Node()
    for _ in range(20):
        written = primary.clock.now()
        primary.now_s += 0.5
        primary.clock.observe(written)
    assert primary.clock.now() == 10_000

"""The election after a leader's failure, among cores with default timers whose messages take time."""

import heapq
from itertools import count
from random import Random
from typing import NamedTuple

from raft.core.election_timer import ElectionTimer
from raft.core.messages import Heartbeat
from raft.core.placement import PRIORITY_LABEL
from raft.core.types import HardState, Membership
from tests.raft.core.helpers.node import MemoryLog, Node, terms_log

TICK_MS = 50
TIMEOUT_MS = 1000
OPTIONS = {"election_timeout_ticks": TIMEOUT_MS // TICK_MS, "heartbeat_ticks": 2}


class PlainTimer(ElectionTimer):
    """A timer that relies on random timeouts alone."""

    def postpone(self):
        return False

    def suspect_leader(self):
        super().suspect_leader()
        self._randomize_short_timeout()


class Outcome(NamedTuple):
    leader: int
    elections: int
    pause_ms: float


def fail_over(logs, delays_ms, seed, *, is_killed, restarts=False, priorities=(), plain=()):
    """Let member 1 fail as the leader. Return the Outcome at the next commit, or None if there is none.

    `logs`: the length of each member's log. `delays_ms`: the links that work, by sender and receiver.
    `is_killed`: the leader's port refuses connections. `restarts`: it takes part in the election.
    `plain`: the members that have a PlainTimer.
    """
    random, order, events = Random(seed), count(), []
    labels = tuple((i, ((PRIORITY_LABEL, str(each)),)) for i, each in enumerate(priorities, 1))
    membership = Membership(frozenset(range(1, len(logs) + 1)), labels=labels)

    def schedule(at_ms, member, event):
        heapq.heappush(events, (at_ms, next(order), member, event))

    nodes = {}
    for i in range(1 if restarts else 2, len(logs) + 1):
        disk = MemoryLog(terms_log(*[1] * logs[i - 1]))
        nodes[i] = node = Node(i, membership, disk, HardState(1, 1, 0), OPTIONS, random)
        if i in plain:
            node.core.election_timer = PlainTimer(node.config, random)
        schedule(random.uniform(0, TICK_MS), i, "tick")
        if (1, i) in delays_ms:
            for at_ms in 0, delays_ms[1, i]:
                schedule(at_ms, i, Heartbeat(1, i, 1, 0))
            if is_killed:  # the stream ends, and a new connection is refused
                schedule(3 * delays_ms[1, i] + random.uniform(0, 10), i, "refused")
    while events[0][0] < 12 * TIMEOUT_MS:
        now_ms, _, i, event = heapq.heappop(events)
        core = nodes[i].core
        if event == "tick":
            core.tick()
            schedule(now_ms + TICK_MS, i, event)
        elif event == "refused":
            core.connection_refused(1)
        else:
            core.step(event)
        for message in nodes[i].settle():
            if message.to in nodes and (i, message.to) in delays_ms:
                schedule(now_ms + delays_ms[i, message.to], message.to, message)
        if core.commit_index:
            return Outcome(i, core.term - 1, now_ms)
    return None

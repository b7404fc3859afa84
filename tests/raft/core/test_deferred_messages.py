"""When a leader sends the messages that it has deferred. On virtual time."""

import asyncio

import pytest

from raft.core.deferred_messages import COMMIT_DELAY_S, ROUND_DELAY_S
from raft.core.messages import AppendEntries, AppendEntriesReply, Heartbeat, HeartbeatReply
from raft.core.ready import LoopDelay
from tests.raft.core.helpers.node import voters
from tests.raft.core.helpers.one_node import leader_in, of_kind
from tests.support.virtual_loop import virtually


class Leader:
    def __init__(self):
        self.node = leader_in(voters(1, 2, 3), delays_commits=True, asks_quorum_first=True)
        self.sent = []
        self.applied_s = -1

    def settle(self, *replies):
        loop, sent = asyncio.get_running_loop(), self.node.step(*replies)
        self.sent += sent
        while self.node.timers:
            timer = self.node.timers.pop()
            loop.call_later(timer.delay_s, self.fire, timer)
        return sent

    def fire(self, timer):
        self.node.raw.timer_fired(timer)
        self.settle()

    async def write(self, replication_s):
        now_s = asyncio.get_running_loop().time
        expects_more = now_s() - self.applied_s <= COMMIT_DELAY_S
        index = self.node.raw.propose([b"x"], expects_more=expects_more).first_index
        self.settle()
        await asyncio.sleep(replication_s)
        self.settle(AppendEntriesReply(2, 1, 1, rejected=False, match_index=index))
        self.applied_s = now_s()

    def read(self, confirmed_by=None):
        position = self.node.raw.read_index()
        self.settle()
        if confirmed_by:
            self.settle(HeartbeatReply(confirmed_by, 1, 1, read_position=position))

    def announced_commits(self):
        appends = of_kind(AppendEntries, self.sent)
        return [append.commit_index for append in appends if append.to == 2 and not append.entries]

    def rounds_sent_to(self, member):
        return [one.read_position for one in of_kind(Heartbeat, self.sent) if one.to == member]


@pytest.mark.parametrize("replication_s", [0, 0.01])
@virtually
async def test_rare_commits_are_announced_at_once(replication_s):
    leader = Leader()
    for index in (2, 3, 4):
        await leader.write(replication_s)
        assert leader.announced_commits()[-1] == index
        await asyncio.sleep(3 * COMMIT_DELAY_S)


@pytest.mark.parametrize("replication_s", [0, 0.01])
@virtually
async def test_of_a_series_of_commits_only_the_first_and_the_last_are_announced(replication_s):
    leader = Leader()
    for _ in range(10):
        await leader.write(replication_s)
        await asyncio.sleep(COMMIT_DELAY_S / 2)
    await asyncio.sleep(2 * COMMIT_DELAY_S)
    assert leader.announced_commits() == [2, 11]


@virtually
async def test_the_other_follower_is_asked_only_when_the_quickest_is_late():
    leader = Leader()
    for _ in range(10):
        leader.read(confirmed_by=3)
        await asyncio.sleep(ROUND_DELAY_S / 3)
    leader.read()
    assert leader.rounds_sent_to(2) == [1]
    await asyncio.sleep(2.1 * ROUND_DELAY_S)
    assert leader.rounds_sent_to(2) == [1, 11]


class DistantLeader(Leader):
    """Its followers answer after a round trip. Member 3 is the quicker one, and dies at round 10."""

    def __init__(self, round_trip_s):
        super().__init__()
        self.round_trip_s = round_trip_s
        self.confirmed_s = []

    def settle(self, *replies):
        loop = asyncio.get_running_loop()
        for one in of_kind(Heartbeat, super().settle(*replies)):
            if one.to == 2 or one.read_position < 10:
                reply = HeartbeatReply(one.to, 1, 1, read_position=one.read_position)
                loop.call_later(self.round_trip_s - one.to * 1e-5, self.settle, reply)
        if self.node.reads:
            self.confirmed_s += [loop.time()] * (self.node.reads[-1].position - len(self.confirmed_s))


@pytest.mark.parametrize("round_trip_s", [0.03, 0.15])
@virtually
async def test_under_load_a_read_takes_one_round_trip(round_trip_s):
    leader, began_s = DistantLeader(round_trip_s), []
    for _ in range(400):
        began_s.append(asyncio.get_running_loop().time())
        leader.node.core.read_index()
        leader.settle()
        await asyncio.sleep(0.001)
    await asyncio.sleep(1)
    waits_s = [end - start for start, end in zip(began_s, leader.confirmed_s, strict=True)]
    assert 0.99 * round_trip_s < min(waits_s) <= max(waits_s) < round_trip_s + 3 * ROUND_DELAY_S


@virtually
async def test_a_busy_leader_batches_entries_but_does_not_wait_for_a_distant_member():
    leader = Leader()
    leader.node.report(LoopDelay(0.002))
    for _ in range(20):
        leader.node.core.propose([b"x"])
        leader.settle()
        await asyncio.sleep(0.001)
    await asyncio.sleep(0.012)
    sizes = [len(append.entries) for append in of_kind(AppendEntries, leader.sent) if append.to == 2]
    assert sum(sizes) == 20
    assert len(sizes) <= 5


def test_a_timer_of_an_earlier_term_is_ignored():
    node = leader_in(voters(1, 2, 3), asks_quorum_first=True)
    node.raw.read_index()
    node.settle()
    [timer] = node.timers
    node.raw.timer_fired(timer._replace(term=0))
    assert node.core.leadership.reads.timed

"""One election is enough among distant members, and no partial partition loses its leader for that."""

from itertools import combinations, compress, permutations, product
from math import dist
from random import Random

import pytest

from raft.core.messages import Heartbeat, PreVote
from raft.core.ready import ConnectionRefused, Role
from tests.raft.core.helpers.failover import TIMEOUT_MS, fail_over
from tests.raft.core.helpers.node import ELECTION_TICKS, Node, voters

EVERYONE = range(1, 6)


def equal_links(size, round_trip_ms):
    return dict.fromkeys(permutations(range(1, size + 1), 2), round_trip_ms / 2)


def scattered_links(size, round_trip_ms, random):
    places = [(random.random(), random.random()) for _ in range(size + 1)]
    return {
        (a, b): ms * dist(places[a], places[b]) for (a, b), ms in equal_links(size, round_trip_ms).items()
    }


@pytest.mark.parametrize(
    ("logs", "priorities", "winner"),
    [((1, 1, 1), (), 2), ((1, 1, 1), (1, 1, 2), 3), ((2, 1, 2), (1, 2, 1), 3), ((2, 1, 2), (1, 1, 0), 3)],
)
def test_rivals_rank_by_log_then_priority_then_id(logs, priorities, winner):
    for seed in range(5):
        outcome = fail_over(logs, equal_links(3, 150), seed, is_killed=True, priorities=priorities)
        assert (outcome.leader, outcome.elections) == (winner, 1)


def test_a_member_postpones_its_campaign_once_for_each_loss_of_a_leader():
    node = Node(3, voters(1, 2, 3))
    for _ in range(2):
        node.step(Heartbeat(1, 3, 1, 0))
        node.report(ConnectionRefused(1))
        roles = []
        for _ in range(3 * ELECTION_TICKS):
            (reply,) = node.step(PreVote(2, 3, 2, last_index=0, last_term=0))
            assert reply.granted
            roles.append(node.core.role)
            node.tick()
        assert roles.count(Role.FOLLOWER) == roles.index(Role.PRE_CANDIDATE) == ELECTION_TICKS // 2


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize(("round_trip_ms", "is_killed"), [(30, True), (70, True), (150, True), (150, False)])
def test_under_two_percent_of_failures_split_the_votes(size, round_trip_ms, is_killed):
    splits = 0
    for seed in range(400):
        random = Random(f"case {seed}")
        logs, priorities, links = [1] * size, (), equal_links(size, round_trip_ms)
        if seed % 2:
            logs, priorities = random.choices((1, 2), k=size), random.choices((0, 1, 1, 2), k=size)
            links = scattered_links(size, round_trip_ms, random)
        splits += fail_over(logs, links, seed, is_killed=is_killed, priorities=priorities).elections > 1
    assert splits < 8


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 5])
def test_members_of_an_earlier_release_split_no_more_votes_than_among_themselves(size):
    def splits(plain):
        links = equal_links(size, 70)
        outcomes = (fail_over([1] * size, links, seed, is_killed=True, plain=plain) for seed in range(200))
        return sum(outcome.elections > 1 for outcome in outcomes)

    before, mixed = splits(EVERYONE), [splits({2, 4}), splits({3, 5})]
    assert sum(mixed) / 2 < before


def added_pauses_ms(cases):
    """Check that each case elects a leader if it does with plain timers. Yield how much later."""
    for seed, (logs, links, is_killed, restarts) in enumerate(cases):
        random = Random(f"case {seed}")
        case = logs, {link: random.choice((1, 15, 75)) for link in links}, seed
        priorities = random.choices((0, 1, 1, 2), k=len(logs))
        options = {"is_killed": is_killed, "restarts": restarts, "priorities": priorities}
        if before := fail_over(*case, **options, plain=EVERYONE):
            for plain in (), random.sample(range(1, len(logs) + 1), len(logs) // 2):
                after = fail_over(*case, **options, plain=plain)
                assert after, (case, options, plain)
                yield after.pause_ms - before.pause_ms


def all_partitions_of_three():
    links = list(equal_links(3, 0))
    graphs = (list(compress(links, works)) for works in product((False, True), repeat=len(links)))
    orders = [logs for logs in product((1, 2, 3), repeat=3) if len(set(logs)) == max(logs)]
    return product(orders, graphs, (False, True), [True])


def some_partitions_of_five():
    """Yield every graph of two-way links, with some one-way links added."""
    random, pairs = Random(0), list(combinations(EVERYONE, 2))
    for works in product((False, True), repeat=len(pairs)):
        links = {link for pair in compress(pairs, works) for link in (pair, pair[::-1])}
        links |= {random.choice((pair, pair[::-1])) for pair in pairs if random.random() < 0.3}
        yield random.choices((1, 2, 2, 3), k=5), sorted(links), random.random() < 0.5, random.random() < 0.7


@pytest.mark.slow
@pytest.mark.parametrize("cases", [all_partitions_of_three, some_partitions_of_five])
def test_every_partial_partition_that_elects_with_plain_timers_still_does(cases):
    added_ms = list(added_pauses_ms(cases()))
    assert len(added_ms) > 1000
    assert sum(added_ms) / len(added_ms) < TIMEOUT_MS / 4

"""When a member with an unusable data directory asks the leader for a new place, and when it does not."""

from dataclasses import replace

import pytest

from raft.bootstrap import Discovery, EmptyMember, Owner, Place, Rejoining, Step, id_with_name
from raft.runtime.membership.evictions import marker
from raft.storage.directory import members_at
from raft.storage.record import Identity
from raft.transport.interface import ClusterDescription, ClusterUnreachable, DescribedMember, JoinRefused

CLUSTER_ID, NEW_ID = 7, 99
OWN = EmptyMember(
    name="n3",
    peer_urls=("http://n3:1",),
    listed=members_at("n1:1", "n2:1", "n3:1"),
    cluster_id=CLUSTER_ID,
    node_id=3,
    may_found=True,
    auto_join=True,
)
OLD = Owner(identity=Identity(CLUSTER_ID, 3, 30), incarnations={1: 10, 2: 20})


def member(node_id: int, incarnation: int, host: int = 0) -> DescribedMember:
    return DescribedMember(node_id, (f"http://n{host or node_id}:1",), False, incarnation)


def cluster(*members: DescribedMember, removed=()) -> ClusterDescription:
    return ClusterDescription(CLUSTER_ID, members, (), removed, b"")


OTHERS = member(1, 10), member(2, 20)
SAME = cluster(*OTHERS, member(3, 30))
REPLACED = cluster(*OTHERS, member(4, 40, host=3), removed=(3,))
FOUNDED_AGAIN = cluster(member(1, 11), member(2, 21), member(3, 31))
EVICTION = marker(3, 30), 3
NAMESAKE = id_with_name(1 << 40, "n3")


class Peers:
    """Answers as n1 and n2. Either of them admits whoever asks, unless it has a refusal."""

    def __init__(self, *answers: ClusterDescription | None) -> None:
        self.answers, self.asked, self.refusal = answers, [], ""

    async def describe(self, address: str) -> ClusterDescription:
        answer = dict(zip(("n1:1", "n2:1"), self.answers, strict=False)).get(address)
        if answer is None:
            raise ClusterUnreachable(f"{address}: no answer")
        return answer

    async def join(self, address: str, request) -> ClusterDescription:
        self.asked.append(address)
        if self.refusal:
            raise JoinRefused(self.refusal)
        before = await self.describe(address)
        added = member(NEW_ID, request.incarnation, host=3)
        return cluster(*before.members[:2], added, removed=before.removed or (3,))


def rejoining(peers: Peers, old=OLD, *, is_removed=False, obstacle="", is_dialled=True) -> Rejoining:
    made = Rejoining(OWN, peers, old, is_removed=is_removed, obstacle=lambda: obstacle)
    if is_dialled:
        made.learn(["n1:1"])
    return made


@pytest.mark.parametrize(
    ("answers", "is_removed", "asked"),
    [
        ([SAME, SAME], False, ["n1:1", "n2:1"]),
        ([REPLACED, SAME], True, ["n1:1", "n2:1"]),
        ([REPLACED], False, ["n1:1"]),
        ([FOUNDED_AGAIN, SAME], False, ["n2:1"]),
    ],
)
async def test_it_asks_its_own_cluster(answers, is_removed: bool, asked: list[str]) -> None:
    peers = Peers(*answers)
    place = await rejoining(peers, is_removed=is_removed).step()
    assert isinstance(place, Place) and place.node_id == NEW_ID
    assert peers.asked == asked


@pytest.mark.parametrize(
    ("answer", "options", "reason"),
    [
        (None, {}, "no member of its cluster is responding"),
        (FOUNDED_AGAIN, {}, "another cluster"),
        (cluster(member(1, 11), member(2, 21), member(4, 41, host=3), removed=(3,)), {}, "another cluster"),
        (cluster(member(1, 0), member(2, 0), member(3, 0)), {}, "another cluster"),
        (cluster(member(1, 10), member(2, 21), member(3, 30)), {}, "another cluster"),
        (replace(SAME, cluster_id=8), {}, "another cluster"),
        (replace(SAME, is_founding=True), {}, "another cluster"),
        (cluster(*OTHERS, member(3, 30, host=5), member(4, 40, host=3)), {}, "different peer URLs"),
        (SAME, {"is_dialled": False}, "no member has reached it"),
        (SAME, {"obstacle": "no space"}, "no space"),
    ],
)
async def test_it_waits(answer, options: dict, reason: str) -> None:
    peers = Peers(answer, answer)
    decision = await rejoining(peers, **options).step()
    assert decision.step is Step.WAIT and reason in decision.reason
    assert not peers.asked


@pytest.mark.parametrize(
    ("answers", "is_removed"),
    [
        ([cluster(*OTHERS, removed=(3,)), SAME], False),
        ([cluster(*OTHERS, removed=(3, 4)), REPLACED], True),
        ([cluster(*OTHERS, member(4, 0, host=3), removed=(3,))], False),
        ([cluster(*OTHERS, removed=(*EVICTION, NAMESAKE)), cluster(*OTHERS, removed=EVICTION)], True),
        ([cluster(*OTHERS, removed=(3, marker(NAMESAKE, 1), NAMESAKE))], True),
        ([cluster(member(1, 11), member(2, 21), removed=(marker(3, 31), 3))], True),
        ([SAME], True),
        ([FOUNDED_AGAIN], True),
        ([], True),
    ],
)
async def test_it_does_not_undo_a_removal(answers, is_removed: bool) -> None:
    peers = Peers(*answers)
    assert (await rejoining(peers, is_removed=is_removed).step()).step is Step.REFUSE_NOT_ADDED
    assert not peers.asked


@pytest.mark.parametrize(
    "answers",
    [
        [SAME, cluster(*OTHERS, removed=EVICTION)],
        [replace(SAME, removed=EVICTION[:1])],
        [cluster(*OTHERS, removed=(NAMESAKE, *EVICTION, 8))],
        [cluster(*OTHERS, removed=(*EVICTION, marker(NAMESAKE, 1), NAMESAKE))],
        [cluster(member(5, 50, host=1), member(6, 60, host=2), removed=(*EVICTION, 1, 2))],
    ],
)
async def test_an_evicted_member_asks_although_nobody_dials_it(answers) -> None:
    asking = rejoining(Peers(*answers), is_removed=True, is_dialled=False)
    assert isinstance(await asking.step(), Place) and asking.was_evicted


@pytest.mark.parametrize(
    ("host", "seed", "returns"), [("n3", "gone", True), ("moved", "n1", True), ("copy", "staging", False)]
)
async def test_an_evicted_member_needs_its_address_or_its_clusters_settings(host, seed, returns) -> None:
    own = replace(OWN, peer_urls=(f"http://{host}:1",), listed=members_at(f"{seed}:1"))
    peers = Peers(cluster(*OTHERS, removed=EVICTION))
    logged = {each.node_id: each.peer_urls for each in SAME.members}
    await Rejoining(own, peers, OLD, is_removed=True, logged_urls=logged).step()
    assert bool(peers.asked) == returns


async def test_it_still_knows_its_cluster_when_its_only_proof_is_replaced() -> None:
    peers = Peers(SAME)
    asking = rejoining(peers, replace(OLD, incarnations={}))
    peers.refusal = "not committed yet"
    assert (await asking.step()).step is Step.ASK_LEADER
    peers.answers, peers.refusal = [REPLACED], ""
    assert isinstance(await asking.step(), Place)


async def test_a_member_that_was_replaced_outwaits_an_outage() -> None:
    peers = Peers(REPLACED)
    asking = rejoining(peers, is_removed=True, is_dialled=False)
    await asking.step()
    peers.answers = []
    assert (await asking.step()).step is Step.WAIT


async def test_an_empty_member_does_not_follow_the_list_of_a_copy_to_the_original() -> None:
    """The copy at n1 has become a cluster of its own, which still lists the original's address, n2."""
    copy = replace(cluster(member(5, 50, host=2)), cluster_id=8)
    original, peers = cluster(member(2, 20)), Peers()
    discovery = Discovery(replace(OWN, listed=members_at("n1:1"), node_id=0, may_found=False), peers)
    for at_n1 in (copy, copy, None):
        peers.answers = at_n1, original
        assert (await discovery.step()).step is Step.WAIT
    assert not peers.asked

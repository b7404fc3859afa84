"""Shapes of partitions, and plans that change them."""

from itertools import combinations, pairwise
from random import Random

import pytest

from raft.testing.faults.partitions import PLANS, SHAPES, Link, flapping, isolating_links, partial, swizzle

IDS = (1, 2, 3, 4, 5)


LINKS = [(a, b) for a in IDS for b in IDS if a != b]


def linked(cut: list[Link]) -> set[frozenset[int]]:
    """Return the pairs that hear each other."""
    return {frozenset(pair) for pair in combinations(IDS, 2) if not {pair, pair[::-1]} & set(cut)}


def neighbours(cut: list[Link]) -> list[int]:
    return sorted(sum(node_id in pair for pair in linked(cut)) for node_id in IDS)


@pytest.mark.parametrize("name", SHAPES)
def test_a_shape_cuts_links_that_exist_and_each_once(name: str) -> None:
    for seed in range(20):
        for ids in (IDS[:2], IDS[:3], IDS):
            cut = SHAPES[name](ids, Random(seed))
            assert len(cut) == len(set(cut)) and set(cut) <= set(LINKS)
            assert {node_id for link in cut for node_id in link} <= set(ids)


@pytest.mark.parametrize(
    ("name", "expected"), [("chain", [1, 1, 2, 2, 2]), ("ring", [2] * 5), ("bridge", [2, 2, 2, 2, 4])]
)
def test_each_shape_leaves_its_number_of_links(name: str, expected: list[int]) -> None:
    assert all(neighbours(SHAPES[name](IDS, Random(seed))) == expected for seed in range(10))


def test_the_partial_partition_is_that_of_cloudflare() -> None:
    for seed in range(10):
        pairs = linked(partial(IDS, Random(seed)))
        outer = [i for i in IDS if sum(i in pair for pair in pairs) == 1]
        inner = set(IDS) - set(outer)
        assert len(outer) == 2 and all(frozenset(pair) in pairs for pair in combinations(inner, 2))
        friends = {other for pair in pairs if pair & set(outer) for other in pair - set(outer)}
        assert len(friends) == 2, "each is linked to another one of the majority"


def test_an_asymmetric_partition_never_cuts_both_directions() -> None:
    for seed in range(10):
        cut = SHAPES["asymmetric"](IDS, Random(seed))
        assert cut and not {link[::-1] for link in cut} & set(cut)


@pytest.mark.parametrize("name", PLANS)
def test_a_plan_fits_into_its_length_and_ends_with_all_links_repaired(name: str) -> None:
    for seed in range(20):
        plan = PLANS[name](IDS, Random(seed))
        assert plan[-1][1] == [] and sum(share for share, _ in plan) <= 2
        assert any(links for _, links in plan)


def test_a_flapping_link_is_the_same_each_time() -> None:
    states = [links for _, links in flapping(IDS, Random(7))]
    assert all(bool(before) != bool(after) for before, after in pairwise(states))
    assert len({tuple(links) for links in states}) == 2


def test_swizzle_clogs_one_by_one_and_unclogs_in_another_order() -> None:
    orders = set()
    for seed in range(40):
        clogged = [clogged_in(links) for _, links in swizzle(IDS, Random(seed))]
        if len(clogged) > 6:
            continue  # If all but one are clogged, that one hears nobody either.
        assert all(len(before ^ after) == 1 for before, after in pairwise(clogged))
        count = len(clogged) // 2
        first = [min(after - before) for before, after in pairwise([set(), *clogged[:count]])]
        last = [min(before - after) for before, after in pairwise(clogged[count - 1 :])]
        assert sorted(first) == sorted(last)
        orders.add(first == last)
    assert orders == {True, False}


def clogged_in(cut: list[Link]) -> set[int]:
    """Return the members that hear nobody."""
    return {node_id for node_id in IDS if all(link in cut for link in isolating_links(node_id, IDS))}

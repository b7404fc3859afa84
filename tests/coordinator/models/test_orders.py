"""The order of concurrent steps, whatever a request says about it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.models.orders import Cycle, topological_order, transitive_dependencies, transitive_reduction


@st.composite
def orders(draw):
    count = draw(st.integers(1, 12))
    place = draw(st.permutations(range(count)))
    waiting = draw(st.permutations(range(count)))
    return count, {
        step: draw(st.sets(st.sampled_from([one for one in range(count) if place[one] < place[step]])))
        for step in waiting
        if place[step] and draw(st.booleans())
    }


def all_before(orders, step):
    return set(orders.get(step, ())).union(*(all_before(orders, earlier) for earlier in orders.get(step, ())))


@given(orders())
def test_simplified_orders_have_the_same_effect(given_orders):
    count, orders = given_orders
    placed = topological_order(orders, count)
    assert sorted(placed) == [*range(count)]
    assert all(all_before(orders, step) <= {*placed[: placed.index(step)]} for step in placed)
    simple = transitive_reduction(orders, count)
    for step, before in enumerate(transitive_dependencies(orders, count)):
        assert {earlier for earlier in range(count) if before >> earlier & 1} == all_before(orders, step)
        assert all_before(simple, step) == all_before(orders, step)
        for earlier in simple.get(step, ()):
            others = {**simple, step: {*simple[step]} - {earlier}}
            assert all_before(others, step) != all_before(orders, step), "it is named in vain"


def test_steps_that_wait_for_all_earlier_ones_form_a_chain():
    orders = {step: range(step) for step in range(1, 300)}
    assert transitive_reduction(orders, 300) == {step: (step - 1,) for step in range(1, 300)}


@pytest.mark.parametrize(
    ("orders", "cycle"),
    [({0: [0]}, "0 after 0"), ({3: [2, 0], 1: [3], 2: [0, 1]}, "1 after 3 after 2 after 1")],
)
def test_a_cycle_is_named(orders, cycle):
    with pytest.raises(Cycle, match=f"^{cycle}$"):
        transitive_reduction(orders, 4)

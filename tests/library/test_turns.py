"""The order in which the waiting calls of a route start, with a clock that the test controls."""

from math import inf

import pytest

from quorumlog._protocol.turns import Turns
from quorumlog.outages import ERRORS_MIN, RETRIES_MAX, Health, Route
from tests.support.clock import Clock


@pytest.fixture
def clock():
    return Clock(0.0)


@pytest.fixture
def turns(clock):
    return Turns(clock)


def join(turns, calls, due_s=0.0, *, is_new=False):
    """Add calls such as "a1", whose URL is the letter."""
    for call in calls.split():
        turns.join(call, call[0], due_s, is_new=is_new)


def start(turns, choose, count):
    started = []
    for _ in range(count):
        started.append(choose())
        turns.leave(started[-1])
    return " ".join(started)


def test_probes_go_round_the_urls_and_round_the_calls_of_each(turns):
    join(turns, "a1 a2 a3 b1 b2 c1")
    assert " ".join(turns.choose_probe() for _ in range(10)) == "a1 b1 c1 a2 b2 c1 a3 b1 c1 a1"


def test_a_call_that_joins_again_keeps_its_place(turns):
    join(turns, "a1 a2")
    join(turns, "a1", 5.0, is_new=True)
    assert (turns.choose_probe(), turns.choose_next()) == ("a1", "a2")


@pytest.mark.parametrize(
    ("old", "stream", "expected"),
    [("a1 a2 a3", "a4 a5 a6 a7 a8", "a1 a5 a2 a7 a3"), ("a1 b1 c1", "d1 e1 f1 g1 h1", "a1 e1 b1 g1 c1")],
)
def test_a_stream_of_new_calls_gets_every_second_probe(turns, old, stream, expected):
    join(turns, old)
    probes = []
    for call in stream.split():
        join(turns, call, is_new=True)
        probes.append(start(turns, turns.choose_probe, 1))
    assert " ".join(probes) == expected


def test_the_calls_that_waited_for_a_url_that_works_go_first(turns, clock):
    join(turns, "a1 a2 b1 b2")
    clock.now_s = 10
    turns.record_success("b", ends_outage=True)
    join(turns, "b3", 11.0)
    clock.now_s = 12
    turns.record_success("b", ends_outage=False)
    assert start(turns, turns.choose_next, 5) == "b1 b2 a1 a2 b3"


def test_an_urgent_call_yields_only_to_another_url_that_works(turns):
    join(turns, "a1 a2 b1 b2")
    assert turns.choose_next("a2") == "a2"
    turns.record_success("b", ends_outage=True)
    assert (turns.choose_next("a2"), turns.choose_next("b2")) == ("b1", "b2")


def test_a_url_that_works_gets_the_probes_until_it_fails(turns):
    join(turns, "a1 b1 c1 c2 c3")
    turns.record_success("c", ends_outage=True)
    turns.record_failure("a")
    assert start(turns, turns.choose_probe, 2) == "c1 c2"
    turns.record_failure("c")
    assert turns.choose_probe() == "a1"


def test_overdue_calls_go_oldest_first_and_two_a_second(turns, clock):
    for call, due_s in ("a1", 2.0), ("b1", 1.0), ("a2", 100.0), ("b2", 1.0):
        join(turns, call, due_s)
    started = {}
    while (pause_s := turns.overdue_in_s()) < inf:
        clock.now_s += pause_s
        started[start(turns, turns.choose_overdue, 1)] = clock.now_s
    assert started == {"b1": 301, "b2": 301.5, "a1": 302, "a2": 400}


def test_the_surplus_spares_the_oldest_the_next_probes_and_a_url_that_works(turns):
    for due_s, call in enumerate(["a1", "a2", "a3", "b1", "b2", "c1", "c2", "c3", "d1"]):
        join(turns, call, due_s)
    turns.record_success("c", ends_outage=True)
    assert turns.surplus(2) == {"a3", "b2", "c3", "d1"}


def test_calls_that_have_left_take_no_memory(turns):
    join(turns, "a0")
    for number in range(1, 100):
        join(turns, f"b{number}", number)
        turns.leave(f"b{number}")
    assert len(turns._by_age) <= 2 and [*turns._calls] == ["a"]


def failing_route(clock, health):
    route = Route(clock)
    for call in range(5):
        route.release(route.acquire("a"), health, call, 1)
    return route


def test_overdue_calls_that_hang_are_limited_and_their_failures_postpone_no_probe(clock):
    route, permits = failing_route(clock, Health.DOWN), []
    for call in range(100):
        route.join(call, "a", -1_000, 2)
    for _ in range(100):
        clock.now_s += 0.5
        permits += [permit for _, permit in iter(route.take, None)]
    assert [permit.is_probe for permit in permits].count(True) == 1 and len(permits) == RETRIES_MAX
    for permit in sorted(permits, key=lambda permit: not permit.is_probe):
        route.release(permit, Health.DOWN, None, 1)
    assert route.breaker.open_for_s() <= 2


def test_errors_of_calls_that_are_not_held_postpone_no_probe(clock):
    route = failing_route(clock, Health.FAILING)
    route.join("held", "b", 0, ERRORS_MIN)
    for call in range(10):
        route.release(route.acquire("a"), Health.FAILING, call, 1)
    clock.now_s += 1
    assert route.take()[0] == "held"

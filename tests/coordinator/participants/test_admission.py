"""Concurrency limits, circuit breakers and wait queues, with a clock that the test controls."""

import asyncio
import itertools
from random import Random

import pytest

from coordinator.participants.admission import (
    CONCURRENT_CALLS_MAX,
    LOOP_LAG_S_MAX,
    THROTTLE_INTERVAL_S,
    Admission,
)
from coordinator.participants.protocol import Answer
from coordinator.transaction import Result
from quorumlog._protocol.circuit_breaker import INITIAL_BACKOFF_S, INITIAL_LIMIT
from tests.support.clock import Clock
from tests.support.virtual_loop import run_virtually, virtually

PAY = "http://pay/in"
OTHER_ROUTE = "http://PAY:80/out?x=1"
ELSEWHERE = "http://stock/take"


@pytest.fixture
def clock():
    return Clock(1000.0)


@pytest.fixture
def admission(clock):
    return Admission(now=clock, unix_ms=lambda: round(clock.now_s * 1000), jitter=lambda: 0, slots=512)


def answer(result=Result.DONE, *, took_ms=1, **fields):
    return Answer(result, None, "it says why", took_ms, "", **fields)


def enter(admission, url=PAY):
    """Return a slot for a transaction of its own, which does not wait."""
    gid = f"tx{id(object())}"
    [slot] = admission.admit(gid, [url])
    if slot is None:
        admission.admit(gid, ())
    return slot


def take_all(admission, url=PAY):
    """Take all free slots."""
    return list(iter(lambda: enter(admission, url), None))


def fail(admission, times=1, url=PAY, **fields):
    for _ in range(times):
        enter(admission, url).release(answer(Result.TIMEOUT, **fields), 3)


def warm_up(admission, url=PAY):
    """Bring a route to its full limit."""
    for _ in range(CONCURRENT_CALLS_MAX):
        enter(admission, url).release(answer(), 3)


def open_breaker_and_wait(admission, clock):
    fail(admission, 5)
    clock.now_s += admission.breaker_open_for_s(PAY)


# --- concurrency limits -------------------------------------------------------------------------------------


def test_a_new_route_gets_few_calls_and_more_with_each_quick_answer(admission):
    rounds = []
    while len(rounds) < 5:
        slots = take_all(admission)
        rounds.append(len(slots))
        for slot in slots:
            slot.release(answer(), 3)
    assert rounds == [INITIAL_LIMIT, 16, 32, 32, 32], "half of the address stays free for other routes"


def test_a_service_that_queues_calls_gets_no_more(admission):
    """It has four workers, and needs 400 ms for a call."""
    limits = []
    for _ in range(20):
        slots = take_all(admission)
        limits.append(len(slots))
        for position, slot in enumerate(slots):
            slot.release(answer(took_ms=400 * (position // 4 + 1)), 3)
    assert max(limits) * 0.1 < 3, "the last call of a round would time out"
    assert min(limits) >= 4, "its workers would be idle"


def test_a_service_that_always_takes_long_gets_its_calls_all_the_same(admission):
    for _ in range(100):
        enter(admission).release(answer(took_ms=2000), 3)
    assert len(take_all(admission)) == 32


def test_late_answers_lower_the_limit(admission):
    warm_up(admission)
    slots = take_all(admission)
    slots[0].release(answer(took_ms=100), 3)
    for slot in slots[1:]:
        slot.release(answer(took_ms=2000), 3)
    assert INITIAL_LIMIT <= len(take_all(admission)) < 20


def test_busy_routes_leave_room_for_others_at_their_address(admission):
    routes = [f"http://pay/{name}" for name in "abcde"]
    for url in routes:
        warm_up(admission, url)
    assert [len(take_all(admission, url)) for url in routes] == [32, 16, 8, 4, 2]


def test_busy_addresses_leave_room_for_others():
    admission = Admission(slots=256)
    addresses = [f"http://slow{number}/" for number in range(10)]
    for url in addresses:
        warm_up(admission, url)
    assert [len(take_all(admission, url)) for url in addresses] == [32, 32, 32, 32, 32, 32, 32, 16, 8, 4]


def test_paths_that_differ_in_an_id_are_one_route(admission):
    take_all(admission, "http://pay/orders/4711/take")
    assert not enter(admission, "http://pay/orders/4712/take")
    take_all(admission, "http://pay/orders/0f8fad5b-d9cb-469f-a165-70867728950e")
    assert not enter(admission, "http://pay/orders/a8098c1a-f86e-11da-bd1a-00112444be1e")
    assert enter(admission, "http://pay/orders/cancelled")


# --- circuit breakers ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("failure", [Result.TIMEOUT, Result.UNREACHABLE, Result.BAD_ANSWER])
async def test_a_failing_route_opens_only_its_own_breaker(admission, failure):
    for _ in range(5):
        assert admission.breaker_open_for_s(PAY) == 0
        enter(admission).release(answer(failure), 3)
    assert admission.breaker_open_for_s(PAY) == 1
    assert not enter(admission)
    assert enter(admission, OTHER_ROUTE)


async def test_unclear_answers_open_no_breaker(admission):
    for _ in range(10):
        enter(admission).release(Answer(Result.BAD_ANSWER, 200, "?", 1, "", is_unclear=True), 3)
    assert admission.breaker_open_for_s(PAY) == 0


async def test_an_unreachable_address_opens_the_breaker_for_all_its_routes(admission):
    fail(admission, 3, was_sent=False)
    fail(admission, 2, OTHER_ROUTE, was_sent=False)
    assert not enter(admission)
    assert not enter(admission, OTHER_ROUTE)
    assert enter(admission, ELSEWHERE)


@pytest.mark.parametrize("result", [Result.DONE, Result.REFUSED, Result.ONGOING])
def test_any_valid_response_resets_the_failure_count(admission, result):
    fail(admission, 4)
    enter(admission).release(answer(result), 3)
    fail(admission, 4)
    assert admission.breaker_open_for_s(PAY) == 0


@pytest.mark.parametrize("given", [answer(Result.FORBIDDEN), answer(Result.LOST), None])
def test_a_call_that_was_not_made_does_not_reset_the_failure_count(admission, given):
    fail(admission, 4)
    enter(admission).release(given, 3)
    fail(admission)
    assert admission.breaker_open_for_s(PAY) == 1


async def test_a_half_open_breaker_allows_one_probe_and_then_the_limit_doubles(admission, clock):
    open_breaker_and_wait(admission, clock)
    rounds = []
    while len(rounds) < 4:
        slots = take_all(admission)
        rounds.append(len(slots))
        for slot in slots:
            slot.release(answer(), 3)
    assert rounds == [1, 2, 4, 8]


def test_the_backoff_doubles_until_a_probe_succeeds(admission, clock):
    backoffs = []
    fail(admission, 5)
    while len(backoffs) < 7:
        backoffs.append(admission.breaker_open_for_s(PAY))
        clock.now_s += backoffs[-1]
        fail(admission)
    assert backoffs == [1, 2, 4, 8, 16, 30, 30]
    clock.now_s += 30
    enter(admission).release(answer(), 3)
    fail(admission, 5)
    assert admission.breaker_open_for_s(PAY) == 1


def test_jitter_shortens_the_backoff(clock):
    admission = Admission(now=clock, jitter=lambda: 0.5)
    fail(admission, 5)
    assert admission.breaker_open_for_s(PAY) == 0.75


async def test_retry_after_holds_up_no_other_call(admission):
    enter(admission).release(answer(Result.BAD_ANSWER, retry_after_s=15), 3)
    assert len(take_all(admission)) == INITIAL_LIMIT


async def test_an_operator_ends_the_backoff(admission):
    fail(admission, 5)
    fail(admission, 5, OTHER_ROUTE, was_sent=False)
    admission.end_backoff(PAY)
    assert len(take_all(admission)) == 1


async def test_stale_calls_are_ignored_but_count_towards_the_maximum(admission, clock):
    warm_up(admission)
    old = take_all(admission)
    for slot in old[:5]:
        slot.release(answer(Result.TIMEOUT), 3)
    clock.now_s += admission.breaker_open_for_s(PAY)
    old[5].release(answer(Result.TIMEOUT), 3)
    assert admission.breaker_open_for_s(PAY) == 0
    [probe] = take_all(admission)
    probe.release(answer(), 3)
    warm_up(admission)
    assert len(take_all(admission)) == 6, "it has 32 again"


# --- wait queues --------------------------------------------------------------------------------------------


def record_dequeued(admission):
    """Return the list of transactions that are dequeued from now on."""
    dequeued = []
    admission.on_dequeue = dequeued.append
    return dequeued


def test_transactions_are_dequeued_in_the_order_of_their_arrival(admission):
    dequeued = record_dequeued(admission)
    slots = take_all(admission)
    for gid in ("a", "b", "c"):
        assert admission.admit(gid, [PAY]) == [None]
    slots[0].release()
    assert dequeued == ["a"]
    assert not enter(admission), "the slot is for a"
    assert admission.admit("b", [PAY]) == [None]
    assert admission.admit("a", [PAY]) != [None]
    slots[1].release()
    assert dequeued == ["a", "b"]


def test_a_transaction_that_asks_for_other_calls_leaves_the_queue(admission):
    """A saga is rolled back while it waits, or just after it was dequeued."""
    dequeued = record_dequeued(admission)
    slots = take_all(admission)
    for gid in ("a", "b", "c"):
        admission.admit(gid, [PAY])
    slots += admission.admit("a", [ELSEWHERE])
    slots[0].release()
    assert dequeued == ["b"]
    admission.admit("b", ())
    assert dequeued == ["b", "c"], "the unused slot goes to the next"
    admission.admit("c", ())
    for slot in slots[1:]:
        slot.release()
    assert not any(participant.running or participant.waiting for participant in admission.participants())


def test_a_transaction_with_many_calls_leaves_every_other_slot_to_others(admission):
    dequeued = record_dequeued(admission)
    slots = take_all(admission)
    admission.admit("many", [PAY] * 100)
    admission.admit("one", [PAY])
    slots[0].release()
    taken = admission.admit("many", [PAY] * 100)
    assert sum(slot is not None for slot in taken) == 1
    slots[1].release()
    assert dequeued == ["many", "one"]


def test_a_free_slot_goes_to_another_route_if_its_own_needs_none(admission):
    dequeued = record_dequeued(admission)
    for url in (PAY, OTHER_ROUTE):
        warm_up(admission, url)
    slots = take_all(admission)
    take_all(admission, OTHER_ROUTE)
    admission.admit("a", [OTHER_ROUTE])
    slots[0].release()
    slots[1].release()
    assert dequeued == ["a"]


@virtually
async def test_one_queued_transaction_probes_and_then_the_others_follow():
    loop = asyncio.get_running_loop()
    admission = Admission(now=loop.time, jitter=lambda: 0)
    dequeued = record_dequeued(admission)
    fail(admission, 5)
    for gid in ("a", "b", "c", "d"):
        admission.admit(gid, [PAY])
    await asyncio.sleep(0.9)
    assert dequeued == []
    await asyncio.sleep(0.2)
    assert dequeued == ["a"]
    [probe] = admission.admit("a", [PAY])
    probe.release(answer(), 3)
    await asyncio.sleep(0.02)
    assert dequeued == ["a", "b", "c"]


@virtually
async def test_decisions_come_first_because_others_may_fail_until_then():
    admission = Admission(now=asyncio.get_running_loop().time, jitter=lambda: 0)
    dequeued = record_dequeued(admission)
    fail(admission, 5)
    for gid in ("a", "b", "given up"):
        admission.admit(gid, [PAY])
    for gid in ("commits", "is gone"):
        admission.admit(gid, [PAY], are_decisions=True)
    admission.admit("is gone", ())
    await asyncio.sleep(1.1)
    assert dequeued == ["commits"]
    [probe] = admission.admit("commits", [PAY], are_decisions=True)
    probe.release(answer(), 3)
    await asyncio.sleep(0.1)
    assert dequeued == ["commits", "a", "b"]


@virtually
async def test_decisions_for_a_url_that_is_down_get_only_every_second_probe():
    admission = Admission(now=asyncio.get_running_loop().time, jitter=lambda: 0)
    dequeued, urls = record_dequeued(admission), {"a": f"{PAY}?a", "b": f"{PAY}?b", "c": f"{PAY}?b"}
    fail(admission, 5)
    for gid, url in urls.items():
        admission.admit(gid, [url], are_decisions=gid != "a")
    for _ in range(2):
        await asyncio.sleep(admission.breaker_open_for_s(PAY) + 0.1)
        admission.admit_one(dequeued[-1], urls[dequeued[-1]]).release(answer(Result.TIMEOUT), 3)
    assert dequeued == ["b", "a"]


@virtually
async def test_an_overdue_call_passes_a_probe_that_hangs_and_its_success_closes_the_breaker():
    admission = Admission(now=asyncio.get_running_loop().time, jitter=lambda: 0)
    dequeued = record_dequeued(admission)
    fail(admission, 5, was_sent=False)
    for gid, late_s in ("hangs", 0), ("waits", 0), ("fails", 295), ("works", 290):
        admission.admit(gid, [PAY], late_s={PAY: late_s})
    await asyncio.sleep(9)
    assert dequeued == ["hangs", "fails"]
    admission.admit_one("fails", PAY).release(answer(Result.TIMEOUT), 3)
    await asyncio.sleep(2)
    assert dequeued[2:] == ["works"]
    admission.admit_one("works", PAY).release(answer(), 3)
    assert dequeued[3:] == ["waits"]


@virtually
async def test_the_backlog_behind_an_open_breaker_is_throttled():
    loop = asyncio.get_running_loop()
    admission = Admission(now=loop.time, jitter=lambda: 0)
    dequeued = record_dequeued(admission)
    for url in (PAY, ELSEWHERE):
        warm_up(admission, url)
        fail(admission, 5, url)
        for number in range(40):
            admission.admit(f"{url} {number}", [url])
    await asyncio.sleep(1)
    answered, steps = 0, []
    for _ in range(50):
        await asyncio.sleep(THROTTLE_INTERVAL_S / 2)
        before = answered
        while answered < len(dequeued):
            gid = dequeued[answered]
            [slot] = admission.admit(gid, [gid.split()[0]])
            slot.release(answer(), 3)
            answered += 1
        steps.append(answered - before)
    assert answered == 80
    assert max(steps) < 15
    assert len({gid.split()[0] for gid in dequeued[:20]}) == 2, "both queues move"


@virtually
async def test_the_queue_shrinks_though_others_join_it_and_this_process_is_busy():
    loop, looks = asyncio.get_running_loop(), itertools.count()
    admission = Admission(now=lambda: loop.time() + next(looks) * 2 * LOOP_LAG_S_MAX, jitter=lambda: 0)

    def resume(gid):
        [slot] = admission.admit(gid, [PAY])
        if slot is not None:
            loop.call_later(0.001, slot.release, answer(), 3)

    admission.on_dequeue = lambda gid: loop.call_soon(resume, gid)
    warm_up(admission)
    fail(admission, 5)
    for number in range(40):
        resume(f"waited {number}")
    await asyncio.sleep(INITIAL_BACKOFF_S)
    for number in range(200):
        resume(f"new {number}")
        await asyncio.sleep(THROTTLE_INTERVAL_S / 2)
    assert admission.waiting == 0


def test_the_reported_state_of_an_open_breaker(admission, clock):
    fail(admission, 1)
    clock.now_s += 5
    fail(admission, 4)
    admission.admit("a", [OTHER_ROUTE])
    address, route = admission.participants()
    assert (address.address, address.is_open, address.running) == ("http://pay:80", True, 1)
    assert (route.address, route.is_open, route.reason) == ("http://pay:80/in", False, "it says why")
    assert (route.failing_since_unix_ms, route.paused_until_unix_ms) == (1_000_000, 1_006_000)


# --- other executors ----------------------------------------------------------------------------------------


def report_of(admission):
    return tuple(admission.participants())


def test_executors_share_the_slots_of_a_participant(admission, clock):
    other = Admission(now=clock, unix_ms=lambda: round(clock.now_s * 1000), jitter=lambda: 0, slots=512)
    alone = len(take_all(other))
    assert alone == INITIAL_LIMIT
    admission.receive_reports([report_of(other)])
    enter(admission).release(answer())
    admission.receive_reports([report_of(other)])
    assert len(take_all(admission)) <= (alone + 1) // 2
    admission.receive_reports([()])
    assert take_all(admission), "the other one calls it no more"


async def test_executors_follow_the_open_breakers_of_others_until_these_close(admission, clock):
    other = Admission(now=clock, unix_ms=lambda: round(clock.now_s * 1000), jitter=lambda: 0, slots=512)
    fail(other, 5)
    admission.receive_reports([report_of(other)])
    assert admission.breaker_open_for_s(PAY) and not enter(admission)
    assert not any(each.failing_since_unix_ms for each in admission.participants()), "it has not seen that"
    clock.now_s += INITIAL_BACKOFF_S
    enter(other).release(answer())
    other.receive_reports([report_of(admission)])
    assert not other.breaker_open_for_s(PAY), "its own failures were reported back to it"
    clock.now_s -= INITIAL_BACKOFF_S / 2
    admission.receive_reports([report_of(other)])
    assert enter(admission)


async def test_an_executor_whose_call_has_worked_stops_following_another(admission, clock):
    other = Admission(now=clock, unix_ms=lambda: round(clock.now_s * 1000), jitter=lambda: 0, slots=512)
    fail(other, 5)
    admission.receive_reports([report_of(other)])
    clock.now_s += INITIAL_BACKOFF_S
    enter(admission).release(answer())
    fail(other)
    admission.receive_reports([report_of(other)])
    assert not admission.breaker_open_for_s(PAY)


def test_a_queue_moves_when_another_executor_stops_calling(admission):
    dequeued = []
    admission.on_dequeue = dequeued.append
    enter(admission)
    admission.receive_reports([[*admission.participants()]])
    take_all(admission)
    assert admission.admit_one("waits", PAY) is None
    admission.receive_reports([])
    assert dequeued == ["waits"]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("seed", range(10))
def test_the_fast_path_for_one_call_admits_the_same(seed):
    async def history(ask):
        random, now = Random(seed), asyncio.get_running_loop().time
        admission = Admission(now=now, unix_ms=lambda: round(now() * 1000), jitter=lambda: 0, slots=24)
        seen, slots, dequeued, urls = [], [], [], {}
        admission.on_dequeue = dequeued.append
        for step in range(1500):
            choice = random.random()
            if choice < 0.55:
                gid = dequeued.pop(0) if dequeued and choice < 0.3 else f"tx{random.randrange(60)}"
                if gid not in urls or random.random() < 0.1:
                    urls[gid] = random.choice([PAY, OTHER_ROUTE, ELSEWHERE])
                slot = ask(admission, gid, urls[gid])
                slots += [slot] if slot else []
                seen.append((gid, slot is None))
            elif choice < 0.58:
                gid = f"tx{random.randrange(60)}"
                slots += filter(None, admission.admit(gid, [PAY, ELSEWHERE], are_decisions=True))
            elif choice < 0.6:
                await asyncio.sleep(random.random())
            elif slots:
                fails = 900 < step < 1100
                slots.pop(0).release(answer(Result.TIMEOUT if fails else Result.DONE), 3)
            seen.append(([*dequeued], admission.waiting, [*admission.participants()]))
        return seen

    expected = run_virtually(history(lambda admission, gid, url: admission.admit(gid, [url])[0]))
    assert run_virtually(history(Admission.admit_one)) == expected

"""Before the coordinator retries a call whose outcome is unknown, it asks the check-back, if there is one."""

import asyncio
from dataclasses import replace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from coordinator.participants import connections
from coordinator.participants.allowed import AllowList
from coordinator.participants.client import Participants
from coordinator.participants.protocol import Answer
from coordinator.transaction import CallKey, Result, Status
from quorumlog._protocol.answers import NEVER_CAME
from tests.support.coordinator.world import World, saga, virtually

ASKED = "http://a.example/what-became-of-it"
WAS_DONE = Answer(Result.DONE, 200, "", 1, "")
GOES_ON = Answer(Result.ONGOING, 425, "", 1, "")
WAS_REFUSED = Answer(Result.REFUSED, 409, "sold out", 1, "")
DID_NOT_COME = Answer(Result.BAD_ANSWER, 404, NEVER_CAME, 500, "")


def asking(transaction, check_back=ASKED):
    transaction.branches = [replace(branch, check_back=check_back) for branch in transaction.branches]
    return transaction


def answered_at(world, answers):
    """Answer at these URLs, in this order. Return the requests for them."""
    asked = []
    answer = world.participants.answer

    def answer_or_say(request):
        if request.url not in answers:
            return answer(request)
        asked.append(request)
        said = answers[request.url]
        return said.pop(0) if len(said) > 1 else said[0]

    world.participants.answer = answer_or_say
    return asked


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize(
    ("first", "said", "status", "actions"),
    [
        (Result.TIMEOUT, [WAS_DONE], Status.SUCCEED, 1),
        (Result.TIMEOUT, [WAS_REFUSED], Status.FAILED, 1),
        (Result.TIMEOUT, [DID_NOT_COME], Status.SUCCEED, 2),
        (Result.TIMEOUT, [GOES_ON, GOES_ON, WAS_DONE], Status.SUCCEED, 1),
        (Result.ONGOING, [GOES_ON, WAS_DONE], Status.SUCCEED, 1),
    ],
    ids=["it was done", "it was refused", "it never came", "it goes on", "the call itself said so"],
)
@virtually
async def test_it_asks_and_goes_by_the_answer(first, said, status, actions) -> None:
    async with World() as world:
        asked = answered_at(world, {ASKED: [*said]})
        world.participants.answers["01/action"] = [first, Result.DONE]
        await world.client.submit(asking(saga(steps=1)))
        assert (await world.finished("g")).status is status
        assert world.participants.count("g")["01/action"] == actions
        known = [(each.branch_id, each.op, each.payload) for each in asked]
        assert known == [("01", "action", "")] * len(said)


@virtually
async def test_it_does_not_ask_after_a_refusal() -> None:
    async with World() as world:
        asked = answered_at(world, {ASKED: [WAS_REFUSED]})
        world.participants.answers |= {
            "action": [Result.REFUSED],
            "compensate": [Result.REFUSED, Result.DONE],
        }
        await world.client.submit(asking(saga(steps=1)))
        await world.finished("g")
        assert (world.participants.count("g")["01/compensate"], asked) == (2, [])


@virtually
async def test_the_call_gets_the_time_that_the_question_leaves() -> None:
    async with World() as world:
        requests = answered_at(
            world,
            {
                ASKED: [DID_NOT_COME],
                "http://a.example/do": [replace(WAS_DONE, result=Result.TIMEOUT), WAS_DONE],
            },
        )
        await world.client.submit(asking(saga(steps=1, request_timeout_s=4)))
        await world.finished("g")
        assert [request.timeout_s for request in requests] == [4, 2, 3.5]
        assert [request.is_idempotent for request in requests] == [False, True, False]
        assert [request.needs_new_connection for request in requests] == [False, True, True]


@virtually
async def test_a_check_back_elsewhere_that_fails_holds_up_nobody_else() -> None:
    async with World() as world:
        elsewhere = "http://b.example/what-became-of-it"
        answered_at(world, {elsewhere: [Answer(Result.UNREACHABLE, None, "gone", 1, "", was_sent=False)]})
        world.participants.answers["01/action"] = [Result.TIMEOUT] * 4 + [Result.DONE]
        for number in range(4):
            await world.client.submit(asking(saga(f"g{number}", steps=1), elsewhere))
        await asyncio.sleep(100)
        failing = [(each.address, each.failures, each.is_open) for each in world.client.state().participants]
        assert failing == [("http://a.example:80", 4, True)]  # only the timeouts of its own calls count


@virtually
async def test_the_check_back_of_a_service_moves_with_it() -> None:
    async with World() as world:
        gone = Answer(Result.UNREACHABLE, None, "gone", 1, "", was_sent=False)
        answers = {"http://a.example/do": [gone], ASKED: [gone]}
        answers["http://b.example:81/what-became-of-it"] = [WAS_DONE]
        answered_at(world, answers)
        await world.client.submit(asking(saga(steps=1)))
        await asyncio.sleep(100)
        key = CallKey("01", "action")
        await world.client.repair("g", key, "redirect", "ada", "it has moved", "http://b.example:81/do")
        assert (await world.finished("g", within_s=1)).status is Status.SUCCEED


@pytest.mark.parametrize(
    ("check_back", "then"), [("/done", ["/done"]), ("/never", ["/never", "/02"]), ("", ["/02"])]
)
async def test_a_reused_connection_breaks_at_once(monkeypatch, check_back, then) -> None:
    """It may have been stale, or the call may have arrived. Neither costs a retry interval."""
    monkeypatch.setattr(connections, "STALE_FAILS_WITHIN_S", 600)
    paths, used = [], set()

    async def handle(request):
        paths.append(request.path)
        if request.transport in used:
            request.transport.abort()
        used.add(request.transport)
        if request.path == "/never":
            return web.json_response({"message": "never came"}, status=404)
        return web.Response()

    participants = Participants(AllowList(["127.0.0.1"]))
    await participants.start()
    async with RawTestServer(handle) as server, World() as world:
        world.living.ask = participants.call
        url = f"http://127.0.0.1:{server.port}"
        transaction = saga(steps=2, retry_interval_s=1, request_timeout_s=60)
        for branch in transaction.branches:
            branch.urls["action"] = f"{url}/{branch.branch_id}"
        await world.client.submit(asking(transaction, check_back and url + check_back))
        finished = await world.finished("g", within_s=60)
        await participants.close()
    assert finished.status is Status.SUCCEED and finished.call(CallKey("02", "action")).attempts == 1
    assert paths == ["/01", "/02", *then]

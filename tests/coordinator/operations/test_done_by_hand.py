"""Work that an operator has done by hand is done once, or the history names the duplicate."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from urllib.parse import quote

import pytest

from coordinator.acks import Ack
from coordinator.clashes import Clash
from coordinator.errors import Clashed, NotFound
from coordinator.storage import encoding, keys
from coordinator.transaction import CallKey, Result, Status
from tests.support.coordinator.guarded import Api
from tests.support.coordinator.world import World, saga, tcc, tcc_branch, virtually

PAY = CallKey("01", "action")
DOWN = Result.UNREACHABLE


def refuse_connections(world: World) -> None:
    """Make `DOWN` a call that was not sent, and keep it out of the service's log."""
    answer = world.participants.answer

    def unless_down(request):
        given = answer(request)
        if given.result is DOWN:
            world.participants.calls.pop()
        return replace(given, was_sent=given.result is not DOWN)

    world.participants.answer = unless_down


async def begin(world: World, *answers: Result, **options) -> None:
    """Begin a saga whose first call gets these answers. The first has come, and the next take two seconds."""
    refuse_connections(world)
    world.participants.answers["01/action"] = [*answers]
    await world.client.submit(saga(**options))
    await asyncio.sleep(1)
    world.participants.takes_s = 2


def by_hand(world: World, key: CallKey = PAY, by: str = "ada", reason: str = "paid", stage: str = ""):
    return world.client.repair("g", key, "done", by, reason, if_stage=stage)


async def warnings(world: World) -> list[str]:
    return (await Api(world).ok("unbound read", "GET /v1/transactions/g"))["explanation"]["warnings"]


async def notes(world: World) -> list[str]:
    return [f"{each.op} {each.detail}" for each in await world.client.timeline("g") if not each.branch_id]


@pytest.mark.parametrize(
    ("answers", "at_s", "calls", "clash"),
    [
        pytest.param([DOWN, Result.DONE], 5, 0, None, id="waiting"),
        pytest.param([Result.TIMEOUT, Result.DONE], 5, 1, Clash.POSSIBLE, id="waiting after a timeout"),
        pytest.param([DOWN, Result.DONE], 10, 1, Clash.DUPLICATE, id="in flight, succeeds"),
        pytest.param([DOWN, Result.TIMEOUT], 10, 1, Clash.POSSIBLE, id="in flight, times out"),
        pytest.param([DOWN, DOWN, Result.DONE], 10, 0, None, id="in flight, is not sent"),
        pytest.param([DOWN, Result.REFUSED], 10, 1, None, id="in flight, is refused"),
    ],
)
@pytest.mark.parametrize("is_killed", [False, True])
@virtually
async def test_it_is_recorded_at_once_and_no_attempt_follows(answers, at_s, calls, clash, is_killed) -> None:
    async with World(nodes=2) as world:
        await begin(world, *answers)
        stage = str(world.client.stage(await world.client.get("g")))
        await asyncio.sleep(at_s)
        is_in_flight = (await world.client.get("g")).call(PAY).is_running
        assert is_in_flight == (at_s == 10)
        if is_killed:  # it arrives during the takeover
            world.nodes[0].kill()
            world.leader = world.living
        await by_hand(world, stage=stage)
        if is_in_flight:
            assert await warnings(world) == [Clash.PENDING.describe(PAY)]
            state = await world.living.coordinator.kv.get(keys.state_key("g"))
            assert encoding.decode(state.value)["v"] == encoding.V_OPERATOR
        await asyncio.sleep(400)
        await by_hand(world, stage=stage)
        found = await world.finished("g")
        assert (found.status, found.running(), world.client.state().unfinished) == (Status.SUCCEED, [], 0)
        if is_killed and is_in_flight:
            clash = Clash.POSSIBLE
        else:
            assert world.participants.count("g")["01/action"] == calls
        assert await warnings(world) == ([clash.describe(PAY)] if clash else [])
        assert await notes(world) == ["done 01/action by ada: paid"]


@virtually
async def test_a_service_that_has_recovered_is_no_reason_to_refuse_it() -> None:
    async with World() as world:
        refuse_connections(world)
        world.participants.answers["01/action"] = [DOWN]
        await world.client.submit(saga(retry_interval_s=1000))
        for number in range(6):
            await world.client.submit(saga(f"other-{number}"))
        await asyncio.sleep(400)
        stage = str(world.client.stage(await world.client.get("g")))
        world.participants.answers.clear()
        await asyncio.sleep(400)
        assert str(world.client.stage(await world.client.get("g"))) != stage
        await by_hand(world, stage=stage)
        assert (await world.finished("g")).status is Status.SUCCEED
        assert (world.participants.count("g")["01/action"], await warnings(world)) == (0, [])


@pytest.mark.parametrize("may_pack", [True, False])
@pytest.mark.parametrize(
    ("second", "clash"), [(Result.DONE, Clash.DUPLICATE), (Result.REFUSED, Clash.TOO_LATE)]
)
@pytest.mark.parametrize("failures", [1, 9])
@virtually
async def test_after_the_end_the_history_gets_the_clash_once(second, clash, failures, may_pack) -> None:
    world = World()
    world.may_pack = may_pack
    async with world:
        await begin(world, *[DOWN] * failures, second)
        before = await world.finished("g")
        for _ in range(2):
            with pytest.raises(Clashed, match="duplicate"):
                await by_hand(world)
        after = await world.client.get("g")
        assert (after.status, after.finished_unix_ms) == (before.status, before.finished_unix_ms)
        assert (before.may_be_committed, after.may_be_committed) == (second is Result.DONE, True)
        assert await notes(world) == [f"done 01/action: {clash} by ada: paid"]
        assert await warnings(world) == [clash.describe(PAY)]
        await asyncio.sleep(4000)
        with pytest.raises(Clashed, match="may be a duplicate"):  # only its outcome is left
            await by_hand(world)
        left = await world.living.coordinator.kv.range(keys.GROUP, keys.GROUP + "~")
        assert {item.key for item in left} <= {keys.state_key("g")}


@pytest.mark.parametrize(("by", "reason"), [("bob", "paid"), ("ada", "paid again")])
@virtually
async def test_a_second_operator_hears_that_it_was_done(by: str, reason: str) -> None:
    async with World() as world:
        await begin(world, Result.TIMEOUT)
        await by_hand(world)
        with pytest.raises(Clashed, match="01/action was already done by hand"):
            await by_hand(world, by=by, reason=reason)
        await by_hand(world)
        assert (await notes(world))[1:] == [f"done 01/action: already done by hand by {by}: {reason}"]
        assert await warnings(world) == [Clash.POSSIBLE.describe(PAY), Clash.SECOND_OPERATOR.describe(PAY)]


@pytest.mark.parametrize("undo", [DOWN, Result.TIMEOUT])
@virtually
async def test_a_rollback_compensates_it_unless_its_compensation_may_have_run(undo: Result) -> None:
    async with World() as world:
        await begin(world, DOWN)
        world.participants.answers["01/compensate"] = [undo, Result.DONE]
        await world.client.roll_back("g", "bob")
        await asyncio.sleep(5)
        told, answer = [], world.participants.answer
        world.participants.answer = lambda request: told.append(request.is_action_done) or answer(request)
        if undo is DOWN:
            await by_hand(world)
        else:
            with pytest.raises(Clashed, match="a rollback may not undo it"):
                await by_hand(world)
        found = await world.finished("g")
        assert (told, found.may_be_committed) == ([undo is DOWN], undo is not DOWN)


@virtually
async def test_a_confirm_in_flight_and_a_call_that_was_never_due() -> None:
    async with World() as world:
        world.participants.takes_s = 2
        await world.client.prepare(tcc())
        await world.client.register("g", "tcc", tcc_branch(1))
        await world.client.submit(tcc())
        await asyncio.sleep(1)
        for key in CallKey("01", "cancel"), CallKey("02", "confirm"):
            with pytest.raises(NotFound):
                await by_hand(world, key)
        await by_hand(world, CallKey("01", "confirm"))
        await asyncio.sleep(5)
        assert await warnings(world) == [Clash.DUPLICATE.describe("01/confirm")]
        assert "now a duplicate" in (await world.client.timeline("g"))[0].detail


@pytest.mark.parametrize("answers", [[], [DOWN]], ids=["first attempt", "retry"])
@virtually
async def test_a_call_that_waits_for_the_ack_policy_is_not_made(answers: list[Result]) -> None:
    async with World() as world:
        is_met, deps = asyncio.Event(), world.living.coordinator._deps

        async def barrier() -> Ack | None:
            await is_met.wait()
            return None

        if answers:
            await begin(world, *answers, Result.DONE)
        object.__setattr__(deps, "ack_barrier", barrier)
        await world.client.submit(saga())
        await asyncio.sleep(20)
        assert (await world.client.get("g")).call(PAY).is_running
        await by_hand(world)
        is_met.set()
        assert (await world.finished("g")).status is Status.SUCCEED
        await asyncio.sleep(5)
        assert (dict(world.participants.count("g")), await warnings(world)) == ({"02/action": 1}, [])


@pytest.mark.parametrize("action", ["rollback", "stop"])
@virtually
async def test_an_answer_says_whether_this_action_did_it(action: str) -> None:
    async with World() as world:
        await begin(world, DOWN)

        async def was_needless(reason: str) -> bool:
            url = f"POST /v1/transactions/g/{action}?reason={quote(reason)}"
            return (await Api(world).ok("unbound operate", url))["was_needless"]

        assert [await was_needless(each) for each in ("mine", "mine", "yours")] == [False, False, True]


@pytest.mark.parametrize("is_first_attempt", [False, True])
@virtually
async def test_later_calls_are_marked_before_they_are_due(is_first_attempt: bool) -> None:
    async with World() as world:
        refuse_connections(world)
        world.participants.takes_s = 0.5 if is_first_attempt else 0.01  # then 02 has a write-ahead intent
        world.participants.answers |= {"01/action": [DOWN, Result.DONE][is_first_attempt:]}
        world.participants.answers["04/action"] = [Result.REFUSED]
        await world.client.submit(saga(steps=4))
        await asyncio.sleep(0.2)
        with pytest.raises(Clashed, match="If it runs"):
            await by_hand(world, CallKey("02", "compensate"))
        for op in "action", "compensate":
            await by_hand(world, CallKey("02", op))
        found = await world.finished("g")
        assert [*world.participants.count("g")] == [
            *(f"{step}/action" for step in ("01", "03", "04")),
            *(f"{step}/compensate" for step in ("04", "03", "01")),
        ]
        assert (found.may_be_committed, await warnings(world)) == (False, [])


@pytest.mark.parametrize("at_s", [10, 13], ids=["in flight", "after its success"])
@virtually
async def test_a_duplicate_remains_after_a_rollback(at_s: int) -> None:
    async with World() as world:
        world.participants.answers["02/action"] = [Result.ONGOING, Result.REFUSED]
        await begin(world, DOWN, Result.DONE)
        await asyncio.sleep(at_s)
        with suppress(Clashed):
            await by_hand(world)
        found = await world.finished("g")
        assert (found.status, found.may_be_committed) == (Status.FAILED, True)
        assert await warnings(world) == [Clash.DUPLICATE.describe(PAY)]

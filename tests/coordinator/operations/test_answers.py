"""A saga whose compensation finds no record of its action, and the operator's answer."""

import asyncio
from dataclasses import replace

import pytest

from coordinator.attention.causes import Kind, cause_of
from coordinator.errors import Conflict, NotFound
from coordinator.storage import encoding, keys
from coordinator.transaction import CallKey, Operator, Result, Status
from quorumlog._protocol.missing_records import Question
from tests.support.coordinator.world import Participants, World, saga
from tests.support.virtual_loop import virtually

ADA = Operator("ada", "checked the ledger")
FIRST, SECOND = Question("01", "01-aa"), Question("01", "02-bb")


class Barriers(Participants):
    """Each step's compensation asks its `questions` in turn. The last step refuses."""

    def __init__(self, *questions):
        super().__init__()
        self.answers["03/action"] = [Result.REFUSED]
        self.questions, self.told = [*questions], []

    def answer(self, request):
        answer = super().answer(request)
        if request.op == "compensate":
            told = (request.extra_parameters or {}).get("quorumlog_no_record", "")
            self.told.append((request.branch_id, request.is_action_done, told))
            self.questions = [each for each in self.questions if not told.endswith(each.id)]
            for question in (each for each in self.questions if each.step == request.branch_id):
                return replace(
                    answer, result=Result.REFUSED, detail=f"unrecorded action (question {question.id})"
                )
        return answer


async def submitted(world, barriers, transaction):
    world.participants = barriers
    await world.client.submit(transaction)
    await asyncio.sleep(1)
    return await world.client.get("g")


@virtually
async def test_each_question_needs_attention_at_once_and_gets_its_own_answer():
    async with World(2) as world:
        found = await submitted(world, barriers := Barriers(FIRST, SECOND), saga(steps=3))
        assert (found.attention(), found.may_be_committed) == (FIRST.reason, True)
        assert cause_of(found, None, 0)[:2] == (
            "http://a.example:80/undo has found no record of its action",
            Kind.ERROR,
        )
        with pytest.raises(NotFound, match=r"no open question 02-bb\. 01/compensate has asked 01-aa"):
            await world.client.answer("g", SECOND, "run", ADA)
        await world.client.answer("g", FIRST, "run", ADA)
        await asyncio.sleep(1)
        await world.client.answer("g", FIRST, "run", ADA)
        assert (await world.client.get("g")).attention() == SECOND.reason
        await world.client.answer("g", SECOND, "skip", ADA)
        assert not (await world.finished("g", 1)).may_be_committed
        await world.client.answer("g", SECOND, "skip", ADA)
        with pytest.raises(Conflict, match="has already been answered with skip"):
            await world.client.answer("g", SECOND, "run", ADA)
        actions = [(each.op, each.detail) for each in await world.client.timeline("g") if not each.branch_id]
    assert barriers.told == [
        ("03", False, ""),
        ("02", True, "ask"),
        *(("01", True, told) for told in ("ask", "run-01-aa", "skip-02-bb")),
    ]
    by = "by ada: checked the ledger"
    assert actions == [("answer 01/compensate 01-aa: run", by), ("answer 01/compensate 02-bb: skip", by)]


@virtually
async def test_an_answer_outlives_its_executor_and_is_hidden_from_one_that_would_ignore_it():
    def version():
        return encoding.decode(world.disk.items[keys.state_key("g")].value)["v"]

    async with World(2) as world:
        await submitted(world, barriers := Barriers(FIRST), saga(steps=3))
        assert version() == encoding.V_PLAIN
        barriers.answer, answer = Participants.answer.__get__(barriers), barriers.answer
        barriers.answers["compensate"] = [Result.UNREACHABLE]
        await world.client.answer("g", FIRST, "skip", ADA)
        await asyncio.sleep(1)
        assert (version(), (await world.client.get("g")).attention()) == (encoding.V_OPERATOR, "")
        world.living.kill()
        world.leader = world.living
        barriers.answer, barriers.answers["compensate"] = answer, []
        await world.finished("g")
    assert barriers.told[-1] == ("01", True, "skip-01-aa")


@virtually
async def test_concurrent_compensations_ask_side_by_side():
    other = Question("02", FIRST.id)
    async with World() as world:
        found = await submitted(world, Barriers(FIRST, other), saga(steps=3, concurrent=True))
        assert {*found.questions()} == {FIRST, other}
        await world.client.repair("g", CallKey("02", "compensate"), "done", "ada", "refunded by hand")
        assert (await world.client.get("g")).questions() == [FIRST]
        await world.client.stop("g", "ada")
        assert not (await world.client.get("g")).attention()
        with pytest.raises(NotFound, match="no open question"):
            await world.client.answer("g", FIRST, "run", ADA)


@virtually
async def test_a_question_that_a_deploy_settles_needs_no_operator():
    async with World() as world:
        await submitted(world, barriers := Barriers(FIRST), saga(steps=3))
        barriers.questions.clear()
        assert (await world.finished("g")).status is Status.FAILED


@virtually
async def test_only_an_action_that_its_participant_has_answered_is_open_to_question():
    transaction, barriers = saga(steps=3), Barriers()
    transaction.branches[0].urls["action"] = ""
    barriers.answers["02/action"] = [Result.TIMEOUT]
    async with World() as world:
        await submitted(world, barriers, transaction)
        await world.client.repair("g", CallKey("02", "action"), "done", "ada", "paid by hand")
        await world.finished("g")
    assert barriers.told == [("03", False, ""), ("02", True, ""), ("01", True, "")]

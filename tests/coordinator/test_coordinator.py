"""The guarantees for initiators and operators, on nodes that share a store in memory."""

import asyncio
import json
from dataclasses import replace
from unittest import mock

import pytest

from coordinator.errors import (
    AlreadyDecided,
    BadRequest,
    Conflict,
    NotFound,
    Paused,
    TooMany,
    TooNew,
    Unavailable,
)
from coordinator.execution import executor, retention
from coordinator.models.message import CHECK_BACK
from coordinator.participants.protocol import Answer
from coordinator.storage import digests, encoding, keys, records
from coordinator.storage.kv import KVUnavailable, Write
from coordinator.storage.queries import Query
from coordinator.testing.cluster import Disk
from coordinator.transaction import Branch, CallKey, Result, Status, Transaction
from quorumlog._protocol.identity import Match
from tests.support.coordinator import world as world_module
from tests.support.coordinator.world import (
    RETENTION_S,
    Node,
    World,
    followed_saga,
    message,
    saga,
    tcc,
    tcc_branch,
    virtually,
)

# --- duplicate and contradicting requests -------------------------------------------------------------------


@virtually
async def test_submit_is_idempotent_and_other_content_is_refused() -> None:
    async with World() as world:
        for _ in range(2):
            await world.client.submit(saga())
        await world.finished("g")
        await world.client.submit(saga())
        assert world.participants.count("g").total() == 2
        with pytest.raises(Conflict, match="another transaction with the id g"):
            await world.client.submit(saga(steps=3))


@virtually
async def test_a_decision_stands() -> None:
    async with World() as world:
        await world.client.prepare(tcc())
        await world.client.abort("g", "tcc", "changed my mind")
        await world.client.abort("g", "tcc", "again")
        with pytest.raises(AlreadyDecided, match="changed my mind") as caught:
            await world.client.submit(tcc())
        assert caught.value.outcome.status in ("aborting", "failed")
        assert caught.value.outcome.rollback_reason == "changed my mind"
        with pytest.raises(Conflict):
            await world.client.register("g", "tcc", tcc_branch(1))
        with pytest.raises(Conflict, match="cannot be aborted as msg"):
            await world.client.abort("g", "msg", "")
        with pytest.raises(NotFound):
            await world.client.submit(tcc("unknown"))


@virtually
async def test_the_same_branch_may_be_registered_twice() -> None:
    async with World() as world:
        await world.client.prepare(tcc())
        for _ in range(2):
            await world.client.register("g", "tcc", tcc_branch(1))
        with pytest.raises(Conflict):
            await world.client.register("g", "tcc", Branch("01", {"cancel": "", "confirm": ""}))
        assert [branch.branch_id for branch in (await world.client.get("g")).branches] == ["01"]


@virtually
async def test_either_a_submit_or_a_simultaneous_abort_wins() -> None:
    async with World(nodes=2) as world:
        await world.client.prepare(tcc())
        one, other = (node.coordinator for node in world.nodes)
        answers = await asyncio.gather(
            one.submit(tcc()), other.abort("g", "tcc", "late"), return_exceptions=True
        )
        assert sum(isinstance(answer, Conflict) for answer in answers) == 1
        assert (await world.finished("g")).status is (Status.FAILED if answers[0] else Status.SUCCEED)


@virtually
async def test_a_decision_takes_effect_while_a_call_is_under_way() -> None:
    """The initiator submits the transaction while a node asks it whether it has committed."""
    async with World() as world:
        await world.client.prepare(message(timeout_to_fail_s=1, request_timeout_s=60))
        world.participants.takes_s = 50
        await world.until("call begins")
        world.participants.takes_s = 0.01
        await world.client.submit(message())
        assert (await world.finished("g", within_s=1)).status is Status.SUCCEED


@virtually
async def test_a_timeout_takes_effect_while_a_call_is_under_way() -> None:
    async with World() as world:
        world.participants.takes_s = 50
        await world.client.submit(saga(timeout_to_fail_s=5, request_timeout_s=60))
        await asyncio.sleep(6)
        assert (await world.client.get("g")).status is Status.ABORTING


def asked(transaction: Transaction) -> Transaction:
    """Return a request as the API passes it on."""
    return replace(transaction, digest=digests.digest(transaction))


@pytest.mark.slow
@virtually
async def test_an_id_belongs_to_its_content_even_when_only_the_outcome_is_left() -> None:
    async with World() as world:
        await world.client.submit(asked(saga()))
        await world.finished("g")
        await asyncio.sleep(RETENTION_S + 2 * retention.SCAN_INTERVAL_S)
        assert not (await world.client.get("g")).branches
        await world.client.submit(asked(saga()))
        with pytest.raises(Conflict, match="another transaction with the id g"):
            await world.client.submit(asked(saga(steps=3)))
        assert world.participants.count("g").total() == 2


def test_a_message_to_a_topic_is_recognized_when_others_subscribe() -> None:
    def to(topic: str) -> Transaction:
        return asked(replace(message(), branches=[Branch("01", {"action": f"topic://{topic}"})]))

    resolved = [
        Branch("01-01", {"action": "http://a.example"}),
        Branch("01-02", {"action": "http://b.example"}),
    ]
    known = replace(to("orders"), branches=resolved)
    assert digests.compare(to("orders"), known) is Match.SAME
    assert digests.compare(to("returns"), known) is Match.OTHER_USE


def with_delay(transaction: Transaction, delay_s: int) -> Transaction:
    options = replace(transaction.options, delay_s=delay_s)
    return asked(replace(transaction, options=options, custom_data=f'{{"delay":{delay_s}}}'))


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(
    ("prepared", "submitted"),
    [
        (asked(message()), with_delay(message(), 20)),
        (with_delay(message(), 20), replace(message(), branches=[])),
        (with_delay(message(), 20), asked(message())),
        (with_delay(message(), 20), replace(message(), custom_data="{}")),
        (with_delay(message(), 5), with_delay(message(), 20)),
    ],
)
@virtually
async def test_the_delay_of_a_message_comes_with_its_beginning_or_its_submit(prepared, submitted) -> None:
    async with World() as world:
        await world.client.prepare(prepared)
        for _ in range(2):
            await world.client.submit(submitted)
        await asyncio.sleep(19)
        assert not world.participants.calls
        await world.finished("g", within_s=2)
        await world.client.submit(submitted)


@pytest.mark.parametrize("is_full", [True, False])
@virtually
async def test_at_a_limit_known_transactions_continue_and_new_ones_are_refused(monkeypatch, is_full) -> None:
    async with World() as world:
        await world.client.prepare(message())
        await world.client.submit(saga("begun"))
        if is_full:
            monkeypatch.setattr("coordinator.runtime.UNFINISHED_MAX", 1)
        else:
            world.has_space = False
        with pytest.raises(TooMany, match="are unfinished" if is_full else "no space for new transactions"):
            await world.client.submit(saga("new"))
        await world.client.submit(message())
        await world.client.submit(saga("begun"))
        for gid in ("g", "begun"):
            assert (await world.finished(gid)).status is Status.SUCCEED


@virtually
async def test_large_headers_are_refused_unless_the_transaction_is_stored(monkeypatch) -> None:
    def with_headers(transaction, size):
        transaction.options = replace(transaction.options, branch_headers={"a": "é" * (size // 2) + "x"})
        return transaction

    async with World() as world:
        with monkeypatch.context() as without_limit:
            without_limit.setattr("quorumlog._protocol.headers.HEADERS_BYTES_MAX", 1 << 20)
            await world.client.prepare(with_headers(message(), 20_000))
        with pytest.raises(BadRequest, match="branch_headers: 16386 bytes exceeds 16384"):
            await world.client.submit(with_headers(saga("new"), 16_384))
        await world.client.submit(with_headers(saga("new"), 16_382))
        await world.client.prepare(with_headers(message(), 20_000))
        await world.client.submit(with_headers(message(), 20_000))
        assert (await world.finished("g")).status is Status.SUCCEED


# --- retries and operators ----------------------------------------------------------------------------------


@pytest.mark.slow
@virtually
async def test_a_failing_participant_is_retried_and_reported() -> None:
    async with World() as world:
        world.participants.answers["01/action"] = [Result.TIMEOUT]
        await world.client.submit(saga())
        await asyncio.sleep(15 * 60)
        found = await world.client.get("g")
        assert found.status is Status.SUBMITTED and "01/action" in found.attention()
        assert world.client.state().attention == 1
        world.participants.answers.clear()
        await world.client.retry("g", "ada")
        await world.finished("g", within_s=1)
        assert world.client.state().attention == 0
        timeline = await world.client.timeline("g")
        assert [(a.op, a.detail) for a in timeline if not a.branch_id] == [("retry", "by ada")]


@virtually
async def test_a_retry_takes_effect_at_once_while_another_call_is_under_way() -> None:
    async with World() as world:
        await world.client.submit(saga("earlier"))
        await world.finished("earlier")
        executor, is_over = world.nodes[0], asyncio.Event()
        call = executor.call

        async def call_slowly(request) -> Answer:
            if request.branch_id == "01":
                await is_over.wait()
            return await call(request)

        executor.call = call_slowly
        world.participants.answers["02/action"] = [Result.TIMEOUT, Result.DONE]
        await world.client.submit(saga(concurrent=True, retry_interval_s=60))
        await asyncio.sleep(0.1)
        await world.client.retry("g", "somebody")
        await asyncio.sleep(0.1)
        assert world.participants.count("g") == {"02/action": 2}
        is_over.set()
        await world.finished("g")


@pytest.mark.slow
@virtually
async def test_a_stopped_transaction_calls_nobody_any_more() -> None:
    async with World() as world:
        world.participants.answers["02/action"] = [Result.ONGOING]
        await world.client.submit(saga())
        await asyncio.sleep(5)
        await world.client.stop("g", "ada")
        await world.client.stop("g", "ada")
        before = world.participants.count("g")
        await asyncio.sleep(1000)
        found = await world.client.get("g")
        assert (found.status, found.is_stopped) == (Status.FAILED, True)
        assert world.participants.count("g") == before
        with pytest.raises(Conflict):
            await world.client.retry("g", "ada")


@pytest.mark.slow
@virtually
async def test_an_operator_rolls_back_a_stuck_saga() -> None:
    async with World(nodes=2) as world:
        world.participants.answers["02/action"] = [Result.TIMEOUT]
        await world.client.submit(saga(steps=3))
        await asyncio.sleep(600)
        for _ in range(2):
            await world.client.roll_back("g", "ada", "the shop has closed")
        found = await world.finished("g", within_s=1)
        assert found.status is Status.FAILED and not found.is_stopped
        assert found.rollback_reason == "rolled back by an operator: the shop has closed"
        counts = world.participants.count("g")
        assert [counts[f"0{step}/compensate"] for step in (1, 2, 3)] == [1, 1, 0]
        [entry] = [attempt for attempt in await world.client.timeline("g") if not attempt.branch_id]
        assert (entry.op, entry.detail) == ("rollback", "by ada: the shop has closed")
        await world.client.roll_back("g", "ada")  # the same answer, as to any retry


@pytest.mark.slow
@virtually
async def test_when_its_steps_are_done_a_saga_has_succeeded_although_calls_follow() -> None:
    async with World() as world:
        world.participants.answers["03/then"] = [Result.TIMEOUT]
        await world.client.submit(followed_saga(timeout_to_fail_s=5))
        outcome = await world.client.wait("g", 1)
        assert (outcome.status, outcome.has_succeeded) == (Status.SUBMITTED, True)
        with pytest.raises(Conflict, match="all its steps are done"):
            await world.client.roll_back("g", "ada")
        await asyncio.sleep(100)
        world.participants.answers["03/then"] = []
        found = await world.finished("g")
        assert found.status is Status.SUCCEED
        assert world.participants.count("g")["04/then"] == 1


@virtually
async def test_an_operator_repairs_a_call_that_fails() -> None:
    async with World(nodes=2) as world:
        world.participants.answers["01/action"] = [Result.TIMEOUT]
        world.participants.answers["02/action"] = [Result.TIMEOUT]
        await world.client.submit(saga(steps=3))
        await asyncio.sleep(30)
        with pytest.raises(NotFound, match="is not waiting for 02/action: it is waiting for 01/action"):
            await world.client.repair("g", CallKey("02", "action"), "skip", "ada", "why not")
        await world.client.repair("g", CallKey("01", "action"), "done", "ada", "paid in cash")
        await asyncio.sleep(5)
        await world.client.repair("g", CallKey("02", "action"), "skip", "ada", "not needed")
        world.participants.answers["03/action"] = [Result.REFUSED]
        found = await world.finished("g", within_s=60)
        counts = world.participants.count("g")
        assert (found.status, counts["01/compensate"], counts["02/compensate"]) == (Status.FAILED, 1, 0)
        by_hand = [(a.op, a.detail) for a in await world.client.timeline("g") if not a.branch_id]
        assert by_hand == [
            ("done 01/action", "by ada: paid in cash"),
            ("skip 02/action", "by ada: not needed"),
        ]


@virtually
async def test_an_operator_sends_a_call_elsewhere() -> None:
    async with World(nodes=2) as world:
        called = []
        answer = world.participants.answer

        def answer_at_the_new_place(request):
            called.append(request.url)
            world.participants.answers["01/action"] = [
                Result.DONE if request.url == "http://b.example/do" else Result.UNREACHABLE
            ]
            return answer(request)

        world.participants.answer = answer_at_the_new_place
        await world.client.submit(saga(steps=1))
        await asyncio.sleep(3)
        key = CallKey("01", "action")
        await world.client.repair("g", key, "redirect", "ada", "it has moved", "http://b.example/do")
        assert (await world.finished("g", within_s=1)).status is Status.SUCCEED
        assert called == ["http://a.example/do", "http://b.example/do"]


@pytest.mark.parametrize(("how", "url"), [("skip", ""), ("done", ""), ("redirect", "http://b.example/do")])
@virtually
async def test_a_repair_is_idempotent(how, url) -> None:
    """Its first answer got lost. Meanwhile the call is made, or the transaction is finished."""
    async with World() as world:
        world.participants.answers["action"] = [Result.TIMEOUT]
        await world.client.submit(saga(steps=1))
        await asyncio.sleep(5)
        world.participants.answers["action"] = [Result.DONE]
        for _ in range(3):
            await world.client.repair("g", CallKey("01", "action"), how, "ada", "why", url)
            await asyncio.sleep(0.005)
        assert (await world.finished("g")).status is Status.SUCCEED
        assert [a.op for a in await world.client.timeline("g") if not a.branch_id] == [f"{how} 01/action"]


async def fail_at(world: World, op: str) -> CallKey:
    """Begin a transaction whose call `op` of the first branch keeps failing."""
    world.participants.answers[f"01/{op}"] = [Result.BAD_ANSWER]
    if op in ("confirm", "cancel"):
        await world.client.prepare(tcc())
        await world.client.register("g", "tcc", tcc_branch(1))
        await (world.client.submit(tcc()) if op == "confirm" else world.client.abort("g", "tcc", "no"))
    else:
        world.participants.answers["02/action"] = [Result.REFUSED if op == "compensate" else Result.DONE]
        await world.client.submit(saga())
    await asyncio.sleep(5)
    return CallKey("01", op)


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize(("how", "why"), [("done", "now a duplicate"), ("skip", "its work is done")])
@pytest.mark.parametrize("op", ["action", "compensate", "confirm", "cancel"])
@virtually
async def test_a_call_that_has_succeeded_by_itself_is_not_repaired(op, how, why) -> None:
    async with World() as world:
        key = await fail_at(world, op)
        world.participants.answers[str(key)] = [Result.DONE]
        await world.finished("g", within_s=60)
        with pytest.raises(Conflict, match=f"{key} has meanwhile succeeded by itself.*{why}"):
            await world.client.repair("g", key, how, "ada", "why")


@pytest.mark.sampled(cases=5)
@pytest.mark.parametrize("lost", ["the timeline", "the field"])
@pytest.mark.parametrize(("how", "other"), [("done", "skip"), ("skip", "done")])
@pytest.mark.parametrize("op", ["action", "compensate", "confirm", "cancel"])
@virtually
async def test_only_the_same_repair_succeeds_again_after_the_end(op, how, other, lost, monkeypatch) -> None:
    """A long timeline loses entries, and an earlier release does not store the repair with its call."""
    async with World() as world:
        key = await fail_at(world, op)
        if lost == "the field":
            fields = encoding._call_fields
            monkeypatch.setattr(encoding, "_call_fields", lambda call: fields(replace(call, repair="")))
        else:
            monkeypatch.setattr(records, "timeline", lambda *_: asyncio.sleep(0, []))
        await world.client.repair("g", key, how, "ada", "why")
        await world.finished("g", within_s=60)
        await world.client.repair("g", key, how, "ada", "why")
        with pytest.raises(Conflict):
            await world.client.repair("g", key, other, "ada", "why")


@pytest.mark.slow
@virtually
async def test_a_redirected_call_does_not_wait_for_its_old_participant() -> None:
    async with World() as world:
        world.participants.answers["action"] = [Result.BAD_ANSWER]
        await world.client.submit(saga(steps=1))
        await asyncio.sleep(1000)
        assert world.client.waits_for(await world.client.get("g")).address == "http://a.example:80/do"
        key = CallKey("01", "action")
        await world.client.repair("g", key, "redirect", "ada", "it has moved", "http://b.example/do")
        found = await world.client.get("g")
        assert (world.client.waits_for(found), world.client.attention(found)) == (None, "")


@virtually
async def test_nobody_can_skip_the_question_whether_the_sender_of_a_message_has_committed() -> None:
    async with World() as world:
        world.participants.answers["msg"] = [Result.TIMEOUT]
        await world.client.prepare(message())
        await asyncio.sleep(60)
        with pytest.raises(Conflict, match="its sender may not have committed"):
            await world.client.repair("g", CHECK_BACK, "skip", "ada", "why not")
        assert (await world.client.get("g")).status is Status.PREPARED
        await world.client.repair("g", CHECK_BACK, "done", "ada", "the order is in its database")
        assert (await world.finished("g")).status is Status.SUCCEED


@virtually
async def test_a_rollback_waits_for_the_call_that_it_compensates() -> None:
    async with World() as world:
        world.participants.takes_s = 5
        await world.client.submit(saga())
        await world.until("call begins")
        await world.client.roll_back("g", "ada")
        await world.finished("g", within_s=11)
        assert [op for _, _, op in world.participants.calls] == ["action", "compensate"]


@virtually
async def test_an_operator_cancels_a_tcc_transaction_that_is_not_decided() -> None:
    async with World() as world:
        await world.client.prepare(tcc())
        await world.client.register("g", "tcc", tcc_branch(1))
        await world.client.roll_back("g", "ada")
        await world.finished("g", within_s=1)
        assert world.participants.count("g") == {"01/cancel": 1}
        with pytest.raises(Conflict, match="rolled back by an operator"):
            await world.client.submit(tcc())


@virtually
async def test_what_was_promised_is_not_rolled_back() -> None:
    async with World() as world:
        await world.client.submit(saga("done"))
        await world.finished("done")
        world.participants.answers["confirm"] = world.participants.answers["action"] = [Result.TIMEOUT]
        await world.client.prepare(message("undecided"))
        await world.client.submit(message("sent"))
        await world.client.prepare(tcc("confirmed"))
        await world.client.register("confirmed", "tcc", tcc_branch(1))
        await world.client.submit(tcc("confirmed"))
        await world.client.submit(saga("stopped"))
        await world.client.stop("stopped", "ada")
        for gid, reason in (
            ("undecided", "only its sender knows .* stop the message"),
            ("sent", "must be delivered. Repair"),
            ("confirmed", "its initiator has decided to confirm it"),
            ("stopped", "Undo by hand"),
            ("done", "Begin another transaction"),
        ):
            with pytest.raises(Conflict, match=reason):
                await world.client.roll_back(gid, "ada")


@pytest.mark.slow
@virtually
async def test_a_long_timeline_keeps_its_first_and_its_last_attempts() -> None:
    async with World() as world:
        world.participants.answers["01/action"] = [Result.ONGOING]
        await world.client.submit(saga(retry_interval_s=1))
        await asyncio.sleep(300)
        numbers = [attempt.number for attempt in await world.client.timeline("g")]
        last = numbers[-1]
        assert last > 250 and numbers == [*range(1, 21), *range(last - 99, last + 1)]


# --- results of earlier steps -------------------------------------------------------------------------------


@virtually
async def test_a_payload_may_refer_to_an_earlier_answer() -> None:
    def payloads(reference: str):
        transaction = saga(passes_results=True)
        payload = json.dumps({"order": {"$result": reference}})
        transaction.branches[1] = Branch("02", transaction.branches[1].urls, payload)
        return transaction

    async with World() as world:
        world.participants.bodies["01/action"] = '{"order": {"ids": [7]}}'
        await world.client.submit(payloads("01/order/ids/0"))
        await world.finished("g")
        assert world.participants.payloads["02/action"] == '{"order": 7}'
        missing = payloads("01/invoice")
        missing.gid = "missing"
        await world.client.submit(missing)
        found = await world.finished("missing")
        assert found.status is Status.FAILED and "01/invoice" in found.rollback_reason
        with pytest.raises(BadRequest, match="no earlier step"):
            await world.client.submit(payloads("03/x"))


@virtually
async def test_a_compensation_may_refer_to_the_answer_of_its_own_action() -> None:
    async with World() as world:
        transaction = saga(passes_results=True)
        transaction.branches[0] = Branch("01", transaction.branches[0].urls, '{"$result": "01/number"}')
        world.participants.bodies["01/action"] = '{"number": 4711}'
        world.participants.answers["02/action"] = [Result.REFUSED]
        await world.client.submit(transaction)
        await world.finished("g")
        assert world.participants.payloads["01/action"] == "null"
        assert world.participants.payloads["01/compensate"] == "4711"


@virtually
async def test_a_concurrent_step_may_refer_only_to_those_that_it_waits_for() -> None:
    def payloads(orders: dict[int, tuple[int, ...]]):
        transaction = saga(steps=3, concurrent=True, passes_results=True, orders=orders)
        transaction.branches[2] = Branch("03", transaction.branches[2].urls, '{"$result": "01"}')
        return transaction

    async with World() as world:
        world.participants.bodies["01/action"] = "7"
        with pytest.raises(BadRequest, match="03 refers to 01"):
            await world.client.submit(payloads({2: (1,)}))
        await world.client.submit(payloads({1: (0,), 2: (1,)}))
        await world.finished("g")
        assert world.participants.payloads["03/action"] == "7"


# --- limits -------------------------------------------------------------------------------------------------


@pytest.fixture
def few_at_once(monkeypatch) -> None:
    monkeypatch.setattr(executor, "RUNNERS_MAX", 2)


@pytest.mark.usefixtures("few_at_once")
@virtually
async def test_more_transactions_than_may_run_at_once_take_turns() -> None:
    async with World() as world:
        gids = [f"g{number}" for number in range(7)]
        for gid in gids:
            await world.client.submit(saga(gid))
        for gid in gids:
            await world.finished(gid, within_s=2)


# --- who is the executor ------------------------------------------------------------------------------------


@virtually
async def test_without_a_leading_coordinator_another_node_takes_over() -> None:
    """The leader of the log may run a version without a coordinator."""
    async with World(nodes=2) as world:
        world.leader = None
        await world.client.submit(saga())
        assert (await world.finished("g", within_s=8)).status is Status.SUCCEED


@virtually
async def test_a_fenced_executor_writes_nothing() -> None:
    async with World(nodes=2) as world:
        one, other = world.nodes
        world.participants.takes_s = 1
        await world.client.submit(saga(steps=1))
        await world.until("call begins")
        earlier = {"node": "n0", "epoch": keys.NEWEST_MS}
        world.disk.write(Write({}, {keys.REGISTRY: encoding.encode(earlier)}))
        world.leader = other
        await world.finished("g")
        lost, done = await world.client.timeline("g")
        assert (lost.result, lost.node, done.result) == (Result.LOST, one.name, Result.DONE)
        assert done.epoch > earlier["epoch"]


@virtually
async def test_a_node_that_has_missed_a_change_of_the_executors_accepts_a_saga() -> None:
    """After it has installed a snapshot, a node knows only the old registry until it has reloaded."""
    async with World() as world:
        await world.client.submit(saga("first"))
        await world.finished("first")
        snapshot = Disk()
        snapshot.install(world.disk)
        snapshot.write(Write({}, {keys.REGISTRY: snapshot.items[keys.REGISTRY].value}))
        with mock.patch.object(world.disk, "followers", []):  # the reload has yet to happen
            world.disk.install(snapshot)
            await world.client.submit(saga())
        world.disk.install(world.disk)
        assert (await world.finished("g")).status is Status.SUCCEED
        assert world.participants.count("g").total() == 2


@virtually
async def test_a_node_that_is_stopped_records_what_is_under_way() -> None:
    async with World(nodes=2) as world:
        await world.client.submit(saga())
        await world.until("call begins")
        one, other = world.nodes
        await one.stop()
        world.leader = other
        await world.finished("g", within_s=1)
        assert [attempt.result for attempt in await world.client.timeline("g")] == [Result.DONE] * 2


# --- time ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
@virtually
async def test_an_outage_of_the_whole_cluster_causes_no_timeouts() -> None:
    async with World(nodes=2) as world:
        await world.client.prepare(tcc())
        await asyncio.sleep(10)
        for node in world.nodes:
            node.is_cut_off = True
        with pytest.raises(Unavailable):
            await world.client.get("g")
        await asyncio.sleep(600)
        for node in world.nodes:
            node.is_cut_off = False
        await asyncio.sleep(10)
        await world.client.submit(tcc())
        assert (await world.finished("g")).status is Status.SUCCEED


@pytest.mark.slow
@virtually
async def test_finished_transactions_are_removed_before_their_outcome() -> None:
    async with World() as world:
        world.participants.answers["no"] = [Result.REFUSED]
        await world.client.submit(saga())
        await world.client.prepare(message("m"))
        await world.client.abort("m", "msg", "")
        await world.finished("g")
        await asyncio.sleep(RETENTION_S + 60)
        left = {key for key in world.disk.items if "/g/" in key or "/status/" in key}
        assert not left
        await world.client.submit(saga())  # a late retry
        assert world.participants.count("g").total() == 2
        assert (await world.client.get("g")).status is Status.SUCCEED
        with pytest.raises(Conflict):
            await world.client.submit(message("m"))
        await asyncio.sleep(3600)
        left = [key for key in world.disk.items if key.count("/") > 2]
        assert [key.rpartition("/")[0] for key in left] == [keys.REGISTRY], "only a heartbeat"


@pytest.mark.slow
@virtually
async def test_retention_counts_from_the_end_of_a_transaction() -> None:
    async with World() as world:
        world.participants.answers["action"] = [Result.ONGOING]
        await world.client.submit(saga(steps=1))
        await asyncio.sleep(300)
        world.participants.answers["action"] = [Result.DONE]
        await world.finished("g")
        await asyncio.sleep(RETENTION_S - 100)
        assert await world.client.timeline("g")
        await asyncio.sleep(200)
        assert not await world.client.timeline("g")


@pytest.fixture(autouse=True)
def short_memory(monkeypatch) -> None:
    monkeypatch.setattr(world_module, "ID_RETENTION_S", 3600)


# --- backups ------------------------------------------------------------------------------------------------


@virtually
async def test_a_restored_state_is_paused_until_an_operator_resumes_it(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A copy of a production system must not repeat payments."""
    async with World() as world:
        world.participants.answers["01/action"] = [Result.ONGOING]
        await world.client.submit(saga())
        await asyncio.sleep(1)
        world.cluster = "copy"
        copy = await Node(world, "n1").start()
        await world.nodes[0].stop()
        world.nodes, world.leader = [copy], copy
        world.participants.answers.clear()
        before = world.participants.count("g").total()
        await asyncio.sleep(1000)
        assert copy.coordinator.state().is_paused and world.participants.count("g").total() == before
        assert not copy.coordinator.is_primary, "it would send the alerts of the original cluster"
        assert "wait for an operator: quorumlog tx resume" in caplog.text
        with pytest.raises(Paused, match="quorumlog tx resume"):
            await copy.coordinator.submit(saga("new"))
        await copy.coordinator.resume("ada")
        assert (await world.finished("g")).status is Status.SUCCEED


# --- queries ------------------------------------------------------------------------------------------------


@virtually
async def test_data_of_a_newer_version_is_not_touched() -> None:
    async with World() as world:
        world.leader = None
        await world.client.submit(saga())
        key = keys.state_key("g")
        state = {**encoding.decode(world.disk.items[key].value), "v": encoding.VERSION + 1}
        world.disk.write(Write(puts={key: encoding.encode(state)}))
        with pytest.raises(TooNew, match="newer version"):
            await world.client.get("g")
        world.leader = world.nodes[0]
        await asyncio.sleep(100)
        assert not world.participants.count("g")


@virtually
async def test_transactions_are_found_page_by_page() -> None:
    async with World() as world:
        world.participants.answers["02/action"] = [Result.REFUSED]
        gids = [f"g/{number}" for number in range(7)]
        for number, gid in enumerate(gids):
            transaction = saga(gid, steps=1 + number % 2)
            transaction.tags = ("odd" if number % 2 else "even",)
            await world.client.submit(transaction)
            await world.finished(gid)
            await asyncio.sleep(1)
        world.participants.answers["action"] = [Result.ONGOING]
        await world.client.submit(saga("stuck"))
        await asyncio.sleep(60)

        async def found(**query) -> list[str]:
            names, cursor = [], ""
            while True:
                page = await world.client.find(Query(limit=2, cursor=cursor, **query))
                names += [transaction.gid for transaction in page.transactions]
                cursor = page.next_cursor
                if not cursor:
                    return names

        assert await found() == ["stuck", *reversed(gids)]
        assert await found(newest_first=False) == [*gids, "stuck"]
        assert await found(status=Status.FAILED) == gids[5::-2]
        assert await found(tag="even") == gids[6::-2]
        assert await found(stuck_s=30) == ["stuck"] and await found(stuck_s=90) == []
        assert await found(model="tcc") == []
        assert await found(gids=("g/3", "none")) == ["g/3"]
        third = (await world.client.get("g/3")).created_unix_ms
        assert await found(since_unix_ms=third, until_unix_ms=third + 1) == ["g/3"]
        assert await found(until_unix_ms=third) == gids[2::-1]


@virtually
async def test_a_transaction_starts_at_once_wherever_it_was_submitted() -> None:
    """This holds even if the clock of that node is ahead."""
    async with World(nodes=2) as world:
        await world.client.submit(saga("earlier"))
        await world.finished("earlier")
        world.nodes[1].clock_ahead_s = 3
        began_s = asyncio.get_running_loop().time()
        await world.client.submit(saga())
        await world.finished("g")
        assert asyncio.get_running_loop().time() - began_s < 1


@pytest.mark.slow
@pytest.mark.parametrize("index", [keys.status_prefix(Status.SUBMITTED), keys.ATTENTION])
@virtually
async def test_changes_during_a_read_are_not_lost(index: str) -> None:
    """A long range takes some time, and returns the store as it was at the beginning."""
    async with World(nodes=2) as world:
        leader, other = world.nodes
        world.participants.answers["action"] = [Result.BAD_ANSWER] * 7 + [Result.DONE]
        await leader.coordinator.submit(saga(steps=1, retry_interval_s=1))
        await asyncio.sleep(60)
        assert other.coordinator.state().attention
        read, is_over = other.range, asyncio.Event()

        async def read_slowly(start: str, end: str, *, limit: int = 0) -> list:
            found = await read(start, end, limit=limit)
            if start == index:
                await is_over.wait()
            return found

        other.range = read_slowly
        other.coordinator._receive(None)  # as after a snapshot
        await leader.coordinator.wait("g", 3600)
        is_over.set()
        await asyncio.sleep(1)
        state = other.coordinator.state()
    assert (state.unfinished, state.attention) == (0, 0)


@virtually
async def test_a_node_that_could_not_read_tries_again() -> None:
    async with World(nodes=2) as world:
        leader, other = world.nodes
        world.participants.answers["action"] = [Result.ONGOING]
        await leader.coordinator.submit(saga())
        await asyncio.sleep(1)  # from now on it pauses, and the store sends no changes
        other.coordinator._timers._entries.clear()
        other.coordinator._timers._next_run.clear()
        read = other.range

        async def fail_once(start: str, end: str, **_) -> list:
            other.range = read
            raise KVUnavailable("the state was replaced", may_be_applied=False)

        other.range = fail_once
        other.coordinator._receive(None)
        await asyncio.sleep(2)
        assert other.coordinator.state().unfinished == 1

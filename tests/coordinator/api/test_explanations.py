"""What the coordinator says about a transaction in words, and the filters that use these words."""

import pytest

from coordinator.reasons import Reason
from coordinator.storage.workflows import RunState
from coordinator.transaction import Branch, Call, CallKey, CallStatus, Result, Status, Transaction
from coordinator.workflows.responses import Location
from quorumlog._protocol import holds
from quorumlog._protocol.state import Run
from tests.support.coordinator.idle import FAILING, pause, store, submitted

SHOP = Location("shop", "7-ab")
NOWHERE = Location("shop", "")
HALTED = NOWHERE._replace(state=RunState.HALTED)


def done() -> Call:
    return Call(CallStatus.SUCCEED, attempts=1, last_result=Result.DONE, ended_unix_ms=1)


def failing(retry_at: int, failures: int = 2, result: Result = Result.TIMEOUT) -> Call:
    return Call(attempts=failures, failures=failures, retry_at=retry_at, last_result=result)


def saga(calls: dict[str, Call], status: Status = Status.SUBMITTED, gid: str = "s", **body) -> Transaction:
    steps = [
        {"action": f"http://{name}.example/do", "compensate": f"http://{name}.example/undo"} for name in "abc"
    ]
    made = submitted({"gid": gid, "trans_type": "saga", "steps": steps} | body)
    made.status, made.calls = status, {CallKey(*name.split("/")): call for name, call in calls.items()}
    return made


@pytest.fixture
def soon(coordinator) -> int:
    return coordinator.now() + 30_000


@pytest.fixture
def show(api, coordinator):
    async def show(transaction: Transaction | None = None) -> dict:
        if transaction:
            transaction.began = coordinator.now()
            await store(coordinator, transaction)
        async with api.get("/v1/transactions/s") as answer:
            return await answer.json()

    return show


def states(shown: dict, field: str = "steps") -> list[tuple[str, str]]:
    return [(step["name"], step["state"]) for step in shown["explanation"][field]]


async def test_a_rollback_announces_the_compensation_and_not_the_abandoned_action(show, soon) -> None:
    calls = {"01/action": failing(soon - 1, 9), "01/compensate": failing(soon, 6)}
    shown = await show(saga(calls, Status.ABORTING))
    told = shown["explanation"]
    assert (told["next"], told["status"]) == ("retries 01/compensate", "needs attention")
    assert told["progress"] == "being rolled back, 0 of 1 steps undone"
    assert states(shown) == [("01/action", "given up: timeout"), ("01/compensate", "timeout, 6 in a row")]
    assert [step["can_repair"] for step in told["steps"]] == [False, True]
    assert [call["op"] for call in shown["calls"] if call["next_attempt"]] == ["compensate"]
    assert "may be committed" in told["committed"]


async def test_a_retry_that_a_timeout_precedes_is_not_announced(show, soon) -> None:
    shown = await show(saga({"01/action": failing(soon)}, timeout_to_fail=10))
    assert shown["explanation"]["next"] == "times out, and is rolled back"
    assert not any(call["next_attempt"] for call in shown["calls"])


@pytest.mark.parametrize(
    ("how", "expected"),
    [
        ("skip", [("01/action", "skipped"), ("01/compensate", "skipped")]),
        ("done", [("01/action", "done by hand")]),
    ],
)
@pytest.mark.parametrize("has_timeline", [True, False])
async def test_a_repaired_call_is_not_shown_as_done(
    show, coordinator, soon, how, expected, has_timeline
) -> None:
    async def nothing(_):
        return []

    await show(saga({"01/action": failing(soon)}))
    await coordinator.repair("s", CallKey("01", "action"), how, "ada", "why")
    coordinator.timeline = coordinator.timeline if has_timeline else nothing
    shown = await show()
    assert [each for each in states(shown) if each[0].startswith("01")] == expected
    assert len(states(shown, "compensations")) == len(states(shown, "left_standing")) == (how == "done")
    assert ("skipped" in shown["explanation"]["progress"]) == (how == "skip")


async def test_a_skipped_compensation_leaves_its_step_standing(show, coordinator, soon) -> None:
    await show(saga({"01/action": done(), "01/compensate": failing(soon)}, Status.ABORTING))
    await coordinator.repair("s", CallKey("01", "compensate"), "skip", "ada", "why")
    shown = await show()
    assert states(shown) == [("01/action", "done"), ("01/compensate", "skipped")]
    assert states(shown, "left_standing") == [("01/action", "done")]


async def test_the_advice_names_the_address_that_fails_also_after_a_retry(show, coordinator, soon) -> None:
    await show(saga({"01/action": done(), "02/action": failing(soon, 7)}))
    await coordinator.retry("s", "ada")
    told = (await show())["explanation"]
    assert told["status"] == "needs attention"
    assert told["what_to_do"].startswith("Repair http://b.example:80. ")
    told = (await show(saga({"01/action": failing(soon, 6, Result.FORBIDDEN)})))["explanation"]
    assert told["what_to_do"].endswith("--participant-allow rule for http://a.example:80.")


async def test_the_first_failures_and_what_holds_a_saga_up(show, coordinator, soon) -> None:
    told = (await show(saga({"01/action": failing(soon)})))["explanation"]
    assert (told["status"], told["failure"]) == ("running", "01/action: timeout, 2 in a row")
    coordinator.waits_for = lambda _: FAILING
    assert "when the participant recovers" in (await show(saga({})))["explanation"]["next"]
    await pause(coordinator)
    assert "until `quorumlog tx resume`" in (await show())["explanation"]["next"]


async def test_an_undecided_tcc_transaction(show) -> None:
    tcc = saga({}, Status.PREPARED)
    tcc.model, tcc.branches = "tcc", [Branch("01", {"cancel": "http://a/c", "confirm": "http://a/d"})]
    shown = await show(tcc)
    assert shown["explanation"]["next"] == "waits for its initiator to submit or abort, and times out"
    assert states(shown, "left_standing") == [("01/confirm", "reserved")]
    assert states(shown, "compensations") == [("01/cancel", "not called yet")]


async def test_a_fallback_and_a_step_without_a_compensation(show) -> None:
    made = saga({"01/action": done(), "02/then": Call(CallStatus.FAILED, 3, last_result=Result.TIMEOUT)})
    made.branches = [
        Branch("01", {"compensate": "", "action": "http://a/do"}),
        Branch("02", {"then": "http://a/mail", "instead": "http://a/post"}),
    ]
    shown = await show(made)
    assert states(shown)[1:] == [("02/then", "given up: timeout"), ("02/instead", "not called yet")]
    assert shown["explanation"]["next"] == "calls 02/instead"
    made.status = Status.ABORTING
    assert "01/compensate" not in dict(states(await show(made)))


async def test_a_message_whose_sender_does_not_answer(show, coordinator, soon) -> None:
    message = saga({}, Status.PREPARED)
    message.model, message.query_prepared = "msg", "http://sender:81/ask"
    assert (await show(message))["explanation"]["next"].endswith("to submit or abort, and asks it")
    message.calls[CallKey("00", "msg")] = failing(soon, 15)
    coordinator.now = lambda: soon + 10_000
    await store(coordinator, message)
    told = (await show())["explanation"]
    assert (told["next"], told["who_acts"]) == ("retries 00/msg", "whoever runs http://sender:81")


FAILS = "02/action, {}: 6 failures in a row, the last one: OSError"


@pytest.mark.sampled(cases=6)
@pytest.mark.parametrize(
    ("where", "attention", "follows", "advice"),
    [
        (SHOP, "", "runs in worker 7-ab of shop", "nobody"),
        (SHOP, FAILS.format("http://pay:81/take"), "runs in", "Repair http://pay:81. "),
        (SHOP, FAILS.format("charge"), "runs in", "the errors of charge"),
        (NOWHERE, "", "when a worker of shop can run it", "whoever runs the service shop"),
        (HALTED, "KeyError", "when a fix is deployed", "Deploy a fix to shop"),
        (HALTED, "the attribute `body` of this Timeout is not in the journal", "a fix", "`tx rerun` first"),
        (HALTED, holds.DIFFERS, "tx accept`", "see the reason"),
        (HALTED._replace(waits_for="operator"), "x", "tx retry` or `tx rollback`", "an operator"),
        (HALTED._replace(waits_for="operator", is_irreversible=True), "x", "`tx stop`", "an operator"),
        (NOWHERE._replace(waits_for="turn"), "", "queued behind", "nobody"),
        (NOWHERE._replace(waits_for="lock", blocked_by=("a", "b")), "", "behind a, b", "nobody"),
        (SHOP, holds.WENT_ON, "runs in", "see the reason"),
        *(
            (HALTED, f"{flag}{reason}", "held after a restore", "see the reason")
            for reason in holds.REASONS_AFTER_RESTORE[::3]
            for flag in ("", "it has no worker. Before that: ")
        ),
    ],
)
async def test_workflows(show, coordinator, where, attention, follows, advice) -> None:
    coordinator.location, coordinator.attention = lambda _: where, lambda _: attention
    coordinator.reason = lambda _: Reason(attention, Run("order", is_flagged="Before that" in attention))
    told = (await show(saga({})))["explanation"]
    assert follows in told["next"] and advice in told["who_acts"] + told["what_to_do"]
    assert not (advice == "see the reason" and told["what_to_do"])
    assert ("point of no return" in told["no_rollback"]) == where.is_irreversible


async def test_every_filter_applies_with_and_without_ids(api, coordinator, soon) -> None:
    stopped = saga({}, Status.FAILED, "stopped")
    stopped.is_stopped = True
    stuck = saga({"01/action": failing(soon, 6)}, gid="stuck", tags=["vip"])
    made = [saga({}, gid="well"), stuck, saga({}, Status.ABORTING, "back"), saga({}, Status.FAILED, "undone")]
    for each in (*made, stopped):
        await store(coordinator, each)
    ids = "".join(f"&id={each.gid}" for each in (*made, stopped))
    for query, expected in {
        "status=running": {"well"},
        "status=submitted": {"well", "stuck"},
        "status=needs attention": {"stuck"},
        "status=being rolled back": {"back"},
        "status=rolled back": {"undone"},
        "status=stopped": {"stopped"},
        "status=failed": {"undone", "stopped"},
        "attention=true": {"stuck"},
        "tag=vip": {"stuck"},
        **{query: set() for query in ("type=tcc", "service=x", "function=f", "state=running", "stuck=1h")},
        **{query: set() for query in ("until=1000", "since=4000000000")},
    }.items():
        for suffix in ("", ids):
            async with api.get(f"/v1/transactions?{query}{suffix}") as answer:
                found = {each["gid"] for each in (await answer.json())["transactions"]}
            assert found == expected, query + suffix

"""The reason of a reversal reaches the handler, the finished row and the log."""

import logging
from contextlib import closing

import pytest

from quorumlog import outbox
from quorumlog.outbox import Reversal
from tests.library.outbox.network import Endpoints
from tests.support.outbox_producer import Producer, until


def add(producer: Producer, endpoints: Endpoints) -> str:
    urls = {"reverse": f"{endpoints.url}/cancel", "check_back": f"{endpoints.url}/ask"}
    return producer.add(f"{endpoints.url}/pay", [100], failures_max=2, **urls)[0]


def reversals(endpoints: Endpoints) -> list[Reversal]:
    return [
        Reversal.from_request(each.query, each.headers)
        for each in endpoints.requests
        if each.path == "/cancel"
    ]


async def test_a_refusal_outlasts_failures_of_the_compensation(
    producer: Producer, endpoints: Endpoints, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "quorumlog")
    answers = iter(
        [(409, "余额不足\n#1 for s3cr3t-token at https://a:pw@bank/?k=v"), (500, "busy"), (200, "")]
    )
    endpoints.answer = lambda request: next(answers)
    message_id = add(producer, endpoints)
    async with producer.relay(headers={endpoints.url: {"Authorization": "Bearer s3cr3t-token"}}):
        await until(producer.is_done)
    text = "余额不足 #1 for *** at https://***@bank/?k=***"
    assert reversals(endpoints) == [Reversal(message_id, "refused", text)] * 2
    assert producer.select("SELECT reason FROM quorumlog_outbox") == [(f"refused: {text}",)]
    assert caplog.messages[1:] == [f"message {message_id} was reversed: refused: {text}"]
    assert "is not reversed yet" in caplog.messages[0]
    assert outbox.find(producer.connect, message_id)[0][5:9] == ("reversed", 1, "refused", text)


async def test_giving_up_is_no_refusal_although_the_check_back_says_409(
    producer: Producer, endpoints: Endpoints
) -> None:
    answers = {"/pay": (500, "disk failure"), "/ask": (409, "not committed"), "/cancel": (200, "")}
    endpoints.answer = lambda request: answers[request.path]
    message_id = add(producer, endpoints)
    async with producer.relay():
        await until(producer.is_done)
    assert reversals(endpoints) == [Reversal(message_id, "failed", "gave up after attempt 2")]
    error = f"{endpoints.url}/pay: HTTP 500: disk failure"
    assert outbox.find(producer.connect, message_id)[0][5:9] == ("reversed", 2, "failed", error)


async def test_work_that_was_done_has_no_cause(producer: Producer, endpoints: Endpoints) -> None:
    endpoints.answer = lambda request: (500 if request.path == "/pay" else 200, "")
    add(producer, endpoints)
    async with producer.relay():
        await until(producer.is_done)
    assert outbox.find(producer.connect)[0][5:9] == ("processed", 2, "", "")


async def test_a_long_refusal_fits_into_a_header(producer: Producer, endpoints: Endpoints) -> None:
    endpoints.answer = lambda request: (409, "💸" * 10_000) if request.path == "/pay" else (200, "")
    add(producer, endpoints)
    async with producer.relay():
        await until(producer.is_done)
    assert reversals(endpoints)[0].reason.startswith("💸" * 200)
    assert len(endpoints.requests[-1].headers["x-quorumlog-reversal"]) < 3_000


async def test_the_reason_adds_no_query_parameter(producer: Producer, endpoints: Endpoints) -> None:
    endpoints.answer = lambda request: (409 if request.path == "/pay" else 200, "")
    message_id = add(producer, endpoints)
    async with producer.relay():
        await until(producer.is_done)
    assert reversals(endpoints) == [Reversal(message_id, "refused", "")]
    assert {*endpoints.requests[-1].query} == {"gid", "trans_type", "branch_id", "op"}


async def test_a_reversal_that_an_older_relay_has_decided(producer: Producer, endpoints: Endpoints) -> None:
    producer.store([endpoints.url], id="m", state="reversing", reverse_url=f"{endpoints.url}/cancel")
    async with producer.relay():
        await until(producer.is_done)
    assert reversals(endpoints) == [Reversal("m", "unknown", "")]
    assert outbox.find(producer.connect, "m")[0][5:9] == ("reversed", 1, "unknown", "")


@pytest.mark.parametrize(("state", "is_open"), [("sent", 0), ("waiting", 1)])
def test_the_producer_records_it_with_its_compensation(producer: Producer, state: str, is_open: int) -> None:
    producer.store(["kafka://orders", "http://a.example"], id="m", state=state, is_open=is_open)
    reversal = Reversal.from_request(
        {"gid": ["m@account"]}, {"X-Quorumlog-Reversal": "cause=refused&reason=no"}
    )
    with closing(producer.connect()) as connection:
        reversal.record(connection)
        connection.rollback()
        assert producer.states() == [state, state]
        reversal.record(connection.cursor())
        connection.commit()
    assert (producer.states(), producer.status().waiting) == (["reversed", state], is_open)
    assert outbox.find(producer.connect, "m")[0][5:9] == ("reversed", 1, "refused", "no")

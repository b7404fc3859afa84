"""A `Consumer` behind a scripted broker. databases/test_consumers.py has real brokers and databases."""

import asyncio
from base64 import b64decode
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import aiohttp_participant, outbox, outcomes
from quorumlog.outbox.brokers.interface import Record
from quorumlog.outbox.consumer import loop as consumer
from quorumlog.outbox.relay import scanner
from tests.library.outbox.account import Account
from tests.library.outbox.scripted_broker import Reader, account, consume, consuming, record
from tests.support.outbox_producer import until
from tests.support.ports import free_port

__all__ = ["account"]

TRACEPARENT = f"00-{1:032}-{1:016}-01"


@pytest.fixture(params=["url", "function"])
def form(request: pytest.FixtureRequest, account: Account) -> dict[str, Any]:
    return {"function": account.pay} if request.param == "function" else {}


async def test_each_message_is_processed_or_reversed_once(account: Account, form: dict) -> None:
    records = [record(1), record(2, "refuse"), record(1), record(3, "fail"), record(4)]
    await consume(account, *records, **form)
    found = outbox.find(account.connect, key="ann", consumer="account")
    assert [(each.id, each.key, each.state, each.attempts) for each in found] == [
        ("m1@account", "ann", "processed", 1),
        ("m2@account", "ann", "reversed", 1),
        ("m3@account", "ann", "reversed", 3),
        ("m4@account", "ann", "processed", 1),
    ]
    assert account.reversals == {
        2: ("m2", "refused", "余额不足"),
        3: ("m3", "failed", "gave up after attempt 3"),
    }
    account.execute("DELETE FROM quorumlog_outbox")  # a week later, a new group reads them again
    await consume(account, *records, **form)
    assert (account.paid(), account.states()) == ([1, 4], [])


@dataclass
class OldOrder:
    number: int


async def test_a_payload_that_a_participant_cannot_read_is_no_refusal(account: Account) -> None:
    def old_pay(cursor: Any, order: OldOrder) -> None:
        pass

    app = web.Application()
    app.router.add_post("/pay", aiohttp_participant(account.connect)(old_pay))
    async with TestServer(app, port=free_port()) as server:
        account.url, deployed = str(server.make_url("")), account.url
        async with consuming(account, Reader(record(1)), failures_max=10_000):
            await until(lambda: account.status().stuck)
    assert "HTTP 400" in account.status().stuck[0].reason
    account.url = deployed
    await consume(account)
    assert account.paid() == [1]


async def test_nothing_is_acknowledged_while_the_database_fails(
    account: Account, caplog: pytest.LogCaptureFixture
) -> None:
    reader = Reader(record(0))
    async with consuming(account, reader):
        await until(lambda: account.paid() and account.is_done())
        account.execute("ALTER TABLE quorumlog_outbox RENAME TO elsewhere")
        reader.pending.append(record(1))
        await until(lambda: "the consumer account cannot store" in caplog.text)
        assert reader.pending
        account.execute("ALTER TABLE elsewhere RENAME TO quorumlog_outbox")
        await until(lambda: account.paid() == [0, 1] and not reader.pending)


@pytest.mark.parametrize("table", ["quorumlog_outbox", "dtm_barrier"])
async def test_it_takes_no_messages_before_its_database_works(account: Account, table: str, caplog) -> None:
    account.execute(f"DROP TABLE {table}")
    reader = Reader(record(1))
    reader.subscribe = Mock()
    async with consuming(account, reader):
        await until(lambda: "the consumer account cannot store" in caplog.text)
    assert not reader.subscribe.called


@pytest.mark.sampled(cases=1)
async def test_a_stored_message_does_not_wait_for_a_poll(account: Account, form: dict, monkeypatch) -> None:
    monkeypatch.setattr(scanner, "PAUSE_S_MIN", 3600.0)
    reader = Reader()
    async with consuming(account, reader, poll_s=3600, **form):
        for number in range(3):
            reader.pending.append(record(number))
            await until(lambda number=number: number in account.paid() and account.is_done())


@pytest.mark.sampled(cases=1)
async def test_stored_messages_follow_the_present_settings(account: Account, form: dict) -> None:
    account.url, right = f"{account.url}/mistyped", account.url
    async with consuming(account, Reader(record(1), record(2, "refuse")), failures_max=10_000):
        await until(lambda: account.status().stuck)
    assert account.status().stuck[0].url == outbox.find(account.connect)[0].url == f"{account.url}/pay"
    account.url = right
    await consume(account, **form)
    assert (account.paid(), list(account.reversals)) == ([1], [2])


async def test_a_message_of_release_0_10_0_keeps_its_url(account: Account) -> None:
    """It may have come from another source of the same name."""
    account.store([f"{account.url}/pay"], id="m1@account", payload='[1, "pay"]')
    account.url += "/refunds"
    await consume(account)
    assert account.paid() == [1]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("reverses", [False, True])
async def test_a_change_of_reverse_or_of_the_form_repeats_nothing(
    account: Account, form: dict, reverses
) -> None:
    await consume(account, record(1), record(2), record(3), reverses=reverses, function=account.pay)
    account.execute("UPDATE quorumlog_outbox SET state = 'waiting', is_open = 1, due_unix_ms = 0")  # a crash
    await consume(account, reverses=not reverses, **form)
    assert (account.paid(), account.states()) == ([1, 2, 3], ["sent"] * 3)


@pytest.mark.sampled(cases=1)
async def test_a_reversal_waits_until_the_consumer_has_reverse_again(account: Account, form: dict) -> None:
    await consume(account, record(1, "refuse"), **form)
    account.execute("UPDATE quorumlog_outbox SET state = 'reversing', is_open = 1, due_unix_ms = 0")
    async with consuming(account, Reader(), reverses=False, **form):
        await until(lambda: "it needs `reverse`" in str(account.status().stuck))


async def test_other_relays_and_consumers_leave_its_messages_alone(account: Account, caplog) -> None:
    await consume(account, record(1))
    account.execute("UPDATE quorumlog_outbox SET state = 'waiting', is_open = 1, due_unix_ms = 0")
    async with account.relay(), consuming(account, Reader(), name="other"):
        await until(lambda: caplog.text.count("waiting for a process to run consumer account") == 2)
    assert account.select("SELECT state, due_unix_ms FROM quorumlog_outbox") == [("waiting", 0)]


@pytest.mark.sampled(cases=1)
async def test_two_topics_under_one_name_keep_their_own_handlers(account: Account, form: dict) -> None:
    async with consuming(account, Reader(record(1, "fail")), reverses=False, **form):
        await until(lambda: account.status().stuck)
    account.payloads.clear()
    await consume(account, record(2, key=b"bob"), left=1, topic="refunds", reverses=False, **form)
    assert account.payloads == [[2, "pay"]]
    shown = "consumer://account/kafka/orders" if form else f"{account.url}/pay"
    assert outbox.find(account.connect, "m1", consumer="account")[0].url == shown


@pytest.mark.slow
async def test_failures_are_logged_once_and_refusals_are_not(account: Account, form: dict, caplog) -> None:
    await consume(account, record(1, "refuse"), **form)
    assert not caplog.text
    await consume(account, *(record(number, "fail", key=b"") for number in range(2, 7)), **form)
    assert (caplog.text.count("will be retried"), caplog.text.count("has failed too often")) == (1, 1)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("has_function", "tombstones", "is_delivered"),
    [(False, None, True), (False, False, False), (True, None, False), (True, True, True)],
)
async def test_a_tombstone_blocks_nothing(
    account: Account, has_function, tombstones, is_delivered, caplog
) -> None:
    """Neither the participant nor the compensation can read None."""
    options = {"function": has_function and account.pay, "tombstones": tombstones}
    await consume(account, record(1, body=b""), record(2), **options)
    assert (account.paid(), None in account.payloads) == ([2], is_delivered)
    assert ("m1@account is dropped" in caplog.text) == is_delivered


async def test_a_stored_message_is_not_done_and_blocks_only_its_own_consumer_and_key(
    account: Account,
) -> None:
    account.url, working = f"{account.url}/missing", account.url
    await consume(account, record(1), record(2), left=2, name="stuck", reverses=False)
    assert [each.state for each in outcomes(account.connect, "m1")] == ["stored"]
    assert [each.state for each in outbox.find(account.connect, "m1", consumer="stuck")] == ["waiting"]
    account.url = working
    for name in ("billing", "shipping"):
        await consume(account, record(1), left=2, name=name)
    assert account.paid() == [1, 1]


async def test_it_takes_over_from_a_consumer_that_was_written_by_hand(account: Account) -> None:
    outbox.process_once(account.connect, "m1", lambda _: None, consumer="account")
    await consume(account, record(1), record(2))
    outbox.process_once(account.connect, "m2", pytest.fail, consumer="account")
    assert account.paid() == [2]


@pytest.mark.slow
async def test_unreadable_messages_are_kept_and_block_only_their_keys(account: Account, caplog) -> None:
    bodies = [b"\xff\x00", b"{", b"[" * 100_000, b'"' + b"x" * (1 << 20) + b'"']
    bad = [record(number, key=b"k%d" % number, body=body) for number, body in enumerate(bodies)]
    await consume(account, *bad, record(4, id=b"", key=b"k4"), record(5, key=b"k0"), record(6), left=7)
    assert (account.paid(), account.reversals) == ([6], {})
    reasons = [each.reason.partition(": ")[2] for each in account.status().stuck]
    assert reasons[:4] == ["its payload is not JSON in UTF-8"] * 3 + [
        "its payload has 1048578 bytes, over 1048576"
    ]
    assert "no readable message_id" in reasons[4] and "id_header" in caplog.text
    assert caplog.text.count("is not JSON") == 1
    parts = account.select("SELECT payload FROM quorumlog_outbox WHERE id = 'm3@account' ORDER BY number")
    assert b"".join(b64decode(part) for (part,) in parts) == bodies[3]
    async with consuming(account, Reader()):
        outbox.retry(account.connect, "m0@account")
        await until(lambda: account.status().stuck[0].failures)
        assert "not JSON" in account.status().stuck[0].reason
        assert outbox.drop(account.connect, "m0@account")
        await until(lambda: account.paid() == [6, 5])


async def test_any_id_and_key_and_no_url_of_the_message(account: Account) -> None:
    keys = ["张 三".encode(), b"\xff\x00", b"x" * 500, b"x" * 501]
    headers = {"reverse": "http://other.example", "traceparent": TRACEPARENT}
    body = '[0, "pay", "é💸\\n", 1.10]'.encode()
    await consume(account, *(Record(key, key, body, headers) for key in keys))
    assert account.payloads == [[0, "pay", "é💸\n", 1.1]] * 4
    assert [each.state for each in outbox.find(account.connect, key="张 三", consumer="account")] == [
        "processed"
    ]
    assert len(outbox.find(account.connect, "x" * 500, consumer="account")) == 1
    rows = str(account.select("SELECT * FROM quorumlog_outbox"))
    assert rows.isascii() and TRACEPARENT in rows and "other.example" not in rows


async def test_a_stop_does_not_wait_for_a_broker_that_hangs(
    account: Account, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumer, "CLOSE_S_MAX", 0.01)
    reader, is_left = Reader(record(1)), asyncio.Event()

    class Hanging(nullcontext):
        async def __aexit__(self, *_: object) -> None:
            try:
                await asyncio.Event().wait()
            finally:
                is_left.set()

    monkeypatch.setattr(reader, "subscribe", Hanging)
    async with consuming(account, reader):
        await until(account.paid)
    await is_left.wait()


@pytest.mark.parametrize(
    ("source", "url", "options", "problem"),
    [
        ("topic://a", "http://a", {}, "kafka://TOPIC or rabbitmq://QUEUE"),
        ("kafka://^a.*", "http://a", {}, "a Kafka topic name"),
        ("kafka://a", "kafka://b", {}, "must be a URL like http"),
        ("kafka://a", "http://a", {"reverse": "http://b"}, "must be set together"),
        ("kafka://a", lambda cursor, order: None, {"check_back": "http://b"}, "check_back does not apply"),
        ("kafka://a", lambda cursor, order: None, {"reverse": "kafka://b"}, "must be a URL like http"),
        ("kafka://a", lambda cursor, order: None, {"concurrency": 0}, "from 1 to 512"),
        ("kafka://a", "http://a", {"share_transactions": True}, "applies to a function"),
        ("kafka://a", "http://a", {"forget_after_s": 0, "kafka": "a"}, "at least 1"),
        ("kafka://a", "http://a", {"name": "a@b"}, "a consumer name"),
        ("kafka://a", "http://a", {}, "set QUORUMLOG_KAFKA"),
        ("kafka://a", "http://a", {"kafka": {"bootstrap.server": "a"}}, "No such configuration property"),
        ("rabbitmq://a/b", "http://a", {"rabbitmq": "amqp://a/"}, "not an exchange"),
    ],
)
def test_bad_settings_are_refused_at_once(
    monkeypatch: pytest.MonkeyPatch, source: str, url: str, options: dict[str, Any], problem: str
) -> None:
    monkeypatch.delenv("QUORUMLOG_KAFKA", raising=False)
    with pytest.raises(ValueError, match=problem):
        outbox.Consumer(lambda: None, source, url, **({"name": "n"} | options))


@pytest.mark.parametrize("options", [{}, {"url": "http://a", "function": print}])
def test_it_needs_either_a_function_or_a_url(options: dict[str, Any]) -> None:
    with pytest.raises(TypeError, match="either a function or a participant's url"):
        outbox.Consumer(lambda: None, "kafka://a", name="n", **options)

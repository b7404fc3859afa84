"""A `Consumer` behind a scripted broker. databases/test_consumers.py has real brokers and databases."""

from __future__ import annotations

import asyncio
import json
from base64 import b64decode
from collections.abc import AsyncIterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from quorumlog import outbox, outcomes
from quorumlog.outbox import consumer, leases
from quorumlog.outbox.inbox import Record
from tests.library.outbox.account import Account
from tests.support.outbox_producer import connect_fast, until

TRACEPARENT = f"00-{1:032}-{1:016}-01"


class Reader:
    """Delivers all records that are not acknowledged."""

    def __init__(self, *records: Record) -> None:
        self.pending = list(records)

    def subscribe(self) -> Any:
        return nullcontext()

    async def read(self) -> list[Record]:
        await until(lambda: self.pending)
        return self.pending[:]

    async def acknowledge(self) -> None:
        self.pending.clear()


def record(number: int, what: str = "pay", key: bytes = b"ann", **fields: Any) -> Record:
    return Record(b"m%d" % number, key, json.dumps([number, what]).encode(), {})._replace(**fields)


def consuming(account: Account, reader: Reader, **options: Any) -> outbox.Consumer:
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(consumer, "KafkaReader", lambda *_: reader)
        return account.consumer("kafka://orders", **options)


async def consume(account: Account, *records: Record, left: int = 0, **options: Any) -> None:
    reader = Reader(*records)
    async with consuming(account, reader, **options):
        await until(lambda: not reader.pending and account.status().waiting == left)


@pytest.fixture
async def account(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Account]:
    monkeypatch.setattr(leases, "BACKOFF_S_MAX", 0.0)
    monkeypatch.setattr(consumer, "RETRY_S_MAX", 0.005)
    async with Account(partial(connect_fast, tmp_path / "account.db")).serve() as serving:
        yield serving


async def test_each_message_is_processed_or_reversed_once(account: Account) -> None:
    records = [record(1), record(2, "refuse"), record(1), record(3, "fail"), record(4)]
    await consume(account, *records)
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
    await consume(account, *records)
    assert (account.paid(), account.states()) == ([1, 4], [])


async def test_nothing_is_acknowledged_while_the_database_fails(
    account: Account, caplog: pytest.LogCaptureFixture
) -> None:
    account.execute("ALTER TABLE quorumlog_outbox RENAME TO elsewhere")
    reader = Reader(record(1))
    async with consuming(account, reader):
        await until(lambda: "the consumer account cannot store" in caplog.text)
        assert reader.pending
        account.execute("ALTER TABLE elsewhere RENAME TO quorumlog_outbox")
        await until(lambda: account.paid() == [1] and not reader.pending)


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


async def test_unreadable_messages_are_kept_and_block_only_their_keys(account: Account) -> None:
    bodies = [b"\xff\x00", b"{", b"[" * 100_000, b'"' + b"x" * (1 << 20) + b'"']
    bad = [record(number, key=b"k%d" % number, body=body) for number, body in enumerate(bodies)]
    await consume(account, *bad, record(4, id=b"", key=b""), record(5, key=b"k0"), record(6), left=7)
    assert (account.paid(), account.reversals) == ([6], {})
    reasons = [each.reason.partition(": ")[2] for each in account.status().stuck]
    assert reasons[:4] == ["its payload is not JSON in UTF-8"] * 3 + [
        "its payload has 1048578 bytes, over 1048576"
    ]
    assert "no readable message_id" in reasons[4]
    parts = account.select("SELECT payload FROM quorumlog_outbox WHERE id = 'm3@account' ORDER BY number")
    assert b"".join(b64decode(part) for (part,) in parts) == bodies[3]
    async with account.relay():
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
        ("kafka://^a.*", "http://a", {}, "the name of a Kafka topic"),
        ("kafka://a", "kafka://b", {}, "must be a URL like http"),
        ("kafka://a", "http://a", {"reverse": "http://b"}, "need each other"),
        ("kafka://a", "http://a", {"name": "a@b"}, "the name of a consumer"),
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

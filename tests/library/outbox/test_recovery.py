"""A row, a transport or a database that fails stops neither other messages nor the end of the relay."""

import asyncio
import threading
from typing import Any

import pytest

from quorumlog import outbox
from quorumlog.outbox.relay import delivery
from quorumlog.outbox.relay import loop as relay
from tests.library.outbox.network import Endpoints
from tests.support.outbox_producer import Producer, until

REFUSE = "CREATE TRIGGER refuse BEFORE {} ON quorumlog_outbox WHEN {} BEGIN SELECT RAISE(ABORT, 'no'); END"
UNREADABLE = "UPDATE quorumlog_outbox SET {} = CAST(x'736563726574ff' AS TEXT) WHERE number = 1"


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize(
    "damage",
    [
        REFUSE.format("UPDATE", "old.number = 1 AND new.lease = ''"),
        REFUSE.format("UPDATE", "old.number = 1"),
        *map(UNREADABLE.format, ("payload", "url", "id", "check_back")),
        "UPDATE quorumlog_outbox SET failures = 'many', url = 'nowhere' WHERE number = 1",
    ],
    ids=["result", "claim", "payload", "url", "id", "check_back", "wrong types"],
)
async def test_a_damaged_row_stops_only_its_key(
    producer: Producer, endpoints: Endpoints, damage: str, caplog: pytest.LogCaptureFixture
) -> None:
    producer.add(f"{endpoints.url}/damaged", [1, 2], key="a")
    producer.add(f"{endpoints.url}/do", [3, 4], key="b")
    producer.execute(damage)
    async with producer.relay():
        await until(lambda: "outbox row 1:" in caplog.text)
        producer.add(f"{endpoints.url}/do", [5], key="b")
        await until(lambda: producer.states() == ["waiting", "waiting", "sent", "sent", "sent"])
    assert endpoints.bodies("/do") == ["3", "4", "5"]
    assert "2" not in endpoints.bodies("/damaged")
    assert "secret" not in caplog.text


@pytest.mark.parametrize("column", ["payload", "url", "message_key"])
async def test_an_unreadable_row_is_listed_and_can_be_dropped(
    producer: Producer, endpoints: Endpoints, column: str
) -> None:
    first, _ = producer.add(f"{endpoints.url}/do", [1, 2])
    producer.execute(UNREADABLE.format(column))
    async with producer.relay():
        await until(lambda: producer.states() == ["waiting", "sent"])
    [stuck] = producer.status().stuck
    assert (stuck.id, "cannot read" in stuck.reason) == (first, True)
    assert outbox.drop(producer.connect, first)


async def test_old_rows_that_cannot_be_deleted(
    producer: Producer, endpoints: Endpoints, caplog: pytest.LogCaptureFixture
) -> None:
    producer.execute(REFUSE.format("DELETE", "1"))
    async with producer.relay(keep_s=0):
        producer.add(f"{endpoints.url}/do", [1])
        await until(lambda: "cannot delete old messages" in caplog.text)
        producer.add(f"{endpoints.url}/do", [2])
        await until(producer.is_done)


@pytest.mark.parametrize("fault", ["cancels itself", "hangs"])
async def test_a_transport_that_misbehaves(
    producer: Producer, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    async def misbehave(*_: Any) -> None:
        if fault == "hangs":
            await asyncio.Event().wait()
        raise asyncio.CancelledError

    monkeypatch.setattr(delivery.HttpCalls, "deliver", misbehave)
    monkeypatch.setattr(delivery.HttpCalls, "close", misbehave)
    monkeypatch.setattr(delivery, "GRACE_S", 0.01)
    producer.add("http://127.0.0.1/do", [1])
    async with producer.relay(timeout_s=0.01):
        await until(lambda: any(each.failures > 1 for each in producer.status().stuck))


def test_the_relay_stops_while_its_database_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "STOP_MARGIN_S", 0.01)
    is_connecting, may_return = threading.Event(), threading.Event()

    def connect() -> None:
        is_connecting.set()
        may_return.wait()

    with outbox.Relay(connect, timeout_s=0.01):
        is_connecting.wait()
    may_return.set()

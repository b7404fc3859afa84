"""Relays, with a consumer that has a real server and a barrier. Producer and consumer have SQLite files."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import anyio
import pytest

from quorumlog import outbox
from quorumlog.outbox.relay import leases
from tests.library.outbox.competing_relays import deliver_with_four_relays
from tests.library.outbox.consumer import Consumer
from tests.support import ROOT
from tests.support.outbox_producer import Producer, until
from tests.support.ports import free_port


@pytest.fixture
async def consumer(tmp_path: Path) -> AsyncIterator[Consumer]:
    consumer = Consumer(tmp_path / "consumer.db")
    async with consumer.serve():
        yield consumer


@pytest.mark.slow
async def test_messages_of_a_key_arrive_once_and_in_order(producer: Producer, consumer: Consumer) -> None:
    await deliver_with_four_relays(producer, consumer)


@pytest.mark.slow
async def test_a_long_backlog_for_one_url_does_not_hold_up_the_others(
    producer: Producer, consumer: Consumer
) -> None:
    producer.add(f"{consumer.url}/do", range(100))
    producer.add(f"{consumer.url}/reverse", [100])
    consumer.may_work.clear()
    async with producer.relay(poll_s=60):
        await until(lambda: consumer.effects("reversed"))
        begun = consumer.requests.count("/do")
        consumer.may_work.set()
        await until(producer.is_done)
    assert begun < 50
    assert sorted(consumer.effects()) == list(range(100))


async def test_a_relay_that_anyio_cancels_finishes_its_delivery(producer, consumer: Consumer) -> None:
    producer.add(f"{consumer.url}/do", [1])
    consumer.may_work.clear()
    with anyio.CancelScope() as scope:
        async with producer.relay():
            await until(lambda: consumer.requests)
            scope.cancel()
            consumer.may_work.set()
    assert producer.states() == ["sent"]


async def test_a_poisoned_message_stops_only_its_key(producer: Producer, consumer: Consumer) -> None:
    consumer.poisoned = {1}
    url = f"{consumer.url}/do"
    poison, _ = producer.add(url, [1, 2], key="a")
    producer.add(url, [3, 4], key="b")
    async with producer.relay():
        await until(lambda: producer.status().waiting == 2 and producer.status().stuck)
        waiting, oldest_s, [stuck] = producer.status()
        assert (waiting, oldest_s >= 0) == (2, True)
        assert stuck[:4] == (poison, "a", url, "waiting")
        assert (stuck.reason, stuck.behind) == (f"{url}: HTTP 500: poison", 1)
        assert outbox.drop(producer.connect, poison)
        assert not outbox.drop(producer.connect, poison)
        await until(lambda: consumer.effects() == [3, 4, 2])
    assert producer.states()[0] == "dropped"


async def test_a_retry_does_not_wait_for_the_backoff(
    producer: Producer, consumer: Consumer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leases, "BACKOFF_S_MAX", 3600.0)
    monkeypatch.setattr("random.uniform", lambda low, high: 3600.0)
    consumer.poisoned = {1}
    [message] = producer.add(f"{consumer.url}/do", [1])
    async with producer.relay():
        await until(lambda: producer.status().stuck)
        consumer.poisoned = set()
        assert outbox.retry(producer.connect, message)
        await until(producer.is_done)
    assert not outbox.retry(producer.connect, message)
    assert (consumer.effects(), len(consumer.requests)) == ([1], 2)


@pytest.mark.parametrize(
    ("what_happens", "requests", "end", "effects"),
    [
        ({"refused": {1}}, ["/do", "/reverse"], "reversed", ([], [1])),
        ({"poisoned": {1}}, ["/do", "/do", "/was_done", "/reverse"], "reversed", ([], [1])),
        ({"answers_are_lost": True}, ["/do", "/do", "/was_done"], "sent", ([1], [])),
    ],
    ids=["refused", "failed", "done, but the answers were lost"],
)
async def test_the_reverse_operation(
    producer: Producer,
    consumer: Consumer,
    what_happens: dict[str, Any],
    requests: list[str],
    end: str,
    effects: Any,
) -> None:
    vars(consumer).update(what_happens)
    urls = {"reverse": f"{consumer.url}/reverse", "check_back": f"{consumer.url}/was_done"}
    producer.add(f"{consumer.url}/do", [1], failures_max=2, **urls)
    async with producer.relay():
        await until(producer.is_done)
    assert consumer.requests == requests
    assert (consumer.effects(), consumer.effects("reversed")) == effects
    assert producer.states() == [end]


async def test_who_was_never_reached_need_not_be_asked(producer: Producer, consumer: Consumer) -> None:
    nobody = f"http://127.0.0.1:{free_port()}"
    producer.add(f"{nobody}/do", [1], failures_max=3, reverse=f"{consumer.url}/reverse", check_back=nobody)
    async with producer.relay():
        await until(producer.is_done)
    assert (consumer.requests, consumer.effects("reversed")) == (["/reverse"], [1])


async def test_a_program_without_an_event_loop(producer: Producer, consumer: Consumer) -> None:
    def serve() -> None:
        with producer.relay():
            producer.add(f"{consumer.url}/do", [1])
            while not producer.is_done():
                pass

    await asyncio.to_thread(serve)
    assert consumer.effects() == [1]


async def test_old_messages_are_deleted(producer: Producer, consumer: Consumer) -> None:
    producer.add(f"{consumer.url}/do", [1, 2])
    async with producer.relay(keep_s=0):
        await until(lambda: len(consumer.effects()) == 2 and not producer.states())


async def test_the_relay_survives_its_database(
    producer: Producer, consumer: Consumer, caplog: pytest.LogCaptureFixture
) -> None:
    with closing(producer.connect()) as connection:
        connection.execute("ALTER TABLE quorumlog_outbox RENAME TO elsewhere")
    async with producer.relay():
        await until(lambda: caplog.records)
        with closing(producer.connect()) as connection:
            connection.execute("ALTER TABLE elsewhere RENAME TO quorumlog_outbox")
        producer.add(f"{consumer.url}/do", [1])
        await until(consumer.effects)
    assert "no such table: quorumlog_outbox" in caplog.text


@pytest.mark.slow
def test_a_relay_that_dies_at_any_step(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.library.outbox.killed", tmp_path]
    printed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300)
    assert printed.returncode == 0, printed.stderr
    deaths = [line.split(" ", 1) for line in printed.stdout.splitlines()]
    statements = [statement for statement, _ in deaths]
    assert (statements[:8], statements[-1]) == (["BEGIN", "COMMIT"] * 4, "-")
    assert {left for _, left in deaths} == {"reversed sent reversed:1 done:2"}


async def test_a_relay_leaves_no_task_if_its_driver_hides_a_cancellation(monkeypatch) -> None:
    """SQLAlchemy does that with aiosqlite."""
    monkeypatch.setattr("quorumlog.outbox.relay.loop.STOP_MARGIN_S", 0.1)
    connecting = []

    async def connect():
        connecting.append(asyncio.current_task())
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise ConnectionError("no active connection") from None

    async with outbox.Relay(connect, timeout_s=0.1):
        await until(lambda: len(connecting) == 2)
    await asyncio.wait(connecting, timeout=1)
    assert all(task.cancelled() for task in connecting)

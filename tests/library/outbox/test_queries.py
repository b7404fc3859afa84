"""What `find` says about messages."""

import sqlite3
from contextlib import closing
from typing import Any

import pytest

from quorumlog import outbox
from tests.library.outbox.network import Endpoints
from tests.support.outbox_producer import Producer, until


def test_only_work_that_is_done_counts_as_processed(producer: Producer) -> None:
    stored, done = ["kafka://a", "rabbitmq://a", "workflow://start"], ["topic://a", "HTTP://a/?token=x"]
    producer.store(stored + done, state="sent", is_open=0)
    found = outbox.find(producer.connect)
    assert [each.state for each in found] == ["delivered"] * 3 + ["processed"] * 2
    assert (found[-1].url, found[-1].key) == ("HTTP://a/?token=***", "")


async def test_attempts_are_counted_to_the_end(producer: Producer, endpoints: Endpoints) -> None:
    seen = []

    def answer(request: Any) -> tuple[int, str]:
        seen.append(outbox.find(producer.connect, message_id)[0][5:9])
        return (503, "busy") if len(seen) < 3 else (200, "")

    endpoints.answer = answer
    [message_id] = producer.add(endpoints.url, [1])
    async with producer.relay():
        await until(producer.is_done)
    error = f"{endpoints.url}: HTTP 503: busy"
    assert seen == [("waiting", 0, "", ""), ("waiting", 1, "", error), ("waiting", 2, "", error)]
    assert outbox.find(producer.connect, message_id)[0][5:9] == ("processed", 3, "", "")


def test_the_pages_of_a_key_merge_pending_and_finished_messages(producer: Producer) -> None:
    producer.store(["kafka://a"] * 10, key=lambda index: str(index % 2))
    producer.execute("UPDATE quorumlog_outbox SET is_open = 0, state = 'dropped' WHERE number IN (1, 5, 7)")
    pages, after = [], 0
    while page := outbox.find(producer.connect, key=0, after=after, limit=2):
        pages.append([each.number for each in page])
        after = page[-1].number
    assert pages == [[1, 3], [5, 7], [9]]
    assert [each.number for each in outbox.find(producer.connect, after=8)] == [9, 10]
    assert outbox.find(producer.connect, "none") == []


@pytest.mark.parametrize(
    "query", [{"message_id": "m"}, {"key": "k"}, {"key": "k", "after": 900}, {"after": 900}]
)
def test_no_query_scans_the_table_or_waits_for_a_writer(producer: Producer, query: dict[str, Any]) -> None:
    producer.store(["kafka://a"] * 1_000, key=lambda index: "k", state="sent", is_open=0)
    with closing(producer.connect()) as writer, closing(producer.connect()) as reader:
        writer.execute("BEGIN IMMEDIATE")
        reader.execute("PRAGMA busy_timeout = 0")
        reader.set_progress_handler(lambda: True, 1_000)  # aborts a statement of so many instructions
        outbox.find(reader, limit=2, **query)
        with pytest.raises(sqlite3.OperationalError, match="interrupted"):
            reader.execute("SELECT 1 FROM quorumlog_outbox WHERE url = ''").fetchall()


@pytest.mark.parametrize(
    ("query", "problem"),
    [
        ({"message_id": ""}, "the id is missing"),
        ({"key": "a\0"}, "control characters"),
        ({"message_id": "m", "key": "k"}, "not both"),
        ({"consumer": "account"}, "an id or a key"),
        ({"limit": 1_001}, "limit must be"),
        ({"after": 1 << 63}, "after"),
    ],
)
def test_bad_queries(query: dict[str, Any], problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        outbox.find(None, **query)

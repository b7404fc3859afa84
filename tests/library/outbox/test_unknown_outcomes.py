"""A message to a URL is not reversed because of an unclear answer, a proxy, or its participant's database."""

import sqlite3
from contextlib import closing
from urllib.parse import parse_qs

import pytest

from quorumlog import answer_call, create_table, outbox
from quorumlog.outbox.relay import leases
from tests.library.outbox.network import Endpoints
from tests.support.outbox_producer import Producer, until

QUERY = parse_qs("gid=g&trans_type=msg&branch_id=01&op=action")


async def deliver(producer: Producer, endpoints: Endpoints) -> list[str]:
    """Deliver a message that may fail once, and return the paths that were called."""
    urls = {"reverse": f"{endpoints.url}/cancel", "check_back": f"{endpoints.url}/ask"}
    producer.add(f"{endpoints.url}/pay", [100], failures_max=1, **urls)
    async with producer.relay():
        await until(producer.is_done)
    return [each.path for each in endpoints.requests]


async def test_only_the_check_back_decides_after_an_unclear_answer(producer, endpoints) -> None:
    endpoints.answer = lambda request: (200, '[{"dtm_result": "FAILURE"}]' * (request.path == "/pay"))
    assert await deliver(producer, endpoints) == ["/pay", "/ask"]
    assert outbox.find(producer.connect)[0][5] == "processed"


@pytest.mark.parametrize("status", [429, 502, 503, 504, 520, 530])
async def test_an_outage_behind_a_proxy_does_not_count_but_lengthens_the_backoff(
    producer, endpoints, monkeypatch, status: int
) -> None:
    answers, retries = iter([(status, "no upstream")] * 3 + [(200, "")]), []
    endpoints.answer = lambda request: next(answers)
    monkeypatch.setattr(leases, "backoff_s", lambda count, **_: retries.append(count) or 0)
    assert await deliver(producer, endpoints) == ["/pay"] * 4
    assert retries == [1, 2, 3]


@pytest.mark.parametrize("problem", ["no connection", "locked"])
async def test_a_failure_of_the_database_does_not_count(
    producer, endpoints, tmp_path, monkeypatch, problem: str
) -> None:
    def connect() -> sqlite3.Connection:
        return sqlite3.connect(tmp_path / "wallet.db", timeout=0)

    def pay(cursor, payload) -> None:
        with closing(connect()) as other:
            other.execute("BEGIN EXCLUSIVE")

    create_table(connect)
    source = connect if problem == "locked" else lambda: sqlite3.connect(tmp_path / "no" / "such.db")
    answers = iter([answer_call(source, pay, QUERY, b"1")[:2], (200, "")])
    endpoints.answer = lambda request: next(answers)
    monkeypatch.setattr(leases, "BACKOFF_S_MAX", 0.01)
    assert await deliver(producer, endpoints) == ["/pay", "/pay"]


async def test_an_asynchronous_database_that_fails() -> None:
    async def connect() -> None:
        raise ConnectionRefusedError

    assert (await answer_call(connect, print, QUERY, b"1")).status == 503
    with pytest.raises(ConnectionRefusedError):
        await answer_call(connect, print, QUERY | {"trans_type": ["saga"]}, b"1")

"""Relays on PostgreSQL, MariaDB and MySQL, where transactions lock rows and not everything."""

from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
import pytest

from quorumlog import outbox
from quorumlog.databases import base
from tests.library.outbox.competing_relays import deliver_with_four_relays
from tests.library.outbox.consumer import Consumer
from tests.library.outbox.network import Endpoints
from tests.support.outbox_producer import Producer, until
from tests.support.servers import Mariadb, Mysql, Postgres


@pytest.fixture(params=[Postgres, Mariadb, pytest.param(Mysql, marks=pytest.mark.slow)])
def producer(request: pytest.FixtureRequest, servers: Any, producer: Producer) -> Producer:
    server = servers(request.param)
    server.execute("DROP TABLE IF EXISTS quorumlog_outbox")
    return Producer(server.connect)


@pytest.mark.slow
async def test_relays_that_share_a_server(producer: Producer, tmp_path: Path) -> None:
    """Here they claim at the same moment, which SQLite does not allow."""
    consumer = Consumer(tmp_path / "consumer.db")
    async with consumer.serve():
        await deliver_with_four_relays(producer, consumer)


@pytest.mark.slow
async def test_a_late_commit_amid_a_backlog(producer: Producer, endpoints: Endpoints) -> None:
    """The open transaction blocks nothing, and its message is found although newer ones hide it."""
    with closing(producer.connect()) as connection:
        outbox.add(connection, f"{endpoints.url}/late", 1)
        producer.store(f"{endpoints.url}/hang/{number}" for number in range(3_000))
        producer.add(f"{endpoints.url}/do", [2, 3], key="k")
        async with producer.relay(timeout_s=600, poll_s=0.1):
            try:
                await until(lambda: endpoints.bodies("/do") == ["2", "3"])
                connection.commit()
                await until(lambda: endpoints.bodies("/late"))
            finally:
                endpoints.release.set()


@pytest.mark.slow
async def test_a_row_that_somebody_keeps_locked(
    producer: Producer, endpoints: Endpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(base, "LOCK_TIMEOUT_S", 1)
    producer.add(f"{endpoints.url}/do", [1, 2])
    with closing(producer.connect()) as connection:
        connection.cursor().execute("UPDATE quorumlog_outbox SET failures = 1 WHERE number = 1")
        async with producer.relay():
            await until(lambda: producer.states() == ["waiting", "sent"])


async def test_an_error_text_that_the_encoding_lacks(servers: Any, endpoints: Endpoints) -> None:
    server = servers(Postgres)
    with psycopg.connect(server.url, autocommit=True) as connection:
        connection.execute("CREATE DATABASE outbox_latin1 ENCODING LATIN1 LOCALE 'C' TEMPLATE template0")
    producer = Producer(partial(psycopg.connect, server.url, dbname="outbox_latin1"))
    endpoints.answer = lambda request: (503, "over 100 €") if request.path == "/pay" else (200, "")
    producer.add(f"{endpoints.url}/pay", [1])
    async with producer.relay():
        await until(lambda: producer.status().stuck)
        producer.add(f"{endpoints.url}/ship", [2])
        await until(lambda: producer.states() == ["waiting", "sent"])
    assert producer.status().stuck[0].reason.endswith("over 100 \\u20ac")


def test_a_service_starts_while_others_write_messages(servers: Any) -> None:
    """PostgreSQL locks the whole table to create an index, even if that exists."""
    server = servers(Postgres)
    outbox.create_table(server.connect)
    with closing(server.connect()) as connection:
        outbox.add(connection, "http://127.0.0.1:8081/do")
        outbox.create_table(lambda: psycopg.connect(server.url, options="-c lock_timeout=1000"))

"""A `Consumer` shares its table with the processes of the previous release."""

import asyncio
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.library.outbox.account import Account
from tests.library.outbox.kafka_broker import mock
from tests.support.outbox_producer import Producer, connect_fast, until
from tests.support.releases import PREVIOUS, python_arguments
from tests.support.servers.kafka import MockKafka

__all__ = ["mock"]

pytestmark = pytest.mark.slow

SOURCE = "kafka://orders"


SERVICE = """
import sqlite3, time

def connect():
    return sqlite3.connect("account.db", 60)

def pay(cursor, order):
    number, what = order
    cursor.execute("INSERT INTO paid VALUES (?, ?)", [time.time_ns(), number])
    if what == "fail once":
        raise OSError("outage")
"""


@pytest.fixture
async def account(tmp_path: Path) -> AsyncIterator[Account]:
    async with Account(partial(connect_fast, tmp_path / "account.db")).serve() as serving:
        yield serving


@pytest.fixture
def old(mock: MockKafka, tmp_path: Path) -> Callable[..., Any]:
    """Runs `quorumlog outbox COMMAND` of the release on the account's database, and kills it at the end."""
    (tmp_path / "service.py").write_text(SERVICE)
    PREVIOUS.unpack(source := tmp_path / "old")

    @asynccontextmanager
    async def running(command: str, *arguments: str) -> AsyncIterator[Any]:
        program = [*python_arguments(source, "quorumlog"), "outbox", command, "service:connect", *arguments]
        variables = os.environ | {"QUORUMLOG_KAFKA": json.dumps(mock.settings)}
        process = await asyncio.create_subprocess_exec(sys.executable, *program, cwd=tmp_path, env=variables)
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    return running


async def send(mock: MockKafka, directory: Path, orders: dict[str, list[list[Any]]]) -> None:
    shop = Producer(partial(connect_fast, directory / "shop.db"))
    for key, each in orders.items():
        shop.add(SOURCE, each, key=key)
    async with shop.relay(kafka=mock.settings):
        await until(shop.is_done)


async def test_each_key_keeps_its_order_through_a_rolling_deploy(
    account: Account, mock: MockKafka, old: Any, tmp_path: Path
) -> None:
    async def send_more(special: dict[int, str]) -> None:
        sent.extend(numbers := range(len(sent), len(sent) + 48))
        orders = [[number, special.get(number, "pay")] for number in numbers]
        await send(mock, tmp_path, {f"k{key}": orders[key::16] for key in range(16)})
        await until(lambda: len(account.states()) == len(sent))

    def pay(cursor: Any, order: list[Any]) -> None:
        if order[1] == "fail once" and not is_mended:
            raise OSError("outage")
        cursor.execute("INSERT INTO paid VALUES (?, ?)", [time.time_ns(), order[0]])

    sent, is_mended = list[int](), False
    arguments = ["consume", SOURCE, "service:pay", "--name", "account"]
    new = account.consumer(SOURCE, function=pay, kafka=mock.settings, reverses=False)
    async with old(*arguments):
        await send_more(dict.fromkeys(range(8), "fail once"))
        await until(lambda: len(account.status().stuck) == 8)
        await new.__aenter__()
        await send_more({})
        await until(lambda: len(account.paid()) == len(sent) // 2)
    try:
        is_mended = True
        account.execute("UPDATE quorumlog_outbox SET due_unix_ms = 0 WHERE is_open = 1")
        await send_more({})
        await until(account.is_done)
    finally:
        await new.__aexit__()
    by_key = partial(sorted, key=lambda number: number % 16)
    assert by_key(account.paid()) == by_key(sent)

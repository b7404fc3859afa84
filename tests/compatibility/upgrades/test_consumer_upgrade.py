"""A `Consumer` takes over the table of an earlier release, and shares it with that release's processes.

Release 0.10.0 has only consumers with a URL. Release 0.11.0 calls a function, always in batches.
Release 0.12.0 stores no partitions.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import Refused, aiohttp_participant
from quorumlog.outbox.relay.partitions import Partitions
from tests.library.outbox.account import Account
from tests.library.outbox.kafka_broker import mock
from tests.support.outbox_producer import Producer, connect_fast, until
from tests.support.ports import free_port
from tests.support.releases import python_arguments, since
from tests.support.servers.kafka import MockKafka

__all__ = ["mock"]

pytestmark = pytest.mark.slow

in_each_form = pytest.mark.parametrize("form", ["function", "participant"])

SOURCE = "kafka://orders"


SERVICE = """
import os, sqlite3, time
from quorumlog import Refused

class Crashing(sqlite3.Connection):
    is_doomed = False

    def commit(self):
        super().commit()
        if self.is_doomed:
            os._exit(1)

def connect():
    return sqlite3.connect("account.db", 60, factory=Crashing)

def pay(cursor, order):
    number, what = order
    cursor.execute("INSERT INTO paid VALUES (?, ?)", [time.time_ns(), number])
    cursor.execute("CREATE TABLE IF NOT EXISTS paid_by_the_release (number)")
    cursor.execute("INSERT INTO paid_by_the_release VALUES (?)", [number])
    cursor.connection.is_doomed |= what == "crash"
    if what == "refuse":
        raise Refused("no money")
    if what == "fail once":
        raise OSError("outage")
"""


@pytest.fixture(scope="module")
def source(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    since(getattr(request, "param", "0.10.0"))[0].unpack(directory := tmp_path_factory.mktemp("old"))
    return directory


@pytest.fixture
async def account(tmp_path: Path) -> AsyncIterator[Account]:
    async with Account(partial(connect_fast, tmp_path / "account.db")).serve() as serving:
        yield serving


@pytest.fixture
def old(source: Path, mock: MockKafka, tmp_path: Path) -> Callable[..., Any]:
    """Runs `quorumlog outbox COMMAND` of the release on the account's database, and kills it at the end."""
    (tmp_path / "service.py").write_text(SERVICE)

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


def arguments_for(url: str, *, reverses: bool = True) -> list[str]:
    reversal = ["--reverse", f"{url}/cancel", "--check-back", f"{url}/was_paid", "--failures-max", "1"]
    return [SOURCE, f"{url}/pay", "--name", "account", *(reversal if reverses else [])]


def new_consumer(account: Account, mock: MockKafka, form: str, **options: Any) -> Any:
    function = account.pay if form == "function" else None
    return account.consumer(SOURCE, function=function, kafka=mock.settings, **options)


async def send(mock: MockKafka, directory: Path, orders: dict[str, list[list[Any]]]) -> None:
    shop = Producer(partial(connect_fast, directory / "shop.db"))
    for key, each in orders.items():
        shop.add(SOURCE, each, key=key)
    async with shop.relay(kafka=mock.settings):
        await until(shop.is_done)


@asynccontextmanager
async def faulty_service(account: Account, hanging: list[int]) -> AsyncIterator[str]:
    """Yield the URL of a participant that does what a payload's third item says. It has no other routes."""
    participant = aiohttp_participant(account.connect)(lambda cursor, order: account.pay(cursor, order))

    async def pay(request: web.Request) -> web.StreamResponse:
        number, _, fault = await request.json()
        response = web.Response(status=503) if fault.endswith("before") else await participant(request)
        if fault.startswith("hang"):
            hanging.append(number)
            await asyncio.Event().wait()
        return web.Response(status=503) if fault else response

    app = web.Application()
    app.router.add_post("/pay", pay)
    async with TestServer(app, port=free_port()) as server:
        yield str(server.make_url("")).rstrip("/")


@in_each_form
@pytest.mark.parametrize("reverses", [True, False])
async def test_a_table_that_is_half_done_is_finished(
    account: Account, mock: MockKafka, old: Any, tmp_path: Path, form: str, reverses: bool
) -> None:
    faults = ["", "hang before", "hang after", "fail before", "fail after"]
    firsts = [[number, "pay", fault] for number, fault in enumerate(faults)] + [[5, "refuse", ""]] * reverses
    await send(mock, tmp_path, {f"k{each[0]}": [each, [each[0] + 10, "pay", ""]] for each in firsts})
    hanging: list[int] = []
    left = {"sent": 2, "asking": 2, "reversing": 1, "waiting": 7} if reverses else {"sent": 2, "waiting": 8}
    async with (
        faulty_service(account, hanging) as url,
        old("consume", *arguments_for(url, reverses=reverses)),
    ):
        await until(lambda: len(hanging) >= 2 and Counter(account.states()) == left and 4 in account.paid())
    assert sorted(account.paid()) == [0, 2, 4, 10]
    account.execute("UPDATE quorumlog_outbox SET due_unix_ms = 0 WHERE is_open = 1")  # the leases expire

    async with (
        account.serve(int(url.rpartition(":")[2])),
        new_consumer(account, mock, form, reverses=reverses),
    ):
        await until(account.is_done)
    cancelled = {3: "failed", 5: "refused"} if reverses else {}
    assert {number: each.cause for number, each in account.reversals.items()} == cancelled
    by_key = partial(sorted, key=lambda number: number % 10)
    expected = [number for each in firsts for number in (each[0], each[0] + 10) if number not in cancelled]
    assert by_key(account.paid()) == expected


@in_each_form
async def test_an_old_consumer_runs_beside_a_new_one(
    account: Account, mock: MockKafka, old: Any, tmp_path: Path, form: str
) -> None:
    def stored_by(url: str) -> int:
        return sum(each.startswith(url) for (each,) in account.select("SELECT url FROM quorumlog_outbox"))

    async def send_more() -> None:
        sent.extend(numbers := range(len(sent), len(sent) + 48))
        orders = [[number, "pay" if number % 7 else "refuse"] for number in numbers]
        await send(mock, tmp_path, {f"k{key}": orders[key::16] for key in range(16)})
        await until(lambda: stored_by("") == len(sent))

    sent: list[int] = []
    async with old("consume", *arguments_for(account.url)):
        await send_more()
        async with new_consumer(account, mock, form):
            while stored_by("http") == 48 or not stored_by("consumer"):  # until they share the partitions
                await send_more()
            await send_more()
            await until(account.is_done)
    by_key = partial(sorted, key=lambda number: number % 16)
    assert by_key(account.paid()) == by_key(number for number in sent if number % 7)
    assert sorted(account.reversals) == sent[::7]


@in_each_form
async def test_an_old_relay_cancels_no_good_order(
    account: Account, mock: MockKafka, old: Any, tmp_path: Path, form: str
) -> None:
    await send(mock, tmp_path, {"ann": [[1, "pay"], [2, "refuse"], [3, "pay"]]})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Partitions, "ready", lambda _: [])  # it only stores
        async with new_consumer(account, mock, form, failures_max=1):
            await until(lambda: len(account.states()) == 3)
    async with old("relay"):
        await until(lambda: account.select("SELECT 1 FROM quorumlog_outbox WHERE failures > 1"))
        assert account.states() == ["waiting"] * 3
        async with new_consumer(account, mock, form, failures_max=1):
            await until(account.is_done)
    assert (account.paid(), list(account.reversals)) == ([1, 3], [2])


def paying(cursor: Any, order: list[Any]) -> None:
    cursor.execute("INSERT INTO paid VALUES (?, ?)", [time.time_ns(), order[0]])
    if order[1] == "refuse":
        raise Refused("no money")


@pytest.mark.parametrize("source", ["0.11.0"], indirect=True)
@pytest.mark.parametrize("shares", [False, True], ids=["alone", "sharing"])
@pytest.mark.parametrize("is_beside_it", [False, True], ids=["after it", "beside it"])
async def test_the_table_of_a_function_that_crashed_after_a_batch_is_finished(
    account: Account, mock: MockKafka, old: Any, tmp_path: Path, shares: bool, is_beside_it: bool
) -> None:
    async def send_more(special: dict[int, str]) -> None:
        sent.extend(numbers := range(len(sent), len(sent) + 160))
        orders = [[number, special.get(number, "pay" if number % 7 else "refuse")] for number in numbers]
        await send(mock, tmp_path, {f"k{key}": orders[key::16] for key in range(16)})

    def paid_by_the_release() -> int:
        return len(account.select("SELECT * FROM paid_by_the_release"))

    def is_done() -> bool:
        return len(account.states()) == len(sent) and account.is_done()

    sent: list[int] = []
    arguments = ["consume", SOURCE, "service:pay", "--name", "account", "--reverse", f"{account.url}/cancel"]
    await send_more({3: "fail once", 85: "crash"})
    async with old(*arguments) as process:
        assert await process.wait() == 1
    assert len(account.paid()) > account.states().count("sent"), (
        "work is committed whose result is not recorded"
    )
    account.execute("UPDATE quorumlog_outbox SET due_unix_ms = 0 WHERE is_open = 1")  # the leases expire

    (tmp_path / "service.py").write_text(SERVICE.replace('"crash"', "None").replace('"fail once"', "None"))
    new = account.consumer(SOURCE, function=paying, kafka=mock.settings, share_transactions=shares)
    async with old(*arguments) if is_beside_it else nullcontext(), new:
        await until(is_done)
        earlier = paid_by_the_release()
        while is_beside_it and paid_by_the_release() == earlier:  # until the release has worked beside it
            await send_more({})
            await until(is_done)
    by_key = partial(sorted, key=lambda number: number % 16)
    assert by_key(account.paid()) == by_key(number for number in sent if number % 7)
    assert sorted(account.reversals) == sent[::7]
    assert len(account.paid()) > paid_by_the_release()


@pytest.mark.parametrize("source", ["0.12.0"], indirect=True)
async def test_rows_that_are_ordered_only_by_key_keep_their_order_through_a_rolling_deploy(
    account: Account, mock: MockKafka, old: Any, tmp_path: Path
) -> None:
    async def send_more(special: dict[int, str]) -> None:
        sent.extend(numbers := range(len(sent), len(sent) + 48))
        orders = [[number, special.get(number, "pay")] for number in numbers]
        await send(mock, tmp_path, {f"k{key}": orders[key::16] for key in range(16)})
        await until(lambda: len(account.states()) == len(sent))

    def stored_by_both() -> bool:
        rows = account.select("SELECT check_back FROM quorumlog_outbox ORDER BY number DESC LIMIT 48")
        return len({"partition=" in each for (each,) in rows}) == 2

    def pay(cursor: Any, order: list[Any]) -> None:
        if order[1] == "fail once" and not is_mended:
            raise OSError("outage")
        paying(cursor, order)

    sent, is_mended = list[int](), False
    arguments = ["consume", SOURCE, "service:pay", "--name", "account"]
    new = account.consumer(SOURCE, function=pay, kafka=mock.settings, reverses=False)
    async with old(*arguments):
        await send_more(dict.fromkeys(range(8), "fail once"))
        await until(lambda: len(account.status().stuck) == 8)
        await new.__aenter__()
        while not stored_by_both():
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

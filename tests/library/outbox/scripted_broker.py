"""A broker whose records come from the test, and an account that consumes them."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from quorumlog import outbox
from quorumlog.outbox.brokers import Brokers
from quorumlog.outbox.brokers.interface import Record
from quorumlog.outbox.consumer import handlers
from quorumlog.outbox.consumer import loop as consumer
from quorumlog.outbox.consumer.handlers import Batch
from quorumlog.outbox.relay import leases
from tests.library.outbox.account import Account
from tests.support.outbox_producer import connect_fast, until


class Reader:
    """Delivers all records that are not acknowledged."""

    def __init__(self, *records: Record) -> None:
        self.pending = list(records)
        self.problem = ""

    def subscribe(self) -> Any:
        return nullcontext()

    async def read(self) -> list[Record]:
        await until(lambda: self.pending)
        self._batch = self.pending[:100]
        return self._batch

    def identify(self, record: Record) -> Record:
        return record

    async def acknowledge(self) -> None:
        del self.pending[: len(self._batch)]


def record(number: int, what: str = "pay", key: bytes = b"ann", **fields: Any) -> Record:
    return Record(b"m%d" % number, key, json.dumps([number, what]).encode(), {})._replace(**fields)


def consuming(account: Account, reader: Reader, topic: str = "orders", **options: Any) -> outbox.Consumer:
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(Brokers, "reader", lambda *_: reader)
        return account.consumer(f"kafka://{topic}", **options)


async def consume(account: Account, *records: Record, left: int = 0, **options: Any) -> None:
    reader = Reader(*records)
    async with consuming(account, reader, **options), asyncio.timeout(60):
        # In a thread, since an asynchronous driver needs the event loop to end its transactions.
        while reader.pending or (await asyncio.to_thread(account.status)).waiting != left:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@pytest.fixture
async def account(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Account]:
    monkeypatch.setattr(leases, "BACKOFF_S_MAX", 0.0)
    monkeypatch.setattr(consumer, "RETRY_S_MAX", 0.005)
    async with Account(partial(connect_fast, tmp_path / "account.db")).serve() as serving:
        yield serving


@pytest.fixture
def sizes(monkeypatch):
    """The number of messages that each batch was given. A busy machine does not make batches smaller."""
    found, run = [], Batch.run
    monkeypatch.setattr(
        Batch, "run", lambda self, use: found.append(sum(map(len, self._parts))) or run(self, use)
    )
    for module, name in [(handlers, "BATCH_S_MAX"), (handlers, "CLAIM_WINDOW_S"), (handlers, "WAIT_S_MAX")]:
        monkeypatch.setattr(module, name, 600.0)
    return found


@pytest.fixture(params=[False, True], ids=["alone", "sharing"])
def shares(request, account, sizes):
    """Runs a test in both modes: it sets the default of the account's consumers."""
    account.defaults["share_transactions"] = request.param
    return request.param


def orders(count, keys=1, **special):
    """`special` says what happens to some: `m7="fail"`."""
    return [record(n, special.get(f"m{n}", "pay"), b"k%d" % (n % keys)) for n in range(count)]

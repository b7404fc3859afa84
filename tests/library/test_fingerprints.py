"""If two uses of an id both have a fingerprint, these alone decide whether the second is a retry."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from coordinator.api.dtm import Transactions
from coordinator.storage import encoding
from coordinator.storage.queries import Query
from quorumlog import (
    AlreadyCommitted,
    Barrier,
    Message,
    Refused,
    Rejected,
    Saga,
    Tcc,
    TransactionError,
    Unavailable,
    Xa,
)
from quorumlog._protocol.fingerprints import hash_fingerprint
from tests.library.bank import START, Bank
from tests.library.town import Town


class Shop(Town):
    runs = 0
    """How often a block, or the work of a message, has run."""

    async def pay(self, kind: Any, amount: int, fingerprint: str | None) -> type[Exception] | None:
        """Pay under the id "g". Return the class of the error, or None once the payment has succeeded."""
        try:
            await asyncio.to_thread(self.begin, kind, amount, gid="g", fingerprint=fingerprint)
        except TransactionError as error:
            return type(error)
        assert (await self.coordinator.wait("g", 60)).has_succeeded
        return None

    def begin(self, kind: Any, amount: int, **options: Any) -> None:
        take, keep, give = (f"{self.url}/{path}" for path in ("take", "keep", "give"))
        if kind is Saga:
            self.client.run(Saga(**options).step(take, compensate=give, payload=amount))
        elif kind is Message:
            message = Message(check_back=f"{self.url}/check", **options).step(take, payload=amount)
            self.client.send(message, self.bank.connect, self._work)
        else:
            with getattr(self.client, kind.KIND)(kind(**options)) as phase:
                self._work(None)
                if kind is Tcc:
                    phase.call(take, keep, give, amount)

    def _work(self, _: object) -> None:
        self.runs += 1


@pytest.fixture
async def shop(bank: Bank, tmp_path: Path) -> AsyncIterator[Shop]:
    async with (shop := Shop(bank)).running(tmp_path / "state"):
        yield shop


@pytest.mark.parametrize(("fingerprint", "error"), [("", ValueError), (7, TypeError), (b"a", TypeError)])
def test_it_is_a_text(fingerprint: Any, error: type[Exception]) -> None:
    with pytest.raises(error, match="fingerprint must"):
        Tcc(fingerprint=fingerprint)


def test_only_a_hash_is_sent_which_no_release_may_change() -> None:
    saga = Saga(gid="g", fingerprint="ada 30")
    assert saga.to_wire()["fingerprint_hash"] == "90c0890d6fad9c2cda04e06c"
    assert "ada 30" not in f"{saga} {saga.to_wire()}"


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", [Saga, Message, Tcc, Xa])
async def test_it_decides_before_and_after_a_purge(shop: Shop, kind: Any) -> None:
    retried = AlreadyCommitted if kind in (Tcc, Xa) else None
    assert await shop.pay(kind, 10, "a") is None
    effects = shop.runs, shop.bank.balance()
    for purged in (["g"], []):
        assert await shop.pay(kind, 25, "a") is retried
        assert await shop.pay(kind, 10, "A") is Rejected
        assert await shop.pay(kind, 10, None) is retried
        assert await shop.pay(kind, 25, None) is (retried or Rejected)
        assert (await shop.coordinator.purge(Query())).purged == purged
    assert (shop.runs, shop.bank.balance()) == effects


async def test_a_trimmed_transaction_keeps_it(shop: Shop) -> None:
    await shop.pay(Xa, 10, "a")
    state = encoding.state_fields(await shop.coordinator.get("g"), [])
    assert encoding.tombstone_from("g", state).fingerprint_hash == hash_fingerprint("g", "a")


async def test_a_deploy_can_add_it(shop: Shop) -> None:
    uses = [(10, None), (10, "a"), (25, "a")]
    assert [await shop.pay(Saga, *use) for use in uses] == [None, None, Rejected]


async def test_other_work_does_not_disturb_an_undecided_block(shop: Shop) -> None:
    def book() -> None:
        with shop.client.tcc(Tcc(gid="g", fingerprint="a")), pytest.raises(Rejected):
            shop.begin(Tcc, 10, gid="g", fingerprint="b")

    await asyncio.to_thread(book)
    assert ((await shop.coordinator.wait("g", 60)).has_succeeded, shop.runs) == (True, 0)


@pytest.mark.parametrize(
    ("first", "second", "digest", "is_retry"),
    [
        ("a", "a", "2", True),
        ("a", "b", "1", False),
        (None, "a", "1", True),
        (None, "a", "2", False),
        ("a", None, "1", True),
        ("a", None, "2", False),
    ],
)
def test_it_overrules_the_digest_at_a_barrier(bank: Bank, first, second, digest: str, is_retry: bool) -> None:
    def call(fingerprint: str | None, digest: str) -> bool:
        hashes = {"digest": digest * 8, "fingerprint_hash": hash_fingerprint("g", fingerprint)}
        try:
            return Barrier("g", "workflow", "01", "action", **hashes).call(bank.connect, lambda _: True)
        except Refused:
            return False

    assert (call(first, "1"), call(second, digest)) == (True, is_retry)
    with closing(bank.connect()) as connection:
        (cursor := connection.cursor()).execute("SELECT trans_type FROM dtm_barrier")
        assert cursor.fetchone()[0].partition(" ")[2] == "1" * 8


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Saga, Message, Tcc])
async def test_it_decides_once_the_cluster_has_forgotten_the_id(bank: Bank, tmp_path: Path, kind) -> None:
    for amount in (10, 25):
        async with (shop := Shop(bank)).running(tmp_path / str(amount)):
            assert await shop.pay(kind, amount, "a") is None
    async with (shop := Shop(bank)).running(tmp_path / "other"):
        with pytest.raises(TransactionError, match="id was used before"):
            await asyncio.to_thread(shop.begin, kind, 10, gid="g", fingerprint="b")
    assert bank.balance() == START - 10


@pytest.mark.slow
async def test_an_older_node_does_not_take_it(bank: Bank, tmp_path: Path, monkeypatch) -> None:
    routes = Transactions.routes
    monkeypatch.setattr(
        Transactions, "routes", lambda api: [each for each in routes(api) if "Fingerprint" not in each.path]
    )
    async with (shop := Shop(bank)).running(tmp_path / "state"):
        assert [await shop.pay(Saga, 10, each) for each in ("a", None)] == [Unavailable, None]

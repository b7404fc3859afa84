"""The attempt of a message that commits decides its payloads, with each sender of sender and check-back."""

import asyncio
import sqlite3
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import count, product
from typing import Any

import pytest

from coordinator.execution import message_attempts
from coordinator.models.message import CONTROL_CHECK_BACK
from coordinator.transaction import Transaction
from quorumlog import Barrier, Coordinator, Message, OutcomeUnknown, Refused, RolledBack, TransactionError
from quorumlog.http import Reply
from quorumlog.io import BlockingIo
from tests.library.transfers import GID, Transfers
from tests.library.workflows.world import virtually

SENDERS = ["plain", "names its commit", "library"]
UNKNOWN_FIELDS = {
    "plain": {"accepts_digest", "committed_digest"},
    "names its commit": {"accepts_digest"},
    "library": set(),
}
TIMEOUT_S = 6
COUNTED, LEFT_OUT = "cents", "authorized_amount"
"""A digest covers the first of these fields, and takes the second for a credential."""


class Crash(BaseException):
    """The sender's process ends."""


class Shop(Transfers):
    """Bank a debits an amount, and sends it to the banks b and c."""

    def __init__(self, sender: str = "library", field: str = COUNTED) -> None:
        super().__init__("msg")
        self.sender, self.field = sender, field
        self.urls = ["http://b/do", "http://c/do"]
        self.check_back = "http://a/ask"
        self.held: Callable[[], Any] | None = None
        """The submit that the last sender did not get to."""
        self._crashes_at = ""

    def book(self, bank: str, op: str, _: object, payload: Any) -> int:
        return super().book(bank, op, _, payload[self.field])

    async def call(self, url: str, query: Mapping[str, str], payload: str, *_: object) -> Reply:
        if self.sender == "plain":
            query = {name: value for name, value in query.items() if name != "quorumlog_can_look_up"}
        if url.endswith("by-id"):
            query = {name: value for name, value in query.items() if not name.startswith("quorumlog")}
        if url.endswith("by-hand"):
            with suppress(Refused):
                if Barrier.from_query(query).was_committed(self._databases["a"]):
                    return Reply(200, "")
            return Reply(409, "")
        return await super().call(url, query, payload)

    async def post(self, name: str, body: Mapping[str, Any]) -> Reply:
        body = {key: value for key, value in body.items() if key not in UNKNOWN_FIELDS[self.sender]}
        if name.startswith("submit") and self._crashes_at == "submit":
            self._crashes_at, self.held = "", lambda: self.post(name, body)
            raise Crash
        for backoff_s in count(0.1, 0.2):
            reply = await super().post(name, body)
            if reply.status != 425 or self.sender != "plain":
                break
            await asyncio.sleep(backoff_s)
        return reply

    async def send(self, cents: int, crashes_at: str = "") -> Any:
        """Return the result of `send`, or the class of its error. It may crash at "commit" or "submit"."""

        def connect() -> sqlite3.Connection:
            if crashes_at == "commit":
                raise Crash
            return self._databases["a"]()

        client, payload, self._crashes_at = Coordinator(), {self.field: cents}, crashes_at
        client._nodes, client._io = self, BlockingIo()
        message = Message(gid=GID, fingerprint="f", check_back=self.check_back, timeout_to_fail_s=TIMEOUT_S)
        for url in self.urls:
            message.step(url, payload=payload)
        try:
            return await client.send(message, connect, lambda _: self.book("a", "msg", _, payload))
        except (Crash, TransactionError) as error:
            return type(error)

    async def outcome(self, after_s: float = 1) -> tuple[str, list[list[int]]]:
        await asyncio.sleep(after_s)
        found = await self.world.coordinator.get(GID)
        return "attention" if found.last_error else found.status.value, [*self.ledgers.values()]


def paid(cents: int) -> tuple[str, list[list[int]]]:
    return "succeed", [[cents]] * 3


def now() -> float:
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize(("sender", "field"), [*product(SENDERS, [COUNTED]), ("library", LEFT_OUT)])
@virtually
async def test_a_retry_commits_and_delivers_its_own_payloads_at_once(sender: str, field: str) -> None:
    async with Shop(sender, field) as shop:
        began = now()
        assert [await shop.send(1, "commit"), await shop.send(2, "commit"), await shop.send(3)] == [
            Crash,
            Crash,
            3,
        ]
        assert await shop.outcome() == paid(3)
        assert now() - began < 2
        assert await shop.send(4) == 3


@pytest.mark.parametrize(
    ("sender", "field"), [*product(SENDERS, [COUNTED]), ("names its commit", LEFT_OUT), ("library", LEFT_OUT)]
)
@virtually
async def test_the_retry_of_a_committed_message_does_not_wait_for_the_timeout(
    sender: str, field: str
) -> None:
    async with Shop(sender, field) as shop:
        began = now()
        assert [await shop.send(1, "submit"), await shop.send(2)] == [Crash, 1]
        assert await shop.outcome() == paid(1)
        assert now() - began < 5


@pytest.mark.parametrize("sender", ["plain", "names its commit"])
@virtually
async def test_a_refused_attempt_leaves_the_first_one_its_whole_timeout(sender: str) -> None:
    async with Shop(sender, LEFT_OUT) as shop:
        await shop.send(1, "commit")
        second = asyncio.create_task(shop.send(2))
        assert await shop.outcome(TIMEOUT_S - 1) == ("prepared", [[], [], []])
        assert [await shop.send(1), await shop.outcome()] == [1, paid(1)]
        assert await second == (1 if sender == "plain" else OutcomeUnknown)


@pytest.mark.sampled(cases=4)
@pytest.mark.parametrize("check_back", ["http://a/ask", "http://a/by-hand"])
@pytest.mark.parametrize("sender", SENDERS)
@pytest.mark.parametrize(
    ("crashes", "expected"),
    [
        (["commit", "commit"], ("failed", [[], [], []])),
        (["submit", "commit"], paid(1)),
        (["commit", "submit"], ("attention", [[2], [], []])),
    ],
)
@virtually
async def test_the_check_back_finds_out_which_attempt_has_committed(
    sender: str, check_back: str, crashes: list[str], expected: tuple
) -> None:
    async with Shop(sender) as shop:
        shop.check_back = check_back
        for cents, point in enumerate(crashes, 1):
            await shop.send(cents, point)
        assert await shop.outcome(TIMEOUT_S + 1) == expected


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(("sender", "field"), [*product(SENDERS, [COUNTED]), ("library", LEFT_OUT)])
@pytest.mark.parametrize("is_late", [False, True])
@virtually
async def test_only_the_attempt_that_has_committed_ends_the_wait(
    sender: str, field: str, is_late: bool
) -> None:
    async with Shop(sender, field) as shop:
        await shop.send(1, "commit")
        await shop.send(2, "submit")
        assert [await shop.send(3), await shop.send(1)] == [2, 2]
        assert await shop.outcome(TIMEOUT_S + 1) == ("attention", [[2], [], []])
        await (shop.held() if is_late else shop.send(2))
        assert await shop.outcome() == paid(2)


@pytest.mark.parametrize("sender", SENDERS)
@pytest.mark.parametrize("committed", [1, 2])
@virtually
async def test_a_check_back_that_compares_no_digests_is_not_believed(sender: str, committed: int) -> None:
    async with Shop(sender) as shop:
        shop.check_back = "http://a/by-id"
        for cents in 1, 2:
            await shop.send(cents, "submit" if cents == committed else "commit")
        assert await shop.outcome(TIMEOUT_S + 1) == ("attention", [[committed], [], []])
        assert f"tx done ID {CONTROL_CHECK_BACK}" in await shop.world.attention(GID)
        if committed == 1:
            await shop.world.coordinator.repair(GID, CONTROL_CHECK_BACK, "done", "ada", "looked it up")
            assert await shop.outcome() == paid(1)


@virtually
async def test_a_retry_commits_while_the_first_check_back_is_on_its_way() -> None:
    async with Shop() as shop:
        await shop.send(1, "commit")
        call = shop.call

        async def overtake(*arguments: Any) -> Reply:
            shop.call = call
            await shop.send(2, "submit")
            return await call(*arguments)

        shop.call = overtake
        assert await shop.outcome(TIMEOUT_S + 1) == ("attention", [[2], [], []])
        await shop.held()
        assert await shop.outcome() == paid(2)


@virtually
async def test_an_operator_is_told_what_to_do() -> None:
    async with Shop() as shop:
        await shop.send(1, "commit")
        await shop.send(2, "submit")
        await shop.outcome(TIMEOUT_S + 1)
        assert "has committed but was not submitted" in await shop.world.attention(GID)
        await shop.world.coordinator.stop(GID, "ada")
        assert await shop.outcome() == ("failed", [[2], [], []])


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("sender", SENDERS)
@pytest.mark.parametrize("is_committed", [False, True])
@virtually
async def test_a_topic_gets_the_payloads_that_have_committed(sender: str, is_committed: bool) -> None:
    async with Shop(sender) as shop:
        coordinator, urls, shop.urls = shop.world.coordinator, shop.urls, ["topic://credits"]
        for url in urls:
            await coordinator.add_topic_url("credits", url, "")
        await shop.send(1, "submit" if is_committed else "commit")
        if is_committed:  # the stored steps do not need it
            await coordinator.remove_topic("credits")
        cents = 1 if is_committed else 2
        assert (await shop.send(2), await shop.outcome()) == (cents, paid(cents))


@virtually
async def test_a_retry_does_not_lose_its_steps_to_the_withdrawal_of_the_first_prepare() -> None:
    async with Shop() as shop:
        coordinator, urls, shop.urls = shop.world.coordinator, shop.urls, ["topic://credits"]
        for url in urls:
            await coordinator.add_topic_url("credits", url, "")
        await shop.send(1, "commit")
        get = coordinator.get

        async def withdraw_after(gid: str) -> Transaction | None:
            coordinator.get, found = get, await coordinator._existing(gid)
            assert await coordinator.withdraw(found)
            return found.transaction

        coordinator.get = withdraw_after
        await shop.send(1)
        assert (await shop.send(1), await shop.outcome()) == (1, paid(1))


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("obstacle", ["a sender that takes no digest", "no subscriber", "the limit"])
@virtually
async def test_an_attempt_that_could_not_be_delivered_does_not_commit(obstacle: str) -> None:
    async with (
        Shop("names its commit", LEFT_OUT) if obstacle == "a sender that takes no digest" else Shop() as shop
    ):
        await shop.send(1, "commit")
        if obstacle == "no subscriber":
            shop.urls = ["topic://nobody"]
        if obstacle == "the limit":
            for cents in range(1, message_attempts.ATTEMPTS_MAX):
                await shop.send(-cents, "commit")
        assert await shop.send(2) is OutcomeUnknown
        assert await shop.outcome(TIMEOUT_S + 1) == ("failed", [[], [], []])
        assert await shop.send(2) is RolledBack


@virtually
async def test_retries_of_a_message_that_the_cluster_has_lost_succeed() -> None:
    async with Shop() as shop:
        await shop.send(1)
        await shop.outcome()
        await shop.forget()
        assert [await shop.send(2, "commit"), await shop.send(3), await shop.outcome()] == [Crash, 1, paid(1)]


@pytest.mark.slow
@pytest.mark.parametrize("field", [COUNTED, LEFT_OUT])
@pytest.mark.parametrize("first", ["commit", "submit"])
@pytest.mark.parametrize("sender", SENDERS)
def test_debit_and_credit_are_equal_wherever_the_retry_crashes(sender: str, first: str, field: str) -> None:
    @virtually
    async def crash_at(point: int, reached: list[bool]) -> None:
        async with Shop(sender, field) as shop:
            await shop.send(1, first)
            events = count()
            shop.on_event = lambda: next(events) == point and shop.crash()
            shop._attempt = asyncio.create_task(shop.send(2))
            await asyncio.wait([shop._attempt])
            await asyncio.sleep(1)
            reached.append(shop.world.node.is_dead)
            shop.crash()
            await shop.world.restart()
            for retry in 3, 2:
                status, (debit, *credits) = await shop.outcome(TIMEOUT_S + 6)
                assert credits == [debit if status == "succeed" else []] * 2, (point, status)
                assert bool(debit) == (status != "failed") and status != "prepared", (point, status)
                await shop.send(retry)
            assert (await shop.outcome())[0] in ("succeed", "failed"), point

    reached = [True]
    while reached[-1]:
        crash_at(len(reached) - 1, reached)
    assert len(reached) > 4

"""A second use of an id is told from a retry: by the cluster, and by the barriers once it has forgotten."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from itertools import count, product
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from coordinator.models import MODELS
from coordinator.storage import encoding
from coordinator.transaction import CallKey, Transaction
from quorumlog import (
    AlreadyCommitted,
    Barrier,
    Message,
    Refused,
    Rejected,
    RolledBack,
    Saga,
    Tcc,
    TransactionError,
    Xa,
    aiohttp_participant,
    answer_check_back,
    outcomes,
)
from quorumlog.io import run_outside_loop
from tests.library.bank import START, Bank
from tests.library.town import Town

FIRST, SECOND = "11111111", "22222222"
STANDS = "earlier work under this id stands"


class Village(Town):
    """It also has a participant without our barrier, which answers with the payload."""

    def __init__(self, bank: Bank) -> None:
        super().__init__(bank)
        self.plain_calls: list[str] = []
        self.digests: list[str] = []

    def app(self) -> web.Application:
        async def plain(request: web.Request) -> web.Response:
            self.plain_calls.append(request.query["op"])
            self.digests.append(request.query.get("quorumlog_digest", ""))
            return web.Response(text=await request.text())

        app = super().app()
        app.router.add_post("/plain", plain)
        app.router.add_post("/note", aiohttp_participant(self.bank.connect)(lambda cursor, payload: None))
        return app

    def paying(self, *amounts: int, **options: Any) -> Saga:
        saga = Saga(gid="g", **options)
        for amount in amounts:
            urls = ("take", "give") if amount else ("plain", "plain")
            saga.step(f"{self.url}/{urls[0]}", compensate=f"{self.url}/{urls[1]}", payload=amount)
        return saga

    def message(self, amount: int) -> Message:
        return Message(gid="g", check_back=f"{self.url}/check").step(f"{self.url}/take", payload=amount)

    async def block(self, kind: Any, body: Callable[[Any], object]) -> type[Exception] | None:
        """Run a block with the id "g", and return the class of its error once the transaction has ended."""

        def run() -> None:
            with getattr(self.client, kind.KIND)(kind(gid="g")) as phase:
                body(phase)

        try:
            return await asyncio.to_thread(run)
        except (Rejected, RolledBack) as error:
            return type(error)
        finally:
            await self.coordinator.wait("g", 60)

    def reserve(self, tries: Any, amount: int) -> Any:
        return tries.call(*(f"{self.url}/{path}" for path in ("take", "keep", "give")), amount)

    def calling(self, *payloads: object) -> Callable[[Any], object]:
        return lambda phase: [phase.call(f"{self.url}/plain", payload=each) for each in payloads]

    async def flagged(self) -> Transaction:
        async with asyncio.timeout(60):
            while not (found := await self.coordinator.get("g")).attention():  # noqa: ASYNC110 - no event tells
                await asyncio.sleep(0.01)
        return found

    async def stop_flagged(self, status: str) -> None:
        """Check that the transaction waits for an operator because earlier work stands, and end it."""
        await self.flagged()
        await self.coordinator.retry("g", "ada")
        found = await self.flagged()
        assert (found.status, STANDS in found.attention()) == (status, True)
        await self.coordinator.stop("g", "ada")
        assert not (await self.coordinator.get("g")).attention()


@pytest.fixture
def new_cluster(bank: Bank, tmp_path: Path) -> Callable[[], Any]:
    """Each has the same bank, and knows no id."""
    numbers = count()

    @asynccontextmanager
    async def start() -> AsyncIterator[Village]:
        village = Village(bank)
        async with village.running(tmp_path / f"state-{next(numbers)}"):
            yield village

    return start


@pytest.fixture
async def village(new_cluster) -> AsyncIterator[Village]:
    async with new_cluster() as village:
        yield village


# --- the barrier ---


def call(bank: Bank, op: str, digest: str) -> str:
    try:
        return Barrier("g", "saga", "01", op, digest=digest).call(bank.connect, lambda _: f"{op} {digest}")
    except Refused as refusal:
        return str(refusal)


@pytest.mark.parametrize(("do", "undo"), [("action", "compensate"), ("try", "cancel")])
def test_a_second_use_is_refused_and_undoes_nothing(bank: Bank, do: str, undo: str) -> None:
    call(bank, do, FIRST)
    assert "used before with another payload" in call(bank, do, SECOND)
    assert (STANDS in call(bank, undo, SECOND), bank.rows()) == (True, {do})
    assert (call(bank, do, FIRST), call(bank, undo, FIRST)) == (f"{do} {FIRST}", f"{undo} {FIRST}")
    assert (STANDS in call(bank, do, SECOND), call(bank, undo, SECOND)) == (False, None)


def test_release_0_7_0_recognizes_the_refusals(bank: Bank) -> None:
    call(bank, "action", FIRST)
    assert f"this id was used before with another payload than {SECOND}: use a new id" in call(
        bank, "action", SECOND
    )
    assert call(bank, "cancel", SECOND).startswith("conflicting decision")


@pytest.mark.parametrize(("first", "second"), [("", SECOND), (FIRST, "")])
def test_a_row_or_a_call_without_a_digest_matches_any(bank: Bank, first: str, second: str) -> None:
    assert call(bank, "action", first) == call(bank, "action", second)
    assert call(bank, "compensate", second) == f"compensate {second}"
    assert [each.state for each in outcomes(bank.connect)] == ["done", "done"]


@pytest.mark.parametrize("fingerprint_hash", ["", "f" * 24])
@pytest.mark.parametrize(("first", "second"), [*product(("", FIRST, SECOND), repeat=2)])
def test_timestamps_count_if_both_uses_have_them_and_no_fingerprint(
    bank: Bank, first: str, second: str, fingerprint_hash: str
) -> None:
    query = {
        "gid": "g",
        "trans_type": "workflow",
        "branch_id": "01",
        "op": "action",
        "quorumlog_digest": FIRST,
    }
    query |= {
        "quorumlog_canonical": SECOND,
        "quorumlog_step": "0123abcd:pay",
        "quorumlog_fingerprint": fingerprint_hash,
    }
    Barrier.from_query(query | {"quorumlog_times": first}).call(bank.connect, lambda _: None)
    is_other_work = {first, second} == {FIRST, SECOND} and not fingerprint_hash
    assert answer_check_back(bank.connect, query | {"quorumlog_times": second}).status == (
        409 if is_other_work else 200
    )


@pytest.mark.parametrize(("kind", "branch_id", "op"), [("saga", "01", "action"), ("msg", "00", "msg")])
def test_a_check_back_answers_only_for_its_own_use(bank: Bank, kind: str, branch_id: str, op: str) -> None:
    query = {"gid": "g", "trans_type": kind, "branch_id": branch_id, "op": op}
    uses = [query | {"quorumlog_digest": digest} for digest in (FIRST, SECOND, "too long for it")]
    Barrier.from_query(uses[0]).call(bank.connect, lambda _: None)
    assert [answer_check_back(bank.connect, each).status for each in uses] == [200, 409, 400]


def test_a_try_that_is_only_looked_up_never_runs(bank: Bank) -> None:
    with pytest.raises(Refused, match="no record"):
        Barrier("g", "tcc", "01", "try", action_done=True).call(bank.connect, pytest.fail)


# --- once the cluster has forgotten the id ---


async def may_be_committed(request: Callable[..., object], *arguments: object) -> bool:
    with pytest.raises(TransactionError) as raised:
        await asyncio.to_thread(request, *arguments)
    return raised.value.may_be_committed


async def test_a_saga_needs_attention_unless_it_is_the_same(new_cluster, bank: Bank) -> None:
    for _ in range(2):
        async with new_cluster() as village:
            await asyncio.to_thread(village.client.run, village.paying(10, 20))
    async with new_cluster() as village:
        with pytest.raises(RolledBack, match=STANDS) as raised:
            await asyncio.to_thread(village.client.run, village.paying(10, 25, request_timeout_s=1))
        assert raised.value.may_be_committed and "new id" not in str(raised.value)
        assert [each.op for each in await village.coordinator.timeline("g")] == ["action"]
        assert (await village.flagged()).due > 3_600_000, "the executor does not poll it"
        await village.stop_flagged("aborting")
    assert bank.balance() == START - 30


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["saga", "tcc", "message"])
async def test_another_period_is_other_work(new_cluster, bank: Bank, kind: str) -> None:
    def bill(village: Village, period: str) -> None:
        plain = f"{village.url}/plain"
        if kind == "saga":
            village.client.run(village.paying(10).step(plain, payload=period))
        elif kind == "message":
            village.client.send(village.message(10).step(plain, payload=period), bank.connect, lambda _: None)
        else:
            with village.client.tcc(Tcc(gid="g")) as tries:
                tries.call(f"{village.url}/note", payload=period)

    for _ in range(2):
        async with new_cluster() as village:
            await asyncio.to_thread(bill, village, "2027-03-01T00:00:00Z")
            assert (await village.coordinator.wait("g", 60)).has_succeeded
    async with new_cluster() as village:
        assert await may_be_committed(bill, village, "2027-04-01T00:00:00Z")
        assert "its id was used before" in (await village.flagged()).attention()


async def test_a_saga_just_fails_if_the_earlier_work_was_undone(village: Village) -> None:
    for op in ("action", "compensate"):
        call(village.bank, op, FIRST)
    await asyncio.to_thread(village.client.submit, village.paying(10))
    assert (await village.coordinator.wait("g", 60)).status == "failed"
    assert not (await village.coordinator.get("g")).attention()
    assert not await may_be_committed(village.client.run, village.paying(10))


async def test_a_saga_needs_attention_if_only_its_compensation_meets_the_work(village: Village) -> None:
    call(village.bank, "action", FIRST)
    saga = Saga(gid="g").step(f"{village.url}/plain", compensate=f"{village.url}/give", payload="FAILURE")
    await asyncio.to_thread(village.client.submit, saga)
    await village.stop_flagged("aborting")


@pytest.mark.slow
async def test_a_message_needs_attention_if_only_its_check_back_meets_the_work(village: Village) -> None:
    Barrier("g", "msg", "00", "msg", digest=FIRST).call(village.bank.connect, lambda _: None)
    body = village.message(10).to_wire() | {"timeout_to_fail": 1}
    await asyncio.to_thread(run_outside_loop, village.client._coordinator._post("prepare", body))
    await village.stop_flagged("prepared")


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("concurrent", [False, True])
async def test_only_an_operator_compensates_what_may_be_the_first_use(new_cluster, concurrent: bool) -> None:
    async with new_cluster() as village:
        await asyncio.to_thread(village.client.run, village.paying(0, 10))
    async with new_cluster() as village:
        saga = village.paying(0, 25, concurrent=concurrent)
        await asyncio.to_thread(village.client.submit, saga)
        assert "02/action: its id was used before" in (await village.flagged()).attention()
        await village.coordinator.retry("g", "ada")
        found = await village.coordinator.get("g")
        found.options = replace(found.options, timeout_to_fail_s=1)
        MODELS["saga"].advance(found, found.began + 5_000)
        assert (found.status, "compensate" in village.plain_calls) == ("submitted", False)
        await village.coordinator.roll_back("g", "ada")
        assert (await village.coordinator.wait("g", 60)).status == "failed"
        assert not (await village.coordinator.get("g")).attention()
        assert (village.plain_calls, village.bank.balance()) == (["action", "compensate"], START - 10)
        assert await may_be_committed(village.client.run, saga)


@pytest.mark.slow
async def test_a_message_is_rejected_unless_it_is_the_same(new_cluster, bank: Bank) -> None:
    async def send(village: Village, amount: int) -> int:
        return await asyncio.to_thread(
            village.client.send, village.message(amount), bank.connect, lambda _: amount
        )

    for _ in range(2):
        async with new_cluster() as village:
            assert await send(village, 10) == 10
            assert (await village.coordinator.wait("g", 60)).has_succeeded
    async with new_cluster() as village:
        with pytest.raises(Rejected, match="used before with another payload") as raised:
            await send(village, 25)
        assert raised.value.may_be_committed
        assert (await village.coordinator.get("g")).attention()
        await village.stop_flagged("prepared")
    async with new_cluster() as village:  # without a local transaction, only its receiver notices
        await asyncio.to_thread(village.client.submit, village.message(25))
        assert "01/action: its id was used before" in (await village.flagged()).attention()
    assert bank.balance() == START - 10


@pytest.mark.slow
async def test_a_block_needs_attention_unless_it_is_the_same(new_cluster, bank: Bank) -> None:
    def pay(village: Village, amount: int) -> None:
        with village.client.tcc(Tcc(gid="g")) as tries:
            village.reserve(tries, amount)

    for _ in range(2):
        async with new_cluster() as village:
            await asyncio.to_thread(pay, village, 10)
            assert (await village.coordinator.wait("g", 60)).has_succeeded
    async with new_cluster() as village:
        with pytest.raises(RolledBack, match=STANDS):
            await asyncio.to_thread(pay, village, 25)
        await village.stop_flagged("aborting")
    assert bank.balance() == START - 10


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("earlier", "amount", "expected"),
    [(["try", "confirm"], 10, True), (["try", "cancel"], 10, False), ([], START + 1, False)],
    ids=["committed", "undone", "none, and the work refuses"],
)
async def test_a_block_says_whether_earlier_work_may_stand(
    village: Village, earlier, amount, expected
) -> None:
    def pay() -> None:
        with village.client.tcc(Tcc(gid="g")) as tries:
            village.reserve(tries, amount)

    for op in earlier:
        call(village.bank, op, FIRST)
    assert await may_be_committed(pay) is expected
    await (village.flagged() if expected else village.coordinator.wait("g", 60))
    assert await may_be_committed(pay) is expected, "so does its retry"


async def test_a_try_without_an_answer_rules_out_no_earlier_work(village: Village) -> None:
    def pay() -> None:
        with village.client.tcc(Tcc(gid="g")) as tries:
            tries.call(f"{village.url}/missing", f"{village.url}/keep", f"{village.url}/give", 10)

    call(village.bank, "try", FIRST)
    assert await may_be_committed(pay)
    await village.flagged()
    await village.coordinator.repair("g", CallKey("01", "cancel"), "skip", "ada", "it stays paid")
    assert (await village.coordinator.wait("g", 60)).status == "failed"
    assert await may_be_committed(pay)


async def test_no_credential_reaches_a_row(new_cluster, bank: Bank) -> None:
    rows = []
    for password in ("a", "b"):
        async with new_cluster() as village:
            saga = village.paying(10).step(f"{village.url}/plain", payload={"password": password})
            await asyncio.to_thread(village.client.run, saga)
        with closing(bank.connect()) as connection:
            cursor = connection.cursor()
            cursor.execute("SELECT trans_type FROM dtm_barrier")
            rows += cursor.fetchall()
            cursor.execute("DELETE FROM dtm_barrier")
            connection.commit()
    assert rows[0] == rows[1] != ("saga",)


# --- during an upgrade ---


async def test_the_digest_is_in_the_record_that_no_release_rewrites(village: Village) -> None:
    await asyncio.to_thread(village.client.run, village.paying(0))
    request = encoding.decode(encoding.encode_request(await village.coordinator.get("g")))
    assert {*village.digests} == {request["payload_digest"]}


# --- a block that has committed ---


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", [Tcc, Xa])
async def test_a_committed_block_never_runs_again(village: Village, kind: Any) -> None:
    runs = []
    await village.block(kind, village.calling(10, 20))
    assert (await village.block(kind, runs.append), runs) == (AlreadyCommitted, [])


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("amount", "raised"), [(10, None), (25, AlreadyCommitted)])
async def test_another_block_commits_meanwhile(village: Village, amount: int, raised: Any) -> None:
    def book(tries: Any) -> None:
        with village.client.tcc(Tcc(gid="g")) as other:
            village.calling(10)(other)
        village.calling(amount)(tries)

    assert await village.block(Tcc, book) is raised

"""Initiators, with a coordinator whose nodes fail, lose answers and are slow."""

from __future__ import annotations

import asyncio
import socket
import sqlite3
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import (
    Coordinator,
    Found,
    Message,
    OutcomeUnknown,
    Refused,
    Rejected,
    RolledBack,
    RollingBack,
    Saga,
    Tcc,
    Unavailable,
    aiohttp_participant,
    nodes,
    run_sync,
)
from quorumlog.initiator import parse_urls
from tests.library.bank import START, Bank
from tests.library.fake_coordinator import FakeCoordinator
from tests.support.ports import free_port


@pytest.fixture
async def fake() -> AsyncIterator[FakeCoordinator]:
    fake = FakeCoordinator()
    async with fake.serve(nodes=2):
        yield fake


@pytest.fixture
async def coordinator(fake: FakeCoordinator) -> AsyncIterator[Coordinator]:
    async with Coordinator(fake.urls) as coordinator:
        yield coordinator


@pytest.fixture
def dead_url() -> Iterator[str]:
    """Reserve a port on which nobody listens."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{held.getsockname()[1]}"


def saga(**options: Any) -> Saga:
    return Saga(**options).step("http://a/take", compensate="http://a/give", payload={"sum": 30})


async def test_a_saga_on_the_wire(fake: FakeCoordinator, coordinator: Coordinator) -> None:
    order = Saga(gid="order-1", tags=["customer-7"], concurrent=True, retry_limit=3, passes_results=True)
    order.step("http://a/take", compensate="http://a/give", payload={"sum": 30}).step("http://b/log")
    order.step("http://c/ship", payload="ü", after=[0, 1])
    await coordinator.run(order)
    assert fake.transactions["order-1"] == {
        "gid": "order-1",
        "trans_type": "saga",
        "steps": [
            {"action": "http://a/take", "compensate": "http://a/give"},
            {"action": "http://b/log", "compensate": ""},
            {"action": "http://c/ship", "compensate": ""},
        ],
        "payloads": ['{"sum": 30}', "{}", '"\\u00fc"'],
        "custom_data": '{"concurrent": true, "orders": {"2": [0, 1]}, "results": true}',
        "tags": ["customer-7"],
        "timeout_to_fail": 0,
        "request_timeout": 0,
        "retry_interval": 0,
        "retry_limit": 3,
        "branch_headers": {},
        "wait_result": True,
        "status": "succeed",
        "rollback_reason": "",
    }
    assert await coordinator.find("order-1") == Found("succeed", "")
    assert await coordinator.find("order-2") is None


def test_a_single_tag_need_not_be_in_a_list() -> None:
    """Its letters are no tags."""
    assert saga(tags="order-7").to_wire()["tags"] == ["order-7"]


@pytest.mark.parametrize("steps", [[{"after": [0]}], [{}, {"after": [1]}], [{}, {"after": [-1]}]])
def test_a_step_can_only_wait_for_earlier_ones(steps: list[dict[str, Any]]) -> None:
    with pytest.raises(ValueError, match="can only depend on earlier steps"):
        for step in steps:
            Saga(concurrent=True).step("http://a", **step)


def test_a_sequential_saga_accepts_no_order() -> None:
    with pytest.raises(ValueError, match="requires a concurrent saga"):
        saga().step("http://a", after=[0])


async def test_a_lost_answer_makes_no_second_transaction(
    fake: FakeCoordinator, coordinator: Coordinator
) -> None:
    fake.faults = ["lose", "lose", "fail", "lose"]
    await coordinator.run(saga())
    assert len(fake.transactions) == 1
    assert fake.requests == ["0 submit", "1 submit", "0 submit", "1 submit", "0 submit"]


async def test_the_node_that_answered_is_asked_first(fake: FakeCoordinator, coordinator: Coordinator) -> None:
    fake.faults = ["fail"]
    await coordinator.submit(saga())
    await coordinator.submit(saga())
    assert fake.requests == ["0 submit", "1 submit", "1 submit"]


async def test_a_saga_that_takes_its_time(fake: FakeCoordinator, coordinator: Coordinator) -> None:
    fake.ongoing = 3
    await coordinator.run(saga())
    assert len(fake.requests) == 4


async def test_a_saga_that_is_rolled_back(fake: FakeCoordinator, coordinator: Coordinator) -> None:
    fake.refusal = "not enough money"
    order = saga()
    with pytest.raises(RolledBack, match=f"{order.gid}: rolled back: not enough money") as caught:
        await coordinator.run(order)
    assert (caught.value.gid, caught.value.reason) == (order.gid, "not enough money")


async def test_a_saga_that_is_still_being_rolled_back(
    fake: FakeCoordinator, coordinator: Coordinator
) -> None:
    """The coordinator says so only in its answer to the retry."""
    fake.refusal, fake.ongoing, fake.status_of_ongoing = "not enough money", 1, "aborting"
    order = saga()
    with pytest.raises(RollingBack, match=f"{order.gid}: being rolled back: not enough money") as caught:
        await coordinator.run(order)
    assert caught.value.reason == "not enough money"
    fake.transactions[order.gid]["status"] = "failed"
    with pytest.raises(RolledBack, match="rolled back: not enough money") as caught:
        await coordinator.run(order)
    assert type(caught.value) is RolledBack


async def test_what_the_coordinator_does_not_accept(fake: FakeCoordinator, coordinator: Coordinator) -> None:
    with pytest.raises(Rejected, match="400: steps is missing"):
        await coordinator.run(Saga())
    await coordinator.submit(saga(gid="same"))
    with pytest.raises(Rejected, match="there is another transaction with this id"):
        await coordinator.submit(Saga(gid="same").step("http://b"))
    assert fake.requests == ["0 submit"] * 3, "none was retried"


async def test_a_coordinator_that_is_paused_takes_the_request_later(
    fake: FakeCoordinator, coordinator: Coordinator
) -> None:
    fake.faults = ["pause"]
    with pytest.raises(Unavailable, match="transactions of a backup"):
        await coordinator.run(saga())


async def test_no_node_can_be_reached(
    fake: FakeCoordinator, dead_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with Coordinator(dead_url, timeout_s=0.2) as nobody:
        for _ in range(2):
            with pytest.raises(Unavailable):
                await nobody.run(saga())
    [said] = caplog.messages  # at once, and not for each request
    assert said.startswith(f"no coordinator node is responding, so requests are waiting. {dead_url}: ")
    async with Coordinator(f"{dead_url},{fake.urls}") as one_is_dead:
        await one_is_dead.run(saga())


async def test_a_request_does_not_wait_long_if_no_coordinator_runs(
    dead_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nodes, "UNREACHABLE_S_MAX", 0.3)
    monkeypatch.setattr(nodes, "BACKOFF_S_MAX", 0.02)
    pauses = []
    async with Coordinator(dead_url) as nobody:
        sleep = nobody._io.sleep

        async def note(seconds: float) -> None:
            pauses.append(seconds)
            await sleep(seconds)

        monkeypatch.setattr(nobody._io, "sleep", note)
        with pytest.raises(Unavailable, match="cannot reach the coordinator"):
            await nobody.run(saga())
        assert len(pauses) > 1
        pauses.clear()
        with pytest.raises(Unavailable):
            await nobody.run(saga())
        assert not pauses, "the next one fails at once"


async def test_a_request_waits_for_a_node_that_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    port, has_warned = free_port(), asyncio.Event()
    monkeypatch.setattr(nodes.logger, "warning", lambda *_: has_warned.set())
    async with Coordinator(f"http://127.0.0.1:{port}") as coordinator:
        running = asyncio.create_task(coordinator.run(saga()))
        await has_warned.wait()
        async with FakeCoordinator().serve(nodes=1, port=port):
            await running


@pytest.mark.parametrize(("faults", "ongoing"), [(["lose"] * 99, 0), (["fail"] * 99, 0), ([], 99)])
async def test_no_clear_answer_in_time(
    fake: FakeCoordinator, dead_url: str, faults: list[str], ongoing: int
) -> None:
    fake.faults, fake.ongoing, fake.time_is_up_at = faults, ongoing, 5
    async with Coordinator(f"{fake.urls},{dead_url}") as coordinator:
        with pytest.raises(OutcomeUnknown):
            await coordinator.run(saga())
    assert len(fake.requests) == 5


async def test_the_token_is_for_the_coordinator_only(
    fake: FakeCoordinator, service: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUORUMLOG_COORDINATOR_TOKEN", "from the environment\n")
    for token, sent in ((None, "Bearer from the environment"), ("given", "Bearer given"), ("", None)):
        async with Coordinator(fake.urls, token=token) as coordinator, coordinator.tcc() as tries:
            answer = await tries.call(f"{service}/authorization", "http://a/pay", "http://a/give")
        assert (fake.authorization, answer["authorization"]) == (sent, None)


async def test_a_program_without_an_event_loop(
    fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUORUMLOG_COORDINATOR", fake.urls)
    await asyncio.to_thread(run_sync, saga(gid="g"))
    assert fake.transactions["g"]["status"] == "succeed"


def test_ids_are_new_and_sort_by_time(monkeypatch: pytest.MonkeyPatch) -> None:
    gids = []
    for ms in (9, 10, 1_800_000_000_000):
        monkeypatch.setattr("time.time_ns", lambda ms=ms: ms * 1_000_000)
        gids.append(Saga().gid)
    assert gids == sorted(gids) and {len(gid) for gid in gids} == {32}
    assert Saga().gid != Saga().gid


def test_addresses() -> None:
    assert parse_urls("http://a:1/, https://[::1]:2,") == ["http://a:1", "https://[::1]:2"]
    assert parse_urls(["http://a:1/", "https://[::1]:2"]) == ["http://a:1", "https://[::1]:2"]
    for wrong in ("a:1", "http://", "http://a:1/api/dtmsvr", "ftp://a"):
        with pytest.raises(ValueError, match=r"coordinator URL \d must look like http://"):
            parse_urls(wrong)
    with pytest.raises(ValueError, match="coordinator URL 2") as caught:
        parse_urls("http://a:1,http://user:secret@a:1")
    assert "secret" not in str(caught.value)
    with pytest.raises(ValueError, match="timeout_s"):
        Coordinator("http://a:1", timeout_s=0)


# --- try, confirm, cancel -----------------------------------------------------------------------------------


@pytest.fixture
async def service(bank: Bank) -> AsyncIterator[str]:
    """A service that takes money at /take."""

    @aiohttp_participant(bank.connect)
    def take(cursor: Any, payload: Any) -> dict[str, int]:
        if payload["sum"] > START:
            raise Refused("not enough money")
        cursor.execute("UPDATE account SET balance = balance - 30")
        return {"taken": payload["sum"]}

    async def show_authorization(request: web.Request) -> web.Response:
        return web.json_response({"authorization": request.headers.get("Authorization")})

    async def refuse_in_words(request: web.Request) -> web.Response:
        return web.json_response({"dtm_result": "FAILURE", "message": "not enough money"})

    async def create(request: web.Request) -> web.Response:
        return web.json_response({"item": "lamp"}, status=201)

    async def redirect(request: web.Request) -> web.Response:
        return web.Response(status=308, headers={"Location": "/take"})

    app = web.Application()
    app.add_routes([web.post("/redirect", redirect)])
    app.add_routes([web.post("/take", take), web.post("/authorization", show_authorization)])
    app.add_routes([web.post("/create", create)])
    app.add_routes([web.post("/old/take", refuse_in_words)])
    async with TestServer(app, port=free_port()) as server:
        yield f"http://127.0.0.1:{server.port}"


async def test_tries_are_confirmed(
    fake: FakeCoordinator, coordinator: Coordinator, service: str, bank: Bank
) -> None:
    async with coordinator.tcc(Tcc(gid="g", timeout_to_fail_s=60)) as tries:
        assert await tries.call(f"{service}/take?from=1", "http://a/pay", "http://a/give", {"sum": 30}) == {
            "taken": 30
        }
        assert await tries.call(f"{service}/take", "http://b/pay", "http://b/give", {"sum": 40}) == {
            "taken": 40
        }
        assert fake.transactions["g"]["status"] == "prepared"
    transaction = fake.transactions["g"]
    assert (transaction["status"], transaction["timeout_to_fail"]) == ("submitted", 60)
    assert transaction["branches"]["02"] == {
        "gid": "g",
        "trans_type": "tcc",
        "branch_id": "02",
        "data": '{"sum": 40}',
        "confirm": "http://b/pay",
        "cancel": "http://b/give",
    }
    assert bank.balance() == START - 60


@pytest.mark.parametrize("who", ["participant", "block"])
async def test_a_refusal_in_a_task_group_is_the_reason(fake, coordinator, service: str, who: str) -> None:
    with pytest.raises(ExceptionGroup) as caught:
        async with coordinator.tcc(Tcc(gid="g")) as tries, asyncio.TaskGroup() as group:
            if who == "block":
                raise Refused("not enough money")
            group.create_task(tries.call(f"{service}/take", "http://a/pay", "http://a/give", {"sum": 130}))
    assert "not enough money" in fake.transactions["g"]["rollback_reason"]
    assert who == "block" or not caught.value.exceptions[0].may_be_committed


async def test_an_answer_without_text_is_a_reason(
    fake: FakeCoordinator, coordinator: Coordinator, service: str
) -> None:
    with pytest.raises(RolledBack, match="/redirect: HTTP 308"):
        async with coordinator.tcc(Tcc(gid="g")) as tries:
            await tries.call(f"{service}/redirect", "http://a/pay", "http://a/give")


async def test_a_try_may_create_something(
    fake: FakeCoordinator, coordinator: Coordinator, service: str
) -> None:
    async with coordinator.tcc(Tcc(gid="g")) as tries:
        created = await tries.call(f"{service}/create", "http://a/pay", "http://a/give")
    assert (created, fake.transactions["g"]["status"]) == ({"item": "lamp"}, "submitted")


@pytest.mark.parametrize("catch", [False, True])
@pytest.mark.parametrize("path", ["/take", "/old/take"])
async def test_a_refused_try_cancels_all(
    fake: FakeCoordinator, coordinator: Coordinator, service: str, path: str, catch: bool
) -> None:
    """Also if the block continues: a participant that refused must not get a confirmation."""
    with pytest.raises(RollingBack, match=r"not enough money") as caught:
        async with coordinator.tcc(Tcc(gid="g")) as tries:
            try:
                await tries.call(service + path, "http://a/pay", "http://a/give", {"sum": 130})
            except RolledBack:
                if not catch:
                    raise
    assert fake.transactions["g"]["status"] == "aborting"
    assert caught.value.reason == "not enough money", "so that a customer can be told"
    assert fake.transactions["g"]["rollback_reason"] == f"{service}{path}: not enough money"


@pytest.mark.parametrize(
    ("cancel", "is_abort_lost", "expected"),
    [("http://a/give", False, False), ("http://a/give", True, True), ("", False, True)],
    ids=["ordinary", "another attempt can still commit", "an earlier try has no cancel"],
)
async def test_a_refused_block_is_safe_to_repeat_only_once_it_is_aborted(
    fake: FakeCoordinator, coordinator: Coordinator, service: str, cancel, is_abort_lost, expected
) -> None:
    if is_abort_lost:
        fake.faults, fake.time_is_up_at = ["", "", "", "fail"], 4
    with pytest.raises(RollingBack, match="not enough money") as caught:
        async with coordinator.tcc(Tcc(gid="g")) as tries:
            await tries.call(f"{service}/take", "http://a/pay", cancel, {"sum": 30})
            await tries.call(f"{service}/take", "http://a/pay", "http://a/give", {"sum": 130})
    assert fake.transactions["g"]["status"] == ("prepared" if is_abort_lost else "aborting")
    assert caught.value.may_be_committed is expected


async def test_a_try_without_an_answer_cancels_all(
    fake: FakeCoordinator, coordinator: Coordinator, dead_url: str
) -> None:
    with pytest.raises(RolledBack, match=dead_url):
        async with coordinator.tcc() as tries:
            await tries.call(dead_url, "http://a/pay", "http://a/give")
    assert [request[2:] for request in fake.requests] == ["prepare", "registerBranch", "abort"]


async def test_a_try_that_is_not_awaited_cancels_all(
    fake: FakeCoordinator, coordinator: Coordinator, service: str
) -> None:
    with pytest.raises(RolledBack, match="/take: no answer"):
        async with coordinator.tcc(Tcc(gid="g")) as tries:
            call = tries.call(f"{service}/take", "http://a/pay", "http://a/give", {"sum": 30})
            forgotten = asyncio.create_task(call)
            await asyncio.sleep(0)
    await forgotten
    assert fake.transactions["g"]["status"] == "aborting"


async def test_an_error_of_the_initiator_cancels_all(fake: FakeCoordinator, coordinator: Coordinator) -> None:
    with pytest.raises(KeyError, match="secret"):
        async with coordinator.tcc(Tcc(gid="g")):
            raise KeyError("secret")
    assert fake.transactions["g"]["rollback_reason"] == "KeyError", "texts of errors may have values in them"


async def test_a_lost_abort_does_not_hide_the_error(fake: FakeCoordinator, coordinator: Coordinator) -> None:
    fake.faults, fake.time_is_up_at = ["", "fail"], 2
    with pytest.raises(KeyError) as caught:
        async with coordinator.tcc():
            raise KeyError
    assert "rolls back after its timeout" in caught.value.__notes__[0]


# --- messages with a local transaction ----------------------------------------------------------------------


def message() -> Message:
    return Message(gid="g", check_back="http://me/check").step("http://a/ship", payload={"order": 1})


def take(cursor: Any) -> str:
    cursor.execute("UPDATE account SET balance = balance - 30")
    return "taken"


def refuse(cursor: Any) -> None:
    take(cursor)
    raise Refused("not enough money")


async def test_a_message_is_sent_exactly_if_its_local_transaction_commits(
    fake: FakeCoordinator, coordinator: Coordinator, bank: Bank
) -> None:
    assert await coordinator.send(message(), bank.connect, take) == "taken"
    assert (fake.transactions["g"]["status"], bank.balance()) == ("submitted", START - 30)
    assert fake.transactions["g"]["query_prepared"] == "http://me/check"
    assert bank.was_committed()


async def test_no_message_without_the_local_transaction(
    fake: FakeCoordinator, coordinator: Coordinator, bank: Bank
) -> None:
    with pytest.raises(Refused, match="not enough money"):
        await coordinator.send(message(), bank.connect, refuse)
    assert fake.transactions["g"]["status"] == "aborting"
    assert fake.transactions["g"]["rollback_reason"] == "not enough money"
    assert (bank.balance(), bank.was_committed()) == (START, False)


class BreaksAtCommit(sqlite3.Connection):
    """The connection breaks during the commit, so the client does not know whether it took place."""

    def commit(self) -> None:
        super().commit()
        raise sqlite3.OperationalError("connection lost")


class BreaksAtClose(sqlite3.Connection):
    def close(self) -> None:
        super().close()
        raise sqlite3.OperationalError("connection lost")


@pytest.mark.parametrize("broken", [BreaksAtCommit, BreaksAtClose])
async def test_an_error_after_the_commit_is_no_reason_to_abort(
    fake: FakeCoordinator, coordinator: Coordinator, tmp_path: Path, broken: type[sqlite3.Connection]
) -> None:
    path = tmp_path / "bank.db"
    bank = Bank(partial(sqlite3.connect, path))
    kinds = iter([broken])
    answer = await coordinator.send(
        message(), lambda: sqlite3.connect(path, factory=next(kinds, sqlite3.Connection)), take
    )
    assert (answer, bank.balance(), fake.transactions["g"]["status"]) == ("taken", START - 30, "submitted")


async def test_without_the_database_the_coordinator_must_check_back(
    fake: FakeCoordinator, coordinator: Coordinator
) -> None:
    def connect() -> sqlite3.Connection:
        raise sqlite3.OperationalError("no database")

    with pytest.raises(sqlite3.OperationalError, match="no database"):
        await coordinator.send(message(), connect, take)
    assert fake.transactions["g"]["status"] == "prepared"


async def test_a_committed_message_stands_if_its_submit_is_denied(
    fake: FakeCoordinator, coordinator: Coordinator, bank: Bank
) -> None:
    fake.faults = ["", "deny"]
    assert await coordinator.send(message(), bank.connect, take) == "taken"
    assert fake.transactions["g"]["status"] == "prepared"


async def test_a_message_is_delivered_even_if_the_submit_is_lost(
    fake: FakeCoordinator, coordinator: Coordinator, bank: Bank, caplog: pytest.LogCaptureFixture
) -> None:
    fake.faults, fake.time_is_up_at = ["", "fail"], 2
    assert await coordinator.send(message(), bank.connect, take) == "taken"
    assert "message g: delivery is delayed until the coordinator checks back" in caplog.text
    assert bank.was_committed()

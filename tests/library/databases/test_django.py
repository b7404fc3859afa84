"""Django's transactions behind a barrier. The database is a second one, whose alias is `billing`."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from asgiref.sync import async_to_sync
from django import test
from django.core.handlers.asgi import ASGIHandler
from django.db import IntegrityError, connections, models, transaction
from django.urls import path

from quorumlog import (
    Barrier,
    Coordinator,
    Message,
    Refused,
    SyncCoordinator,
    create_table,
    django_check_back,
    django_participant,
    django_reservations,
    outbox,
    reservations,
)
from quorumlog.databases.base import RowExists
from tests.library.cancelled_waits import cancelled_waits
from tests.library.databases.sites import Site, kinds, site  # noqa: F401 - a fixture
from tests.library.fake_coordinator import FakeCoordinator
from tests.library.web import Request, ask_asgi, ask_django, set_up_django
from tests.support.ports import free_port

set_up_django()

ALIAS = "billing"
everywhere = pytest.mark.parametrize(
    "site",
    [*kinds("sqlite", "postgresql", "mysql"), pytest.param("mariadb", marks=pytest.mark.slow)],
    indirect=True,
)
with_xa = pytest.mark.parametrize(
    "site", [*kinds("postgresql", "mysql"), pytest.param("mariadb", marks=pytest.mark.slow)], indirect=True
)
on_sqlite = pytest.mark.parametrize("site", ["sqlite"], indirect=True)


class Seat(models.Model):
    name = models.CharField(max_length=8, primary_key=True)
    free = models.IntegerField(default=5)

    class Meta:
        app_label = "theatre"
        db_table = "shelf"


def in_thread(function: Callable[[], Any]) -> Any:
    """Call a function as a server with threads does."""

    def call() -> Any:
        try:
            return function()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as threads:
        return threads.submit(call).result()


class Theatre:
    def __init__(self, site: Site) -> None:  # noqa: F811
        self.site = site
        self.connection = connections[ALIAS]
        self.mails: list[str] = []

    def book(self, name: str = "a") -> None:
        Seat.objects.using(ALIAS).create(name=name)
        transaction.on_commit(partial(self.mails.append, name), using=ALIAS)

    def ask(self, work: Callable[[], Any], op: str = "action", kind: str = "saga") -> int:
        return self.ask_view(django_participant(self.connection)(lambda cursor: work()), op, kind)[0]

    def ask_view(self, view: Any, op: str = "action", kind: str = "saga", body: bytes = b"{}") -> Any:
        query = f"gid=g&trans_type={kind}&branch_id=01&op={op}&phase2_url=http://a/do"
        return in_thread(lambda: ask_django([path("do", view)], Request("POST", "/do", query, body)))

    def state(self) -> tuple[list[str], list[str]]:
        """Return the seats that are committed, and the mails that were sent."""
        return [name for (name,) in self.site.execute("SELECT name FROM shelf ORDER BY name")], self.mails


@pytest.fixture
def theatre(site: Site) -> Iterator[Theatre]:  # noqa: F811
    set_up_django()
    settings = site.django_settings() | {"ATOMIC_REQUESTS": True}
    connections.settings[ALIAS] = connections.configure_settings({"default": settings})["default"]
    site.execute("CREATE TABLE shelf (name VARCHAR(8) PRIMARY KEY, free INTEGER NOT NULL)")
    create_table(site.connect)
    yield Theatre(site)
    connections[ALIAS].close()
    del connections[ALIAS], connections.settings[ALIAS]


@pytest.fixture
async def fake(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeCoordinator]:
    fake = FakeCoordinator()
    async with fake.serve(nodes=1):
        monkeypatch.setenv("QUORUMLOG_COORDINATOR", fake.urls)
        yield fake


@pytest.mark.sampled(cases=3)
@everywhere
@pytest.mark.parametrize(
    ("errors", "statuses", "booked"),
    [
        ([None], [200, 200], ["1"]),
        ([Refused("no")], [409, 409], []),
        ([ZeroDivisionError(), None], [500, 200], ["2"]),
        ([RowExists(), None], [200, 200], ["2"]),  # a conflict, after which the work runs again at once
    ],
)
def test_callbacks_follow_the_commit(theatre: Theatre, errors: Any, statuses: Any, booked: Any) -> None:
    attempts = enumerate(errors, 1)

    def work() -> None:
        number, error = next(attempts)
        theatre.book(str(number))
        if error:
            raise error

    assert [theatre.ask(work), theatre.ask(work)] == statuses
    assert theatre.state() == (booked, booked)


@on_sqlite
def test_no_callback_for_a_null_compensation(theatre: Theatre) -> None:
    assert [theatre.ask(theatre.book, "compensate"), theatre.ask(theatre.book)] == [200, 409]
    assert theatre.state() == ([], [])


@on_sqlite
@pytest.mark.parametrize("error", [Refused("no"), ZeroDivisionError()])
def test_a_callback_that_fails_changes_no_outcome(theatre: Theatre, error: Exception, caplog: Any) -> None:
    def fail() -> None:
        raise error

    def work() -> None:
        transaction.on_commit(partial(fail), using=ALIAS)
        theatre.book()

    with caplog.at_level(logging.ERROR):
        assert (theatre.ask(work), theatre.state()) == (200, (["a"], ["a"]))
    assert "an on_commit callback failed" in caplog.text


@everywhere
def test_a_refusal_after_a_caught_error(theatre: Theatre) -> None:
    def work() -> None:
        theatre.book()
        try:
            theatre.book()
        except IntegrityError:
            raise Refused("the seat is taken") from None

    assert (theatre.ask(work), theatre.ask(theatre.book), theatre.state()) == (409, 409, ([], []))


@pytest.mark.sampled(cases=3)
@everywhere
@pytest.mark.parametrize("how", ["catches", "set_rollback", "closes"])
def test_what_django_rolls_back_is_not_done(theatre: Theatre, how: str) -> None:
    def work() -> None:
        theatre.book()
        if how == "catches":
            with suppress(IntegrityError):
                theatre.book()
        elif how == "closes":
            connections[ALIAS].close()
        else:
            transaction.set_rollback(True, using=ALIAS)

    assert (theatre.ask(work), theatre.state()) == (500, ([], []))
    assert (theatre.ask(theatre.book), theatre.state()) == (200, (["a"], ["a"]))


@everywhere
def test_nested_blocks(theatre: Theatre) -> None:
    def work() -> None:
        with transaction.atomic(ALIAS):
            theatre.book("a")
        with suppress(IntegrityError), transaction.atomic(ALIAS):
            theatre.book("b")
            theatre.book("a")
        theatre.book("c")

    assert (theatre.ask(work), theatre.state()) == (200, (["a", "c"], ["a", "c"]))


@everywhere
def test_check_backs_and_reservations(theatre: Theatre) -> None:
    reservations.create_table(theatre.connection)
    assert theatre.ask(theatre.book, "try", "tcc") == 200
    assert theatre.ask_view(django_check_back(theatre.connection), "try", "tcc")[0] == 200
    view = django_reservations(theatre.connection, "shelf", key="name", column="free")
    assert theatre.ask_view(view, body=b'{"key": "a", "amount": 2}')[0] == 200
    assert theatre.site.execute("SELECT free FROM shelf") == [(3,)]


@pytest.mark.sampled(cases=1)
@everywhere
async def test_the_relay_has_a_connection_of_its_own(theatre: Theatre) -> None:
    delivered = asyncio.Event()

    async def receive(request: web.Request) -> web.Response:
        delivered.set()
        return web.Response()

    app = web.Application()
    app.router.add_post("/booked", receive)
    outbox.create_table(theatre.site.connect)
    async with TestServer(app, port=free_port()) as consumer, asyncio.timeout(20):
        url = str(consumer.make_url("/booked"))
        assert theatre.ask(lambda: outbox.add(theatre.connection, url, 1) and None) == 200
        async with outbox.Relay(theatre.connection):
            await delivered.wait()


@everywhere
def test_under_asgi(theatre: Theatre) -> None:
    view = django_participant(theatre.connection)(lambda cursor, name: theatre.book(name))
    urls = type("Urls", (), {"urlpatterns": [path("<name>", view)]})
    handler = ASGIHandler()

    async def app(scope: Any, receive: Any, send: Any) -> None:
        messages: asyncio.Queue[Any] = asyncio.Queue()  # Django then waits for the client to disconnect
        messages.put_nowait(await receive())
        await handler(scope, messages.get, send)

    with test.override_settings(ROOT_URLCONF=urls):
        request = Request("POST", "/a", "gid=g&trans_type=saga&branch_id=01&op=action")
        assert (ask_asgi(app, request)[0], theatre.state()) == (200, (["a"], ["a"]))


@on_sqlite
def test_a_refusal_rolls_back_the_requests_transaction_in_another_database(theatre: Theatre, tmp_path: Any):
    default = set_up_django(tmp_path / "default.db")
    create_table(default)

    @django_participant(default)
    def work(cursor: Any) -> None:
        theatre.book()
        raise Refused("no")

    assert (theatre.ask_view(work)[0], theatre.state()) == (409, ([], []))
    set_up_django()


@on_sqlite
def test_what_a_callback_writes_does_not_wait_for_a_standby(theatre: Theatre, tmp_path: Any) -> None:
    default = set_up_django(tmp_path / "default.db")
    create_table(default)
    view = django_participant(default)(lambda cursor: transaction.on_commit(theatre.book))
    with cancelled_waits():
        assert (theatre.ask_view(view)[0], theatre.state()) == (503, (["a"], ["a"]))
    set_up_django()


@on_sqlite
def test_a_function_that_returns_the_connection(theatre: Theatre) -> None:
    view = django_participant(lambda: connections[ALIAS])(lambda cursor: theatre.book())
    assert (theatre.ask_view(view)[0], theatre.state()) == (200, (["a"], ["a"]))


@everywhere
def test_a_transaction_that_is_not_ours_is_left_alone(theatre: Theatre) -> None:
    call = partial(Barrier("g", "saga", "01", "action").call, work=lambda cursor: theatre.book("b"))
    with transaction.atomic(ALIAS):
        theatre.book()
        for source in (theatre.connection, lambda: theatre.connection):
            with pytest.raises(ValueError, match=r"non_atomic_requests\(using='billing'\)"):
                call(source)
    transaction.set_autocommit(False, ALIAS)
    with pytest.raises(ValueError, match="has autocommit turned off"):
        call(theatre.connection)
    transaction.set_autocommit(True, ALIAS)
    elsewhere = theatre.connection.copy()
    elsewhere.settings_dict["NAME"] = "elsewhere"
    with pytest.raises(ValueError, match="not one of Django's DATABASES"):
        call(elsewhere)
    assert theatre.state() == (["a"], ["a"])


@everywhere
async def test_inside_a_test_case(theatre: Theatre, fake: FakeCoordinator) -> None:
    def message(gid: str) -> Message:
        return Message(gid=gid, check_back="http://a/check").step("http://a/mail")

    async def send() -> None:
        async with Coordinator() as coordinator:
            await coordinator.send(message("d"), theatre.connection, lambda cursor: theatre.book("d"))

    class Case(test.TestCase):
        databases = frozenset([ALIAS])

        def runTest(self) -> None:
            Seat.objects.using(ALIAS).create(name="a")
            with self.captureOnCommitCallbacks(using=ALIAS, execute=True), SyncCoordinator() as coordinator:
                Barrier("b", "saga", "01", "action").call(theatre.connection, lambda _: theatre.book("b"))
                coordinator.send(message("c"), lambda: connections[ALIAS], lambda _: theatre.book("c"))
                async_to_sync(send)()  # as Django runs a test that is a coroutine
                assert theatre.mails == []
            assert Seat.objects.using(ALIAS).count() == 4

    def run() -> None:
        Case.setUpClass()
        try:
            Case().debug()
        finally:
            Case.tearDownClass()
            Case.doClassCleanups()

    await asyncio.to_thread(in_thread, run)
    assert theatre.state() == ([], ["b", "c", "d"])
    assert theatre.site.execute("SELECT gid FROM dtm_barrier") == []


@pytest.mark.sampled(cases=1)
@with_xa
@pytest.mark.parametrize(("decision", "seats"), [("commit", ["a"]), ("rollback", [])])
async def test_xa(theatre: Theatre, fake: FakeCoordinator, decision: str, seats: list[str]) -> None:
    fake.transactions["g"] = {}

    def book() -> None:
        Seat.objects.using(ALIAS).create(name="a")

    def refuse() -> None:
        with suppress(IntegrityError):
            book(), book()
        raise Refused("the seat is taken")

    def run() -> None:
        view = django_participant(theatre.connection)(lambda cursor: theatre.book())
        status, text = theatre.ask_view(view, kind="xa")
        assert (status, "on_commit() cannot be used in an XA branch" in text) == (400, True)
        statuses = [theatre.ask(refuse, kind="xa"), theatre.ask(book, kind="xa")]
        before = theatre.state()
        statuses.append(theatre.ask(book, decision, "xa"))
        assert (statuses, before, theatre.state()) == ([409, 200, 200], ([], []), (seats, []))

    await asyncio.to_thread(run)

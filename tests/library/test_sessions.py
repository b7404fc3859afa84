"""SQLAlchemy's events and Flask-SQLAlchemy's sessions mean the same with the library as without it."""

import asyncio
from contextlib import suppress

import flask
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from flask_sqlalchemy import SQLAlchemy
from flask_sqlalchemy.track_modifications import models_committed
from sqlalchemy import NullPool, create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from quorumlog import Barrier, Refused, SyncRun, SyncWorkflows, aiohttp_participant, outbox
from quorumlog.outbox.consumer.handlers import Handler
from tests.library.outbox.scripted_broker import account, consume, orders, shares, sizes
from tests.library.workflows.serving import coordinator_in_thread
from tests.support.outbox_producer import until
from tests.support.ports import free_port

__all__ = ["account", "shares", "sizes"]


class Base(DeclarativeBase):
    pass


class Payment(Base):
    __tablename__ = "paid"
    number: Mapped[int] = mapped_column(primary_key=True)
    place: Mapped[int] = mapped_column(default=0)


@pytest.fixture
def sessions(account):
    engine = create_engine("sqlite://", creator=account.connect, poolclass=NullPool)
    return sessionmaker(engine)


@pytest.fixture
def db(account, tmp_path):
    """Flask-SQLAlchemy on the account's database. Its `app` is the application."""
    app = flask.Flask("account")
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{tmp_path}/account.db?timeout=60"
    app.config["SQLALCHEMY_TRACK_MODIFICATIONS"] = True
    extension = SQLAlchemy(app)
    extension.app = app
    yield extension
    with app.app_context():
        extension.engine.dispose()


def action():
    return Barrier("order-1", "saga", "01", "action")


@pytest.mark.parametrize("refuses", [False, True])
async def test_the_events_of_a_commit_fire_once_and_only_for_work_that_is_kept(account, sessions, refuses):
    def pay(session):
        session.add(Payment(number=1))
        if refuses:
            raise Refused("no money")

    @event.listens_for(sessions, "before_commit")
    def before(session):
        events.append(("before", len(session.new), session.in_nested_transaction()))

    events = []
    event.listen(sessions, "after_commit", lambda session: events.append(("after", account.paid())))
    with suppress(Refused):
        action().call(sessions, pay)
    assert events == ([] if refuses else [("before", 1, False), ("after", [1])])


async def test_after_commit_in_an_asynchronous_session(account, tmp_path):
    async def pay(session):
        session.add(Payment(number=1))
        event.listen(session.sync_session, "after_commit", lambda _: seen.append(account.paid()))

    seen, engine = [], create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/account.db")
    await action().call(lambda: AsyncSession(engine), pay)
    await engine.dispose()
    assert seen == [[1]]


async def test_a_listener_that_fails_does_not_make_committed_work_look_failed(account, sessions, caplog):
    event.listen(sessions, "after_commit", lambda session: 1 / 0)
    action().call(sessions, lambda session: session.add(Payment(number=1)))
    assert account.paid() == [1] and "after_commit listener failed" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("listens_on", ["the factory", "each session"])
async def test_each_message_that_is_paid_gets_one_receipt(account, sessions, shares, listens_on, caplog):
    def send_receipt(session):
        if (number := session.info.pop("receipt", None)) is not None:
            receipts.append((number, number in account.paid()))

    def pay(session, order):
        session.add(Payment(number=order[0]))
        session.info["receipt"] = order[0]
        if listens_on == "each session":
            event.listen(session, "after_commit", send_receipt)
        if order[1] == "refuse":
            raise Refused("no money")

    receipts = []
    if listens_on == "the factory":
        event.listen(sessions, "after_commit", send_receipt)
    await consume(account, *orders(12, m6="refuse"), function=pay, connect=sessions)
    assert receipts == [(number, True) for number in range(12) if number != 6]
    assert caplog.text.count("has a listener for after_commit") == shares


async def test_no_message_of_a_batch_sees_the_objects_of_an_earlier_one(account, sessions, sizes):
    def pay(session, order):
        session.execute(text("UPDATE paid SET place = :place"), {"place": order[0]})
        kept.append(session.get(Payment, 0))
        places.append(kept[-1].place)
        if order[1] == "refuse":
            raise Refused("no money")

    kept, places = [], []
    account.execute("INSERT INTO paid VALUES (0, 0)")
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(Handler, "cost", lambda _: 1)  # one poll claims all
        records = orders(9, 9, m3="refuse")
        await consume(
            account, *records, function=pay, connect=sessions, share_transactions=True, concurrency=8
        )
    assert (places, sizes) == (list(range(9)), [9])


async def test_the_threads_of_a_consumer_have_their_own_sessions_of_flask_sqlalchemy(account, db):
    def pay(session, order):
        assert db.session() is session is not own and flask.g.tenant == "acme"
        db.session.add(Payment(number=order[0]))

    def note(sender, changes):
        committed.append((len(changes), len(account.paid())))

    committed = []
    with db.app.app_context(), models_committed.connected_to(note):
        own, flask.g.tenant = db.session(), "acme"
        await consume(account, *orders(10), function=pay, connect=db.session)
    assert committed == [(1, count) for count in range(1, 11)]


async def test_a_relay_leaves_the_session_of_its_caller_alone(account, db):
    account.add(f"{account.url}/pay", [[1, "pay"]])
    with db.app.app_context():
        db.session.add(Payment(number=2))
        async with outbox.Relay(db.session):
            await until(account.is_done)
        assert len(db.session.new) == 1
    assert account.paid() == [1]


async def test_participants_on_an_event_loop_have_their_own_sessions(account, db):
    app, seen = web.Application(), []
    app.router.add_post("/", aiohttp_participant(db.session)(lambda session: seen.append(session)))
    with db.app.app_context():
        async with TestClient(TestServer(app, port=free_port())) as client:
            for gid in "ab":
                await client.post(
                    "/", params={"gid": gid, "trans_type": "saga", "branch_id": "01", "op": "action"}
                )
        assert len({*seen, db.session()}) == 3


async def test_the_steps_of_a_worker_that_was_opened_in_a_context_have_their_own_sessions(account, db):
    def order(run: SyncRun) -> None:
        seen.append(db.session())
        run.step(lambda: seen.append(db.session()), name="look")
        run.transaction(db.session, lambda session: seen.append(session), name="pay")

    def work():
        with coordinator_in_thread() as url, db.app.app_context():
            flows = SyncWorkflows("sessions", url)
            workflow = flows.workflow(order)
            with flows:
                workflow.run("order-1")
            seen.append(db.session())

    seen = []
    await asyncio.to_thread(work)
    assert len(set(seen)) == 4

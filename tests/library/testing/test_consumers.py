"""Consumers of Kafka and RabbitMQ as the services of a test, without a broker."""

import sqlite3
from contextlib import closing
from dataclasses import dataclass
from functools import partial

import flask
import pytest

from quorumlog import Refused, create_table, flask_participant, outbox
from quorumlog.testing import everywhere, run_once

TOPIC = "kafka://orders"


@dataclass
class Order:
    yuan: int


class Database:
    def __init__(self, path) -> None:
        self.path = path
        self.fresh()

    def connect(self) -> sqlite3.Connection:
        connection = sqlite3.connect(self.path)
        connection.executescript("PRAGMA synchronous = OFF; PRAGMA journal_mode = MEMORY")
        return connection

    def fresh(self) -> None:
        self.path.unlink(missing_ok=True)
        create_table(self.connect)
        outbox.create_table(self.connect)
        with closing(self.connect()) as db:
            db.execute("CREATE TABLE notes (text)")

    def notes(self) -> list:
        with closing(self.connect()) as db:
            return [text for (text,) in db.execute("SELECT text FROM notes")]

    def send(self, *amounts, url: str = TOPIC) -> None:
        with closing(self.connect()) as db, db:
            for yuan in amounts:
                outbox.add(db, url, {"yuan": yuan}, key="ann")


@pytest.fixture
def shop(tmp_path) -> Database:
    return Database(tmp_path / "shop.db")


def pay(cursor, order: Order) -> None:
    cursor.execute("INSERT INTO notes VALUES (?)", [100 // order.yuan and order.yuan])
    if order.yuan > 10:
        raise Refused("not enough money")


@pytest.mark.slow
@pytest.mark.parametrize("url", [TOPIC, "rabbitmq://shop/orders"])
def test_each_consumer_gets_each_message_once_and_in_order(shop, url) -> None:
    def audit(cursor, order: Order, message: outbox.ReceivedMessage) -> None:
        cursor.execute("INSERT INTO notes VALUES (?)", [f"{message.key} {order.yuan}"])

    def check(outcome) -> None:
        assert sorted(shop.notes(), key=lambda note: isinstance(note, str)) == [2, 1, "ann 2", "ann 1"]

    setup = {"outbox": shop.connect, "services": {url: [pay, audit]}, "fresh": shop.fresh}
    assert everywhere(start=partial(shop.send, 2, 1, url=url), check=check, **setup) > 20


@pytest.mark.slow
def test_a_consumer_with_its_own_database_reverses(shop, tmp_path) -> None:
    account, app = Database(tmp_path / "account.db"), flask.Flask("shop")

    @app.post("/cancel")
    @flask_participant(shop.connect)
    def cancel(cursor, order) -> None:
        reversal = outbox.Reversal.from_request(flask.request.args, flask.request.headers)
        cursor.execute("INSERT INTO notes VALUES (?)", [f"{reversal.cause}: {reversal.reason}"])

    def check(outcome) -> None:
        assert account.notes() == [6]
        assert shop.notes() == ["refused: not enough money", "failed: gave up after attempt 10"]

    consumer = outbox.Consumer(
        account.connect, TOPIC, pay, name="account", reverse="http://shop/cancel", kafka="127.0.0.1:23999"
    )
    services = {TOPIC: consumer, "http://shop": app}
    check(run_once(start=partial(shop.send, 50, "no number", 6), outbox=shop.connect, services=services))
    everywhere(
        start=partial(shop.send, 50, 6),
        outbox=shop.connect,
        services=services,
        fresh=lambda: (shop.fresh(), account.fresh()),
        check=lambda _: (account.notes(), shop.notes()) == ([6], ["refused: not enough money"]),
    )
    with pytest.raises(AssertionError, match=r"no relay delivers .*shop.db: pass it as `outbox`"):
        run_once(start=partial(shop.send, 6), services=services)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("yuan", "reason"), [(0, "ZeroDivisionError"), (50, "not enough money"), ("x", "yuan")]
)
def test_a_stuck_message_fails_the_test_and_holds_up_its_key(shop, yuan, reason) -> None:
    with pytest.raises(AssertionError, match=f"for the consumer pay is stuck in the outbox: .*{reason}"):
        run_once(start=partial(shop.send, 1, yuan, 2), outbox=shop.connect, services={TOPIC: pay})
    assert shop.notes() == [1]


def test_what_a_consumer_adds_is_delivered(shop) -> None:
    def forward(cursor, order) -> None:
        outbox.add(cursor, "kafka://payments", order)

    services = {TOPIC: forward, "kafka://payments": pay}
    run_once(start=partial(shop.send, 3), outbox=outbox.Relay(shop.connect), services=services)
    assert shop.notes() == [3]


@pytest.mark.slow
def test_a_message_that_nobody_consumes(shop) -> None:
    setup = {"start": partial(shop.send, 1), "outbox": shop.connect, "fresh": shop.fresh}
    run_once(services={TOPIC: []}, **setup)
    with pytest.raises(AssertionError, match="no consumer for kafka://orders"):
        run_once(**setup)
    with pytest.raises(AssertionError, match="no consumer for kafka://orders"):
        everywhere(services={"kafka://order": pay}, check=lambda _: True, **setup)
    with pytest.warns(match="no consumer for kafka://orders"):
        everywhere(check=lambda _: True, **setup)


def test_a_second_database_needs_its_relay(shop, tmp_path) -> None:
    other = Database(tmp_path / "other.db")
    setup = {"start": partial(other.send, 1), "services": {TOPIC: pay}, "fresh": other.fresh}
    with pytest.raises(AssertionError, match=r"no relay delivers .*other.db"):
        run_once(outbox=shop.connect, **setup)
    run_once(outbox=[shop.connect, other.connect], **setup)
    assert shop.notes() == [1]


def test_mistakes_in_the_services(shop) -> None:
    with pytest.raises(TypeError, match="or its function and the `outbox` argument"):
        run_once(start=shop.send, services={TOPIC: pay})
    with pytest.raises(ValueError, match="have the same name"):
        run_once(start=shop.send, services={TOPIC: [pay, pay]}, outbox=shop.connect)
    with pytest.raises(TypeError, match="needs an ASGI or WSGI application"):
        run_once(start=shop.send, services={"http://shop": "shop:app"})

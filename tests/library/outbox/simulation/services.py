"""A shop that sends orders through Kafka and over HTTP, an account that pays them, and what must hold."""

import asyncio
import json
import time
from collections import Counter, defaultdict
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from sqlalchemy import text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from quorumlog import Refused, answer_call, answer_check_back, create_table, outbox
from quorumlog.http import Reply
from tests.library.outbox.simulation.databases import Client
from tests.library.outbox.simulation.threads import in_thread

FAILURES_MAX = 3
TIMEOUT_S = 10
PROCESS: ContextVar[Client] = ContextVar("process")
TOPICS = ("orders", "refunds", "gifts")
FORWARDED = "kafka://gifts"
"""Its consumer calls the participant at HTTP. The others have a function."""
HTTP = "http://account/pay"


class Base(DeclarativeBase):
    pass


class Wallet(Base):
    __tablename__ = "wallets"
    name: Mapped[str] = mapped_column(primary_key=True)
    payments: Mapped[int]


@dataclass
class Order:
    number: int
    key: str
    url: str
    fate: str
    """What the function does with it: "pay", "refuse" or "fail"."""
    is_deadly: bool = False
    """Whether it alone gets a 502 from the participant's proxy, until the faults are over."""


class Services:
    def __init__(self, faults, databases, *, shares):
        self.faults, self.random, self.shares = faults, faults.random, shares
        self.concurrency = self.random.choice([1, 1, 2, 8])
        self.orders, self.ids, self.violations = [], {}, []
        self.reversals, self.calls = defaultdict(list), Counter()
        self.largest_transaction = 0
        self.clients = []
        self._databases, self._running, self._wallets = databases, Counter(), []
        self.shop, self.account = (self._client(name, is_reliable=True) for name in databases)

    def _client(self, name, **options):
        self.clients.append(Client(self.faults, name, self._databases[name], **options))
        return self.clients[-1]

    def require(self, condition, what):
        """An exception in the function would only fail an attempt."""
        if not condition:
            self.violations.append(f"{time.monotonic():.3f} s: {what}")

    def select(self, client, query):
        with client.engine.connect() as connection:
            return connection.execute(text(query)).all()

    def create_tables(self):
        for client in (self.shop, self.account):
            create_table(client.engine)
            outbox.create_table(client.engine)
        with self.account.engine.begin() as connection:
            Base.metadata.create_all(connection)
            connection.execute(text("CREATE TABLE paid (number INTEGER, wallet TEXT, place INTEGER)"))

    # --- the shop -------------------------------------------------------------------------------------------

    def sell(self, count):
        """Commit bursts of orders. A key belongs to one destination, and some orders have none."""
        urls = [f"kafka://{TOPICS[0]}"] * 4 + [f"kafka://{TOPICS[1]}", FORWARDED, HTTP]
        keys = {f"key-{number}": self.random.choice(urls) for number in range(self.random.choice([3, 6, 12]))}
        while len(self.orders) < count:
            time.sleep(self.random.choice([0.01, 0.1, 1, 3]))
            burst, is_committed = [], self.random.random() < 0.9
            fates = ["pay"] * 7 + ["refuse"]
            if "function" in self.faults.kinds:
                fates += ["fail"] * self.random.choice([1, 1, 6])  # failures come together
            with self.shop.sessions() as session:
                for number in range(len(self.orders), len(self.orders) + self.random.choice([1, 2, 8, 20])):
                    key, url = self.random.choice([*keys.items(), ("", self.random.choice(urls))])
                    burst.append(Order(number if is_committed else -1, key, url, self.random.choice(fates)))
                    burst[-1].is_deadly = url in (HTTP, FORWARDED) and self.faults.strike("proxy", 0.1)
                    http = {"reverse": "http://shop/cancel", "check_back": "http://account/was_paid"}
                    options = http | {"failures_max": FAILURES_MAX} if url == HTTP else {}
                    self.ids[number] = outbox.add(session, url, burst[-1], key=key, **options)
                if is_committed:
                    session.commit()
                    self.orders += burst

    def cancel(self, query, headers, order):
        reversal, number = outbox.Reversal.from_request(query, headers), order["number"]
        self.require(reversal.message_id == self.ids[number], f"order {number} is reversed under another id")
        self.reversals[number].append(reversal)
        with self.shop.sessions.begin() as session:
            reversal.record(session)
        return Reply(200, "")

    # --- the account ----------------------------------------------------------------------------------------

    def consume(self, session, order: Order, message):
        process, name = PROCESS.get(), f"order {order.number}"
        key = order.key or message.id  # Kafka's records always have one
        self.require((message.id, message.key) == (self.ids.get(order.number), key), f"{name} has {message}")
        session.info["messages"] = session.info.get("messages", 0) + 1
        self.largest_transaction = max(self.largest_transaction, session.info["messages"])
        with (
            self._counted(order.url) as calls_of_topic,
            self._counted((process, order.url)) as calls,
            self._counted((process, key)) as calls_of_key,
        ):
            self.require(calls <= self.concurrency, f"{calls} calls run at once")
            self.require(calls_of_key == 1 or "hang" in self.faults.kinds, f"two calls of {key} run at once")
            may_overlap = self.concurrency > 1 or self.faults.kinds & {"hang", "crash"}
            self.require(calls_of_topic == 1 or may_overlap, f"two calls of {order.url} run at once")
            query = text("SELECT state FROM quorumlog_outbox WHERE id = :id")
            state = session.scalar(query, {"id": f"{message.id}@account"})
            may_have_lost_lease = (
                self.faults.kinds & {"database", "hang", "crash"} and self.calls[order.number] < FAILURES_MAX
            )
            self.require(state == "waiting" or may_have_lost_lease, f"{name} is attempted while {state}")
            self.pay(session, order)

    @contextmanager
    def _counted(self, what):
        self._running[what] += 1
        try:
            yield self._running[what]
        finally:
            self._running[what] -= 1

    def pay(self, session, order: Order):
        self.require(order in self.orders, f"{order} was not committed")
        self.calls[order.number] += 1
        name = order.key or f"order-{order.number}"
        session.execute(text("INSERT INTO wallets VALUES (:name, 0) ON CONFLICT DO NOTHING"), {"name": name})
        self._wallets.append(wallet := session.get(Wallet, name))  # the reference keeps it in the session
        update = text("UPDATE wallets SET payments = payments + 1 WHERE name = :name RETURNING payments")
        known, place = wallet.payments, session.scalar(update, {"name": name})
        self.require(place == known + 1, f"order {order.number} has seen a stale object")
        values = {"number": order.number, "name": name, "place": place}
        session.execute(text("INSERT INTO paid VALUES (:number, :name, :place)"), values)
        time.sleep(self.faults.delay_s("function", 0.002))
        if self.faults.strike("hang", 0.02):
            self.faults.met["account", order.number] += 1
            time.sleep(TIMEOUT_S * self.random.choice([1.2, 4]))
        if order.fate == "fail" or self.faults.strike("function", 0.1):
            self.faults.met["account", order.number] += 1
            raise OSError("another service is down")
        if order.fate == "refuse":
            raise Refused("not enough money")

    async def request(self, method, url, *, timeout_s, params, headers, body):
        """Replaces `HttpClient.request`."""
        await asyncio.sleep(self.faults.delay_s("network", 0.005))
        order = json.loads(body) if url == HTTP else None
        if PROCESS.get().has_crashed or self.faults.strike("network", 0.1):
            reply = Reply(0, "connection refused", was_sent=False)
        elif "participant" in self.faults.down and url.startswith("http://account/"):
            reply = Reply(self.random.choice([0, 429, 502, 503, 504, 521]), "no upstream")
        elif order and order["is_deadly"] and not self.faults.are_over:
            reply = Reply(502, "the upstream has closed the connection")
        else:
            answering = asyncio.ensure_future(in_thread(self._answer, url, params, headers, body))
            await asyncio.wait([answering], timeout=timeout_s)
            is_lost = not answering.done() or self.faults.strike("network", 0.1)
            reply = Reply(0, "timed out") if is_lost else answering.result()
        if order and (reply.status == 500 or not reply.was_sent):  # nothing else may count
            self.faults.met["shop" if order["url"] == HTTP else "consumer", order["number"]] += 1
        return reply

    def _answer(self, url, query, headers, body):
        try:
            if url.endswith("/cancel"):
                return self.cancel(query, headers, json.loads(body))
            if url == HTTP:
                response = answer_call(self.account.sessions, self.pay, query, body.encode())
            else:
                response = answer_check_back(self.account.sessions, query)
        except Exception as error:
            return Reply(500, type(error).__name__)
        return Reply(response.status, response.body)

    # --- the processes --------------------------------------------------------------------------------------

    async def keep_running(self, role, stopped):
        """Run the shop's relay, or the consumer of a topic, and start it again after a crash or a deploy."""
        while not stopped.is_set():
            PROCESS.set(process := self._client("shop" if role == "relay" else "account"))
            options = {"kafka": "simulated", "timeout_s": TIMEOUT_S}
            if role == "relay":
                relay = outbox.Relay(process.connect, **options)
            else:
                options |= {"reverse": "http://shop/cancel", "failures_max": FAILURES_MAX}
                options |= {"forget_after_s": 3600, "concurrency": self.concurrency}
                if (source := f"kafka://{role}") == FORWARDED:
                    options |= {"url": HTTP, "check_back": "http://account/was_paid"}
                else:
                    options |= {"function": self.consume, "share_transactions": self.shares}
                relay = outbox.Consumer(process.connect, source, name="account", **options)
            running = asyncio.create_task(relay.run(stop := asyncio.Event()))
            while not stopped.is_set() and not self.faults.strike("crash", 0.02):
                assert not running.done(), running.exception()
                await asyncio.sleep(0.2)
            if not stopped.is_set() and self.random.random() < 0.7:
                process.has_crashed = True
                running.cancel()
            stop.set()
            await asyncio.wait([running])
            assert running.cancelled() or not running.exception()
            process.has_crashed = True

    def is_done(self):
        pending = "SELECT 1 FROM quorumlog_outbox WHERE is_open = 1 LIMIT 1"
        [(received,)] = self.select(self.account, "SELECT COUNT(*) FROM quorumlog_outbox")
        has_received_all = received >= sum(order.url != HTTP for order in self.orders)
        return has_received_all and not self.select(self.account, pending) + self.select(self.shop, pending)

    # --- the invariants -------------------------------------------------------------------------------------

    def check(self):
        assert not self.violations
        assert self.shares or self.largest_transaction == 1, "messages have shared a transaction"
        paid = [number for (number,) in self.select(self.account, "SELECT number FROM paid ORDER BY place")]
        assert sorted([*paid, *self.reversals]) == list(range(len(self.orders))), "each ends once, one way"
        for ended in (paid, list(self.reversals)):
            for key in {order.key for order in self.orders} - {""}:
                numbers = [number for number in ended if self.orders[number].key == key]
                assert numbers == sorted(numbers), f"the order of {key}"
        sent, received = (
            {each.id.partition("@")[0]: each for each in outbox.find(client.engine, limit=1000)}
            for client in (self.shop, self.account)
        )
        if self.concurrency == 1 and self.faults.is_calm:
            for url in {order.url for order in self.orders} - {HTTP}:
                called = [self.ids[number] for number in self.calls if self.orders[number].url == url]
                assert called == sorted(called, key=lambda each: received[each].number), f"the order of {url}"
        for order in self.orders:
            self._check_order(order, sent[self.ids[order.number]], received.get(self.ids[order.number]))

    def _check_order(self, order, sent, received):
        met = {service: self.faults.met[service, order.number] for service in ("shop", "account", "consumer")}
        last = sent if order.url == HTTP else received
        faults = met[{HTTP: "shop", FORWARDED: "consumer"}.get(order.url, "account")]
        assert sent.attempts - 1 <= met["shop"], f"an attempt has failed without a fault: {sent}"
        assert last.attempts - 1 <= faults, f"an attempt has failed without a fault: {last}"
        assert last.attempts <= FAILURES_MAX, last
        if self.faults.is_calm:
            assert self.calls[order.number] == 1, f"{order} was attempted again without a fault"
        if order.number not in self.reversals:
            assert order.fate == "pay" and last.state == "processed", (order, last)
            assert sent.state == ("processed" if order.url == HTTP else "delivered"), sent
            return
        [(cause, reason)] = {each[1:] for each in self.reversals[order.number]}
        assert (sent.state, sent.cause) == (last.state, last.cause) == ("reversed", cause), (sent, last)
        if cause == "refused":
            assert (order.fate, reason) == ("refuse", "not enough money"), order
        else:
            assert faults >= last.attempts == FAILURES_MAX, f"it was given up too early: {last}"

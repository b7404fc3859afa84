"""By default, the messages of a partition run one at a time and in order, and few wait for one that fails."""

import asyncio
import json
import sqlite3
from collections import Counter
from random import Random
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import forget, outbox
from quorumlog.outbox.brokers.interface import Record
from quorumlog.outbox.brokers.rabbitmq_reader import RabbitMqReader
from quorumlog.outbox.relay import leases, partitions, scanner
from quorumlog.outbox.relay.delivery import HttpCalls
from quorumlog.outbox.relay.poller import Poller
from quorumlog.outbox.relay.scanner import Scanner
from tests.library.outbox.scripted_broker import Reader, account, consume, consuming, orders, record
from tests.support.outbox_producer import until
from tests.support.ports import free_port

__all__ = ["account"]


@pytest.fixture(params=["url", "function", "sharing"])
def form(request, account):
    sharing = {"share_transactions": request.param == "sharing"}
    return {} if request.param == "url" else {"function": account.pay} | sharing


@pytest.fixture
def no_retries(account, monkeypatch):
    monkeypatch.setattr(leases, "backoff_s", lambda *_, **__: 3600)


def mixed(count):
    """Orders with few keys, with their own keys, and without any. The keys sort against their order."""
    random = Random(count)
    return [record(n, key=random.choice([b"", b"a", b"b", b"k%d" % (999 - n)])) for n in range(count)]


async def find_nothing(*_):
    pass


async def store(account, *records, **options):
    """Store messages, and attempt none."""

    async def claim_nothing(*_, **__):
        return []

    reader = Reader(*records)
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(Poller, "poll", claim_nothing)
        async with consuming(account, reader, function=account.pay, **options):
            await until(lambda: not reader.pending)


@pytest.mark.sampled(cases=1)
async def test_messages_run_in_their_order_whatever_their_keys(account, form):
    await consume(account, *mixed(40), **form)
    assert account.paid() == list(range(40))


@pytest.mark.sampled(cases=1)
async def test_a_refusal_is_reversed_before_the_next_message_runs(account, form):
    await consume(account, *orders(20, 2, m2="refuse", m3="refuse", m12="refuse"), **form)
    assert [number for number, _ in account.payloads] == list(range(20))
    assert list(account.reversals) == [2, 3, 12]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("concurrency", "processes", "at_once"), [(None, 1, 1), (None, 3, 1), (3, 1, 3)])
async def test_how_many_calls_a_participant_gets_at_once(account, concurrency, processes, at_once):
    async def pay(request):
        running.append(number := (await request.json())[0])
        counts.append(len(running))
        await until(lambda: max(counts) >= at_once)
        await asyncio.sleep(0.003)
        running.remove(number)
        paid.append(number)
        return web.Response()

    running, counts, paid, app = [], [], [], web.Application()
    app.router.add_post("/pay", pay)
    async with TestServer(app, port=free_port()) as server:
        account.url, options = str(server.make_url("")), {"concurrency": concurrency, "reverses": False}
        await asyncio.gather(*(consume(account, *orders(24, 24), **options) for _ in range(processes)))
    assert max(counts) == at_once
    assert (sorted(paid) if concurrency else paid) == list(range(24))


@pytest.mark.slow
async def test_a_retry_waits_for_the_call_that_another_process_makes(account, monkeypatch):
    async def pay(request):
        calls.append(number := (await request.json())[0])
        if number == 0:
            return web.Response(status=500)
        seen = len(calls), len(polls)
        await until(lambda: len(polls) > seen[1] + 20)
        overlaps.append(len(calls) - seen[0])
        return web.Response()

    calls, overlaps, polls, poll, app = [], [], [], Poller.poll, web.Application()
    monkeypatch.setattr(Poller, "poll", lambda *a, **b: polls.append(1) or poll(*a, **b))
    app.router.add_post("/pay", pay)
    async with TestServer(app, port=free_port()) as server:
        account.url, options = str(server.make_url("")), {"left": 1, "reverses": False, "poll_s": 0.002}
        await asyncio.gather(*(consume(account, *orders(3, 3), **options) for _ in range(2)))
    assert overlaps == [0, 0]


@pytest.mark.slow
@pytest.mark.usefixtures("no_retries")
async def test_a_failing_message_holds_up_only_its_key(account, form):
    await consume(account, *orders(30, 3, m4="fail"), left=9, **form)
    assert account.paid() == [n for n in range(30) if n < 4 or n % 3 != 1]
    assert [(each.id, each.behind) for each in account.status().stuck] == [("m4@account", 8)]
    outbox.drop(account.connect, "m4@account")
    await consume(account, **form)
    assert account.paid()[-8:] == list(range(7, 30, 3))


@pytest.mark.sampled(cases=1)
@pytest.mark.usefixtures("no_retries")
@pytest.mark.parametrize(
    "bad", [record(2, "fail", b""), record(2, key=b"", body=b"{")], ids=["fails", "garbage"]
)
async def test_one_without_a_key_holds_up_its_partition_and_no_other(account, bad):
    first = [bad if n == 2 else each for n, each in enumerate(mixed(8))]
    second = [record(n, key=b"", partition=1) for n in range(8, 12)]
    async with consuming(account, Reader(*first, *second), function=account.pay):
        await until(lambda: len(account.paid()) >= 6 and account.status().stuck)
        assert (sorted(account.paid()), account.status().stuck[0].behind) == ([0, 1, 8, 9, 10, 11], 5)
        outbox.drop(account.connect, "m2@account")
        await until(account.is_done)
    assert account.paid()[6:] == [3, 4, 5, 6, 7]


async def test_retries_starve_neither_each_other_nor_new_messages(account):
    """They have no backoff here, so some are always due."""
    failing = [record(n, "fail", b"f%d" % n) for n in range(3)]
    reader = Reader(*failing)
    async with consuming(account, reader, function=account.pay, reverses=False):
        await until(lambda: account.payloads.count([2, "fail"]) > 2)
        reader.pending += [record(n) for n in range(3, 9)]
        await until(lambda: account.paid() == list(range(3, 9)))


async def test_a_participant_that_is_down_changes_no_order_and_reverses_nothing(account, monkeypatch):
    port, attempts, deliver = free_port(), [], HttpCalls.deliver
    monkeypatch.setattr(
        HttpCalls, "deliver", lambda self, each: attempts.append(each.id) or deliver(self, each)
    )
    account.url = f"http://127.0.0.1:{port}"
    async with consuming(account, Reader(*orders(9, 9)), failures_max=1):
        await until(lambda: len(attempts) > 3)
        async with account.serve(port):
            await until(account.is_done)
    assert account.paid() == list(range(9))


@pytest.mark.slow
@pytest.mark.parametrize("fails", ["to connect", "to begin"])
async def test_an_outage_of_a_participants_database_changes_no_order(account, fails):
    def connect():
        if len(account.payloads) != 3 or not errors:
            return opened()
        if fails == "to connect":
            raise errors.pop()
        errors.pop()
        return sqlite3.connect(":memory:")  # it has no tables

    opened, errors = account.connect, [OSError("connection refused")] * 6
    account.connect = connect
    async with account.serve():
        account.connect = opened
        await consume(account, *orders(9, 9), failures_max=1)
    assert (account.paid(), errors) == (list(range(9)), [])


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("status", [502, 504])
async def test_a_message_that_alone_gets_no_answer_is_stuck_and_holds_up_only_its_key(
    account, endpoints, status
):
    endpoints.answer = lambda request: (status if "m0@" in str(request.query) else 200, "")
    account.url = endpoints.url
    await consume(account, *orders(5, 4), left=2, failures_max=1)
    assert account.states() == ["waiting", "sent", "sent", "sent", "waiting"]
    assert [each.id for each in account.status().stuck] == ["m0@account"]
    [(check_back,)] = account.select("SELECT check_back FROM quorumlog_outbox WHERE id = 'm0@account'")
    assert check_back.startswith("#trace:partition=")


async def test_a_check_back_that_cannot_be_reached_holds_up_only_its_key(account):
    options = {"check_back": f"http://127.0.0.1:{free_port()}", "failures_max": 1}
    await consume(account, *orders(4, 4, m0="fail"), left=1, **options)
    assert account.states() == ["asking", "sent", "sent", "sent"]


async def test_failing_retries_leave_as_much_time_to_other_messages(account, monkeypatch):
    def pay(cursor, order):
        if order[1] == "fail":
            clock.now += 100
        account.pay(cursor, order)

    monkeypatch.setattr(partitions, "time", clock := SimpleNamespace(now=0, monotonic=lambda: clock.now))
    reader = Reader(record(0, "fail"), record(1, "fail", b"", partition=1))
    async with consuming(account, reader, function=pay, reverses=False):
        await until(lambda: len(account.payloads) >= 3)
        reader.pending += [record(n, key=b"bob") for n in range(2, 30)]
        await until(lambda: len(account.paid()) == 28)
        retried = len(account.payloads)
        assert retried <= 28 + 3
        clock.now += 100
        await until(lambda: len(account.payloads) > retried)


@pytest.mark.slow
async def test_a_key_that_is_in_several_partitions_keeps_its_order_and_theirs(account):
    random = Random(1)
    records = [record(n, key=b"k%d" % random.randrange(4), partition=random.randrange(3)) for n in range(40)]
    await consume(account, *records, function=account.pay)
    for part in (lambda n: records[n].key, lambda n: records[n].partition):
        assert sorted(account.paid(), key=part) == sorted(range(40), key=part)


@pytest.mark.slow
async def test_rows_without_a_partition_keep_their_place(account, form):
    records = mixed(30)
    for start in range(0, 30, 5):
        await store(account, *records[start : start + 5], concurrency=1 if start % 10 else 8)
    await consume(account, **form)
    assert account.paid() == list(range(30))


@pytest.mark.usefixtures("no_retries")
async def test_a_row_without_a_partition_or_a_key_holds_up_nothing(account):
    await store(account, record(0, "fail", b""), record(1, key=b""), concurrency=8)
    await consume(account, record(2, key=b""), left=1, function=account.pay)
    assert account.paid() == [1, 2]


@pytest.mark.usefixtures("no_retries")
async def test_it_passes_many_rows_of_others_and_of_a_stuck_key(account, monkeypatch):
    monkeypatch.setattr(partitions, "SCANNED_ROWS_MAX", 8)
    monkeypatch.setattr(partitions, "PAGE_ROWS", 4)
    await store(account, *orders(20, m0="fail"))
    for number in range(20, 24):
        account.store(["kafka://other"] * 20, state="sent", is_open=0, due_unix_ms=1 << 50)
        await store(account, record(number, key=b"z%d" % -number))
    await consume(account, left=20, function=account.pay)
    assert account.paid() == [20, 21, 22, 23]


@pytest.mark.usefixtures("no_retries")
async def test_a_key_that_an_operator_unblocks_does_not_wait_for_the_sweep(account, monkeypatch):
    await consume(account, record(0, "fail"), record(1), record(2, key=b"bob"), left=2, function=account.pay)
    await store(account, record(3))
    outbox.drop(account.connect, "m0@account")
    monkeypatch.setattr(Scanner, "scan", find_nothing)  # as in a large table
    await consume(account, record(4, key=b"bob"), function=account.pay)
    assert account.paid() == [2, 1, 3, 4]


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["the rows", "the position"])
async def test_the_order_outlasts_a_clean_up(account, loss):
    records = mixed(40)
    await consume(account, *records[:20], function=account.pay)
    if loss == "the rows":
        account.execute("DELETE FROM quorumlog_outbox")  # SQLite then uses their numbers again
    else:
        account.execute("UPDATE dtm_barrier SET created_unix_s = 0")
        forget(account.connect)
    await store(account, *records[20:])
    account.execute("UPDATE quorumlog_outbox SET due_unix_ms = 100 - number WHERE is_open = 1")
    await consume(account, function=account.pay)
    assert account.paid() == list(range(40))


# --- messages that other settings could not read ------------------------------------------------------------


def from_queue(*records, id_header=""):
    reader = Reader(*records)
    reader.identify = RabbitMqReader("amqp://queue/", "rabbitmq://orders", 1, id_header).identify
    return reader


async def run(account, reader, waiting, **options):
    async with consuming(account, reader, **options):
        await until(lambda: not reader.pending and account.status().waiting == waiting)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("concurrency", [1, 8])
@pytest.mark.parametrize(("wrong", "right"), [("", "id"), ("di", "id"), ("id", "")])
async def test_a_corrected_id_header_delivers_each_message_once(account, wrong, right, concurrency):
    def message(number):
        body, own = json.dumps([number, "pay"]).encode(), b"m\xff%d" % number
        return Record(b"" if right else own, b"k", body, {"type": "order"} | ({"id": own} if right else {}))

    def pay(cursor, order, received):
        seen[received.id[:2], *received.headers] += 1
        account.pay(cursor, order)

    seen, options = Counter(), {"function": pay, "concurrency": concurrency}
    await run(account, from_queue(*map(message, [0, 1, 0, 2]), id_header=wrong), 4, **options)
    await run(account, from_queue(message(1), message(3), id_header=right), 0, **options)
    assert (account.paid(), seen) == ([0, 1, 2, 3], {("m\udcff", "type"): 4})
    assert account.states() == ["sent"] * 4


@pytest.mark.slow
async def test_messages_that_were_skipped_as_unreadable_run_in_their_order(account, monkeypatch):
    monkeypatch.setattr(scanner, "PAGE_ROWS", 2)  # it finds them in the order of their keys
    unreadable = [record(n, key=b"k%d" % (9 - n), id=b"", headers={"id": f"m{n}"}) for n in range(8)]
    await run(account, from_queue(*unreadable, record(8)), 8)
    monkeypatch.setattr(Scanner, "find_oldest", find_nothing)
    await run(account, from_queue(id_header="id"), 0)
    assert account.paid() == [8, *range(8)]


async def test_a_participant_gets_what_had_too_many_headers_for_a_function(account):
    large = record(1, key=b"", headers={"large": "x" * 70_000})
    await run(account, Reader(large, record(2)), 2, function=account.pay)
    await run(account, Reader(record(3)), 3, function=account.pay)
    await run(account, Reader(large), 0)
    assert account.paid() == [1, 2, 3]


async def test_a_consumer_reads_only_its_own_messages_again(account):
    message = record(1, id=b"", headers={"id": "m1"})
    await run(account, from_queue(message), 1, topic="refunds")
    await run(account, from_queue(record(2, key=b"bob", headers={"id": "m2"}), id_header="id"), 1)
    assert account.paid() == [2]

"""`transact` in both clients, on etcd and on our server. tests/process/test_bank.py adds faults."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from contextvars import Context
from dataclasses import dataclass
from random import Random

import pytest

from kvstore.client import (
    AckReport,
    AckWish,
    Client,
    NothingWritten,
    OutcomeUnknown,
    PolicyUnmet,
    Put,
    RequestRefused,
    SyncClient,
    TransactionConflict,
    Txn,
)
from kvstore.client.connection import Deadline


@pytest.fixture
async def client(endpoint):
    async with Client(endpoint, timeout_s=60) as opened:
        yield opened


@pytest.fixture
def blocking(endpoint):
    with SyncClient(endpoint, timeout_s=60) as opened:
        yield opened


def values(kvs, prefix):
    return {kv.key.decode().removeprefix(prefix): kv.value.decode() for kv in kvs}


def test_it_sees_its_own_writes_and_commits_them_in_one_revision(blocking, key):
    blocking.txn(Txn().then(*(Put(key + name, "old") for name in "bcd")))

    def change(tx):
        assert threading.current_thread() is threading.main_thread()
        tx.put(key + "a", "first")
        tx.delete(key + "a")
        tx.put(key + "a", "new")
        tx.put(key + "c", "new")
        tx.delete(key + "d")
        assert tx.get(key + "a").value == b"new" and tx.get(key + "d") is None
        assert blocking.get(key + "a") is None
        return list(values(tx.get_prefix(key), key).items())

    expected = [("a", "new"), ("b", "old"), ("c", "new")]
    assert blocking.transact(change) == expected
    a, _, c = found = blocking.get_prefix(key)
    assert values(found, key) == dict(expected) and a.mod_revision == c.mod_revision and a.version == 1


READS = {"get": lambda tx, key: tx.get(key + "/a"), "list": lambda tx, key: tx.get_prefix(key + "/")}
CHANGES = {
    "update": (True, lambda client, key: client.put(key + "/a", "new")),
    "delete": (True, lambda client, key: client.delete(key + "/a")),
    "create": (False, lambda client, key: client.put(key + "/a", "new")),
    "neighbour": (True, lambda client, key: client.put(key + "0", "new")),
}


@pytest.mark.sampled(cases=7)
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("change", CHANGES)
def test_it_runs_again_if_and_only_if_what_it_read_has_changed(blocking, key, read, change):
    exists, interfere = CHANGES[change]
    blocking.txn(Txn().then(Put(key + "/z"), *([Put(key + "/a", "old")] if exists else [])))
    seen = []

    def function(tx):
        seen.append(READS[read](tx, key))
        if len(seen) == 1:
            interfere(blocking, key)
        tx.put(key + "-runs", str(len(seen)))
        return len(seen)

    runs = blocking.transact(function)
    assert runs == len(seen) == (1 if change == "neighbour" else 2)
    written = blocking.get(key + "-runs")
    assert (written.value, written.version) == (b"%d" % runs, 1)


def test_a_reader_sees_one_revision_of_any_number_of_keys(blocking, key):
    for hundred in range(2):
        blocking.txn(Txn().then(*(Put(f"{key}/{hundred}{n:02}", "old") for n in range(100))))

    def read(tx):
        tx.get(key)
        blocking.txn(Txn().then(Put(key + "/000", "new"), Put(key + "/new", "new")))
        blocking.delete(key + "/001")
        return tx.get(key + "/000").value, tx.get(key + "/new"), [kv.value for kv in tx.get_prefix(key)]

    assert blocking.transact(read) == (b"old", None, [b"old"] * 200)


async def test_concurrent_first_reads_agree_on_a_revision(client, key, monkeypatch):
    await client.txn(Txn().then(Put(key + "a", "old"), Put(key + "b", "old")))
    read, has_changed = client.range, asyncio.Event()

    async def overtaken(name, **options):
        if name.endswith(b"b"):
            await has_changed.wait()
        found = await read(name, **options)
        if not has_changed.is_set():
            await client.txn(Txn().then(Put(key + "a", "new"), Put(key + "b", "new")))
            has_changed.set()
        return found

    monkeypatch.setattr(client, "range", overtaken)
    found = await client.transact(lambda tx: asyncio.gather(tx.get(key + "a"), tx.get(key + "b")))
    assert [kv.value for kv in found] == [b"old", b"old"]


async def test_a_member_that_is_behind_does_not_change_what_it_sees(client, key, monkeypatch):
    await client.put(key + "a", "old")
    read, stale = client.range, await client.range(key + "a")
    await client.put(key + "a", "new")

    async def behind(name, *, serializable=False, **options):
        return stale if serializable else await read(name, **options)

    async def function(tx):
        await tx.get(key)
        return (await tx.get(key + "a")).value

    monkeypatch.setattr(client, "range", behind)
    assert await client.transact(function) == b"new"


@pytest.mark.parametrize("handling", ["none", "swallow", "replace"])
def test_it_runs_again_after_a_compaction_whatever_it_does_with_the_error(history_endpoint, key, handling):
    runs = []

    def function(tx):
        runs.append(tx.get(key))
        if len(runs) == 1:
            client.compact(client.put(key + "a", "there").header.revision)
        try:
            return tx.get(key + "a").value
        except RequestRefused:
            if handling == "none":
                raise
            tx.put(key + "wrong")
            return None if handling == "swallow" else 1 / 0

    with SyncClient(history_endpoint, timeout_s=60) as client:
        assert client.transact(function) == b"there" and client.get(key + "wrong") is None


@dataclass(frozen=True)
class Frozen(Exception):
    pass


@pytest.mark.parametrize("error", [Frozen, StopIteration, KeyboardInterrupt])
def test_an_exception_writes_nothing(blocking, key, error):
    def fail(tx):
        tx.put(key, "written")
        raise error

    with pytest.raises(error):
        blocking.transact(fail)
    assert blocking.get(key) is None


@pytest.mark.sampled(cases=1)
def test_threads_lose_no_update(blocking, key):
    def increment(tx):
        count = int(kv.value) + 1 if (kv := tx.get(key)) else 1
        tx.put(key, str(count))
        return count

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(blocking.transact, [increment] * 20)) == list(range(1, 21))


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("change", ["update", "delete", "create"])
async def test_conflicts_end_at_the_timeout_and_name_a_key(client, key, monkeypatch, read, change):
    exists, interfere = CHANGES[change]
    runs, deadline = [], Deadline(60)
    await client.put(key + "/z")

    async def as_another_task(write):
        await asyncio.create_task(write, context=Context())

    async def function(tx):
        monkeypatch.undo()
        await as_another_task(client.put(key + "/a") if exists else client.delete(key + "/a"))
        await tx.get(key + "/z")
        runs.append(await READS[read](tx, key))
        await as_another_task(interfere(client, key))
        tx.put(key, "own")
        if len(runs) == 5:
            deadline._end_s = 0

    monkeypatch.setattr(client._calls, "deadline", lambda _: deadline)
    with pytest.raises(TransactionConflict, match=r"nothing was written: for 60 s.*runs: 5") as raised:
        await client.transact(function)
    assert repr(f"{key}/a".encode()) in str(raised.value)
    assert raised.value.retryable and await client.get(key) is None


DIRECT_WRITES = {
    "put": lambda client, key: client.put(key),
    "txn": lambda client, key: client.txn(Txn().then(Txn().then(Put(key)))),
    "nested": lambda client, key: client.transact(lambda tx: tx.put(key)),
}


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("write", DIRECT_WRITES)
def test_a_function_that_conflicts_with_itself_is_stopped(blocking, key, read, write):
    def function(tx):
        READS[read](tx, key)
        DIRECT_WRITES[write](blocking, key + "/a")
        tx.put(key)

    with pytest.raises(RuntimeError, match=r"conflicts with itself.*/a'.*have taken effect \(runs: 3\)"):
        blocking.transact(function)
    assert blocking.get(key + "/a").version == 3 and blocking.get(key) is None


async def test_the_tasks_of_a_function_belong_to_it(client, key):
    async def function(tx):
        await tx.get(key)
        await asyncio.gather(client.put(key, "direct"))
        tx.put(key, "own")

    with pytest.raises(RuntimeError, match="conflicts with itself"):
        await client.transact(function)


def test_other_threads_and_harmless_direct_writes_do_not_stop_it(blocking, key):
    runs = []

    def function(tx):
        blocking.put(key, "before the read")
        runs.append(tx.get(key))
        blocking.put(key + "/unread")
        blocking.delete(key + "/absent")
        tx.get(key + "/absent")
        if len(runs) < 5:
            pool.submit(blocking.put, key).result()
        tx.put(key, "own")

    with ThreadPoolExecutor(1) as pool:
        blocking.transact(function)
    assert len(runs) == 5


NAMES = "abcdef"


@pytest.mark.parametrize("seed", range(3))
def test_a_limited_listing_is_the_start_of_a_sorted_dict(blocking, key, seed):
    random = Random(seed)
    model = dict.fromkeys(random.sample(NAMES, 4), "old")
    blocking.txn(Txn().then(*(Put(key + name, value) for name, value in model.items())))

    def function(tx):
        for _ in range(30):
            name, limit = random.choice(NAMES), random.choice([None, *range(1, 8)])
            if random.random() < 0.5:
                tx.delete(key + name)
                model.pop(name, None)
            else:
                tx.put(key + name, "new")
                model[name] = "new"
            found = tx.get_prefix(key, limit=limit)
            assert list(values(found, key).items()) == sorted(model.items())[:limit]

    blocking.transact(function)
    assert values(blocking.get_prefix(key), key) == model


@pytest.mark.sampled(cases=6)
@pytest.mark.parametrize(
    ("limit", "change", "name", "is_conflict"),
    [
        *((2, "put", name, True) for name in ("a", "b", "c", "d")),
        *((2, "put", name, False) for name in ("d\0", "e", "f")),
        (2, "delete", "d", True),
        (2, "delete", "f", False),
        (3, "put", "g", False),
        (4, "put", "g", True),
    ],
)
def test_a_limited_listing_conflicts_up_to_its_last_key(blocking, key, limit, change, name, is_conflict):
    blocking.txn(Txn().then(*(Put(f"{key}/{each}") for each in "bdf")))
    runs = []

    def function(tx):
        runs.append(tx.get_prefix(key + "/", limit=limit))
        if len(runs) == 1:
            getattr(blocking, change)(f"{key}/{name}")
        tx.put(key)

    blocking.transact(function)
    assert len(runs) == 1 + is_conflict


def test_workers_take_each_job_of_a_long_queue_once(blocking, key):
    for start in 0, 100:
        blocking.txn(Txn().then(*(Put(f"{key}/{n:03}", str(n)) for n in range(start, start + 70))))

    def take(tx):
        jobs = tx.get_prefix(key + "/", limit=5)
        for job in jobs:
            tx.delete(job.key)
        return [int(job.value) for job in jobs]

    with ThreadPoolExecutor(3) as pool:
        taken = [job for jobs in pool.map(blocking.transact, [take] * 30) for job in jobs]
    assert sorted(taken) == [*range(70), *range(100, 170)]


TOO_LARGE = {
    "limit=N.*reads 130 keys and prefixes, and writes 1 keys": lambda tx, key: tx.get_prefix(key),
    "writes 129 keys": lambda tx, key: [tx.delete(f"{key}/{n}") for n in range(128)],
    "in 1,6": lambda tx, key: tx.put(key + "/large", bytes(1_600_000)),
    "in 5,0": lambda tx, key: tx.put(key + "/large", bytes(5_000_000)),
}


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("message", TOO_LARGE)
def test_a_transaction_beyond_the_limits_says_so(blocking, key, message):
    for numbers in range(100), range(100, 129):
        blocking.txn(Txn().then(*(Put(f"{key}/{n}") for n in numbers)))
    with pytest.raises(RequestRefused, match=f"does not fit into one txn.*{message}.*--max-txn-ops"):
        blocking.transact(lambda tx: (TOO_LARGE[message](tx, key), tx.put(key)))
    assert blocking.get(key) is None


def test_a_transaction_at_the_limits_commits(blocking, key):
    blocking.txn(Txn().then(*(Put(f"{key}/{n}") for n in range(127))))
    blocking.transact(lambda tx: [tx.put(key), *(tx.delete(kv.key) for kv in tx.get_prefix(key + "/"))])
    assert values(blocking.get_prefix(key), key) == {"": ""}


def test_puts_take_a_lease_or_a_ttl(blocking, key):
    lease = blocking.lease_grant(600)
    blocking.transact(lambda tx: (tx.put(key + "a", lease=lease), tx.put(key + "b", ttl_s=900)))
    assert [blocking.lease_status(kv.lease).ttl_s for kv in blocking.get_prefix(key)] == [600, 900]


async def test_misuse_is_refused_and_writes_nothing(client, blocking, key):
    async def put(tx):
        tx.put(key)

    async def generator(tx):
        yield tx.put(key)

    with pytest.raises(TypeError, match="needs a plain function"):
        blocking.transact(put)
    with pytest.raises(TypeError, match="needs an async function"):
        await client.transact(lambda tx: tx.put(key))
    with pytest.raises(TypeError, match="value must be str or bytes, not int"):
        blocking.transact(lambda tx: tx.put(key, 7))
    for limit in 0, -1, True, 1.0:
        with pytest.raises(ValueError, match="limit must be at least 1"):
            blocking.transact(lambda tx, limit=limit: tx.get_prefix(key, limit=limit))
    for method in "put", "delete":
        with pytest.raises(RuntimeError, match="read_only=True"):
            blocking.transact(lambda tx, method=method: getattr(tx, method)(key), read_only=True)
    with pytest.raises(ValueError, match="waits for no acknowledgements"):
        blocking.transact(lambda _: None, read_only=True, ack=AckWish(replicas=1))
    with pytest.raises(TypeError, match="generator function"):
        blocking.transact(lambda tx: (yield tx.put(key)))
    with pytest.raises(TypeError, match="generator function"):
        await client.transact(generator)
    ended = blocking.transact(lambda tx: tx)
    for method in ended.get, ended.get_prefix, ended.put, ended.delete:
        with pytest.raises(RuntimeError, match="has ended"):
            method(key)
    assert await client.get(key) is None


async def test_without_a_policy_a_reader_sends_only_its_reads(client, key, monkeypatch):
    monkeypatch.setattr(client._calls, "write", None)
    assert await client.transact(lambda tx: tx.get(key)) is None


async def test_etcd_cannot_confirm_the_acknowledgements_of_a_reader(etcd, key):
    async with Client(etcd, timeout_s=60) as client:
        with pytest.raises(NothingWritten, match="reports no acknowledgements"):
            await client.transact(lambda tx: tx.get(key), ack=AckWish(replicas=1))


def executed(kind, succeeded):
    error = kind("ack policy unmet", code="ABORTED", ack=AckReport("no", 0, 1, "sync"))
    error.succeeded = succeeded
    return error


@pytest.mark.parametrize(
    ("error", "is_repeated"),
    [
        (OutcomeUnknown("no answer", code="UNAVAILABLE"), False),
        (executed(PolicyUnmet, True), False),
        (executed(NothingWritten, True), False),
        (executed(NothingWritten, False), True),
    ],
)
async def test_only_a_failed_comparison_is_a_conflict(ours, key, monkeypatch, error, is_repeated):
    runs = []

    async def function(tx):
        runs.append(tx.put(key))
        return "result"

    async def fail_once(*_, **__):
        monkeypatch.undo()
        raise error

    async with Client(ours, timeout_s=60) as client:
        monkeypatch.setattr(client, "txn", fail_once)
        with nullcontext() if is_repeated else pytest.raises(type(error)):
            await client.transact(function)
    assert len(runs) == 1 + is_repeated
    assert not isinstance(error, PolicyUnmet) or error.result == "result"

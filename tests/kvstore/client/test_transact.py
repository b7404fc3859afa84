"""`transact` in both clients, on etcd and on our server. tests/process/test_bank.py adds faults."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass

import pytest

from kvstore.client import (
    AckReport,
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


async def test_conflicts_end_at_the_timeout(client, key, monkeypatch):
    runs, deadline = [], Deadline(60)
    monkeypatch.setattr(client._calls, "deadline", lambda timeout_s: Deadline(60) if timeout_s else deadline)

    async def function(tx):
        runs.append(await tx.get(key))
        await client.put(key, "other", timeout_s=60)
        tx.put(key, "own")
        if len(runs) == 3:
            deadline._end_s = 0

    with pytest.raises(TransactionConflict, match=r"nothing was written: for 60 s.*runs: 3") as raised:
        await client.transact(function)
    assert raised.value.retryable and (await client.get(key, timeout_s=60)).value == b"other"


TOO_LARGE = {
    "reads 130 keys and prefixes, and writes 1 keys": lambda tx, key: tx.get_prefix(key),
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

    with pytest.raises(TypeError, match="needs a plain function"):
        blocking.transact(put)
    with pytest.raises(TypeError, match="needs an async function"):
        await client.transact(lambda tx: tx.put(key))
    with pytest.raises(TypeError, match="value must be str or bytes, not int"):
        blocking.transact(lambda tx: tx.put(key, 7))
    ended = blocking.transact(lambda tx: tx)
    for method in ended.get, ended.get_prefix, ended.put, ended.delete:
        with pytest.raises(RuntimeError, match="has ended"):
            method(key)
    assert await client.get(key) is None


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

"""Undo, on etcd and on our server."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.client import (
    AckReport,
    Client,
    Delete,
    NothingWritten,
    PermissionDenied,
    Put,
    RequestRefused,
    SyncClient,
    Txn,
    Unavailable,
    UndoConflict,
    UndoIncomplete,
    changes,
    prefix_range,
)
from kvstore.key_ranges import RESERVED_PREFIX
from kvstore.server import ApiSettings
from tests.support.cluster.cluster import LocalCluster
from tests.support.kvstore.replicas import LocalServer
from tests.support.users import APP_PASSWORD, ROOT_PASSWORD, etcdctl, require_login

PATIENT = {"timeout_s": 60, "connect_timeout_s": 60}


@pytest.fixture
async def client(history_endpoint: str) -> AsyncIterator[Client]:
    async with Client(history_endpoint, **PATIENT) as opened:
        yield opened


async def contents(client: Client, prefix: str) -> dict[str, bytes]:
    return {kv.key.decode().removeprefix(prefix): kv.value for kv in await client.get_prefix(prefix)}


async def filled_and_deleted(client: Client, prefix: str, count: int, value: bytes = b"v") -> int:
    """Return the revision of the delete."""
    step = 1 if len(value) > 1000 else 8
    for start in range(0, count, step):
        puts = (Put(f"{prefix}{number:03}", value) for number in range(start, min(count, start + step)))
        await client.txn(Txn().then(*puts))
    return (await client.delete_prefix(prefix)).header.revision


def before_write(client: Client, number: int, action: Callable[[], Awaitable[object]]) -> None:
    """Run `action` just before the client sends its txn with this number, counted from 1."""
    send, numbers = client.txn, iter(range(1, 1000))

    async def txn(request: Txn, **options):
        if request.is_write and next(numbers) == number:
            await action()
        return await send(request, **options)

    client.txn = txn


NAMES = st.sampled_from([b"a", b"a\0", b"ab", b"b", b"c", b"\xff"])
VALUES = st.binary(max_size=2)


@pytest.mark.slow
@pytest.mark.parametrize("is_narrowed", [pytest.param(True, marks=pytest.mark.slow), False])
def test_any_write_and_its_undo_leave_the_same_keys_and_values(
    history_endpoint: str, key: str, is_narrowed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not is_narrowed:
        monkeypatch.setattr(changes, "NARROWING_S_MAX", 0)
    prefix = key.encode()

    def state() -> list[tuple]:
        return [(kv.key, kv.value, kv.lease) for kv in client.get_prefix(prefix)]

    def puts(pairs: dict[bytes, tuple[bytes, bool]]) -> list[Put]:
        return [Put(prefix + name, value, lease * is_leased) for name, (value, is_leased) in pairs.items()]

    pairs = st.dictionaries(NAMES, st.tuples(VALUES, st.booleans()))

    @given(pairs, pairs, st.lists(st.tuples(NAMES, NAMES), max_size=2))
    def check(first: dict, written: dict, deleted: list) -> None:
        client.delete_prefix(prefix)
        start = client.txn(Txn().then(*puts(first))).header.revision
        before = state()
        spans = [(min(span), max(span) + b"\0") for span in deleted]
        written = {name: put for name, put in written.items() if not any(a <= name < b for a, b in spans)}
        write = Txn().then(*puts(written), *(Delete(prefix + low, prefix + end) for low, end in spans))
        revision, after = client.txn(write).header.revision, state()
        if revision == start:
            return
        undone = client.undo(revision, prefix=prefix)
        assert state() == before
        assert undone.txns == (after != before)
        if undone.txns:
            client.undo(undone.revision, prefix=prefix)
            assert state() == after

    with SyncClient(history_endpoint, **PATIENT) as client:
        lease = client.lease_grant(3600)
        check()
        client.lease_revoke(lease)


async def test_a_key_that_has_changed_since_is_never_overwritten(client: Client, key: str) -> None:
    await client.txn(Txn().then(*(Put(key + name, "old") for name in "abcd")))
    write = Txn().then(Put(key + "a", "new"), Put(key + "b", "new"), Delete(key + "c"), Delete(key + "d"))
    revision = (await client.txn(write.then(Put(key + "e", "new")))).header.revision
    await client.txn(Txn().then(Put(key + "a", "newer"), Delete(key + "b"), Put(key + "c", "later")))
    later = await contents(client, key)
    with pytest.raises(UndoConflict, match="3 keys have changed") as conflict:
        await client.undo(revision)
    assert conflict.value.result.changed.keys == [(key + name).encode() for name in "abc"]
    planned = await client.undo(revision, skip_changed=True, dry_run=True)
    assert (planned.restored.count, planned.deleted.count, planned.txns) == (1, 1, 0)
    assert await contents(client, key) == later
    done = await client.undo(revision, skip_changed=True)
    assert (done.restored, done.deleted, done.changed.count) == (planned.restored, planned.deleted, 3)
    assert await contents(client, key) == {"a": b"newer", "c": b"later", "d": b"old"}


@pytest.mark.parametrize("skip_changed", [False, True])
async def test_nor_is_one_that_changes_after_the_check(client: Client, key: str, skip_changed: bool) -> None:
    revision = await filled_and_deleted(client, key, 2)
    before_write(client, 1, lambda: client.put(key + "001", "raced"))
    if skip_changed:
        assert (await client.undo(revision, skip_changed=True)).changed.count == 1
    else:
        with pytest.raises(UndoConflict):
            await client.undo(revision)
    assert await contents(client, key) == {"001": b"raced"} | ({"000": b"v"} if skip_changed else {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "size", "txns"), [(128, 1, 1), (129, 1, 2), (3, 500_000, 1), (4, 500_000, 2)]
)
async def test_it_is_atomic_if_it_fits(client: Client, key: str, count: int, size: int, txns: int) -> None:
    revision = await filled_and_deleted(client, key, count, b"v" * size)
    done = await client.undo(revision)
    assert (done.restored.count, done.txns, done.revision) == (count, txns, revision + txns)
    assert list((await contents(client, key)).values()) == [b"v" * size] * count


async def test_a_revision_that_is_too_large_for_a_watch(
    client: Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "NARROWING_BYTES_MAX", 200)
    monkeypatch.setattr(changes, "NARROWING_S_MAX", 60)
    assert (await client.undo(await filled_and_deleted(client, key, 20))).restored.count == 20


async def test_a_conflict_on_a_later_page_prevents_every_write(client: Client, key: str) -> None:
    revision = await filled_and_deleted(client, key, 300)
    await client.put(key + "299", "later")
    with pytest.raises(UndoConflict):
        await client.undo(revision)
    assert await contents(client, key) == {"299": b"later"}


@pytest.mark.slow
async def test_a_second_run_finishes_the_job(client: Client, key: str) -> None:
    async def fail() -> None:
        raise Unavailable("no leader", code="UNAVAILABLE", is_write=True)

    revision = await filled_and_deleted(client, key, 300)
    before_write(client, 2, fail)
    with pytest.raises(UndoIncomplete, match="at least 128 keys were undone") as stopped:
        await client.undo(revision)
    assert stopped.value.applied != "no"
    told = []
    done = await client.undo(revision, progress=lambda *progress: told.append(progress))
    assert (done.already_undone.count, done.restored.count) == (128, 172)
    assert told[-2:] == [("writing", 128, 172), ("writing", 172, 172)]
    assert len(await contents(client, key)) == 300


async def test_a_txn_that_lost_a_race_and_missed_the_ack_policy_is_not_counted(
    client: Client, key: str
) -> None:
    async def unmet(request: Txn, **options):
        text = f"unmet (revision {(await send(request, **options)).header.revision})"
        raise NothingWritten(text, code="UNAVAILABLE", ack=AckReport("no", 1, 2, "sync"))

    revision = await filled_and_deleted(client, key, 1)
    send, client.txn = client.txn, unmet
    before_write(client, 1, lambda: client.put(key + "000", "raced"))
    done = await client.undo(revision, skip_changed=True)
    assert (done.undone, done.changed.count) == (0, 1)


@pytest.mark.slow
async def test_a_server_with_lower_limits_gets_smaller_txns(tmp_path: Path) -> None:
    server = LocalServer(str(tmp_path), ApiSettings(max_txn_ops=8))
    try:
        async with Client(f"127.0.0.1:{server.port}", **PATIENT) as client:
            done = await client.undo(await filled_and_deleted(client, "k", 30))
            assert (done.restored.count, done.txns, len(await contents(client, "k"))) == (30, 4, 30)
    finally:
        server.stop()


@pytest.mark.parametrize("ends_after_the_check", [False, True])
async def test_a_key_whose_lease_has_ended_is_reported(
    client: Client, key: str, ends_after_the_check: bool
) -> None:
    lease = await client.lease_grant(3600)
    await client.txn(Txn().then(Put(key + "leased", lease=lease), Put(key + "plain")))
    revision = (await client.delete_prefix(key)).header.revision
    if ends_after_the_check:
        before_write(client, 1, lambda: client.lease_revoke(lease))
    else:
        await client.lease_revoke(lease)
    assert (await client.undo(revision)).lease_ended.keys == [f"{key}leased".encode()]
    assert await contents(client, key) == {"plain": b""}


async def test_undo_to_takes_nothing_from_a_holder(client: Client, key: str) -> None:
    old, session = await client.lease_grant(600), await client.lease_grant(600)
    service, released = f"services/{key}", f"{key}released/{session:x}"
    first = Txn().then(Put(key, "good"), Put(service, lease=old), Put(released, lease=session))
    good = (await client.txn(first)).header.revision
    await client.lease_revoke(old)
    async with client.lock(key + "lock", ttl_s=600) as lock, client.lease(600) as lease:
        held = {service: session, f"{key}etcd/{session:x}": session, key + "worker": lease.id}
        puts = (Put(name, lease=lease_id) for name, lease_id in held.items())
        await client.txn(Txn().then(*puts, Delete(released), Put(key, "bad"), Put(key + "ttl", ttl_s=600)))
        done = await client.undo_to(good, prefix="")
        assert set(done.held.keys) == {lock.key, *map(str.encode, [*held, released])}
        assert (done.restored.keys, done.deleted.keys) == ([key.encode()], [f"{key}ttl".encode()])
        assert (done.detached.count, done.detached.keys) == (1, done.deleted.keys)
        assert await client.get(lock.key) and not await client.get(released)
    await client.lease_revoke(session)


async def test_undo_to_restores_an_ordinary_key_that_a_holder_has_overwritten(
    client: Client, key: str
) -> None:
    ended = await client.lease_grant(600)
    async with client.lease(600) as earlier, client.lease(600) as lease:
        leases = {"permanent": 0, "ttl": await client.lease_grant(600), "ended": ended, "held": earlier.id}
        good = await client.txn(Txn().then(*(Put(key + name, "good", each) for name, each in leases.items())))
        await client.txn(Txn().then(*(Put(key + name, "bad", lease.id) for name in leases)))
        await client.lease_revoke(ended)
        done = await client.undo_to(good.header.revision, prefix=key)
        assert done.restored.keys == done.detached.keys == [f"{key}permanent".encode(), f"{key}ttl".encode()]
        assert done.held.keys == [f"{key}ended".encode(), f"{key}held".encode()]
    assert await contents(client, key) == {"permanent": b"good", "ttl": b"good"}


async def test_undo_to_gives_a_holder_its_deleted_key_back(client: Client, key: str) -> None:
    async with client.lock(key, ttl_s=600) as lock:
        await client.delete_prefix(key)
        assert (await client.undo_to(lock.token, prefix=key)).restored.keys == [lock.key]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("is_moved", [False, True])
async def test_an_expired_key_does_not_block_undo_to(client: Client, key: str, is_moved: bool) -> None:
    lease = await client.lease_grant(600)
    first = Txn().then(Put(key, "good"), Put(key + "token", lease=lease), Put(key + "draft", lease=lease))
    good = (await client.txn(first)).header.revision
    await client.txn(Txn().then(*[Delete(key + "draft")] * is_moved, Put(key, "bad"), Put(key + "post")))
    await client.lease_revoke(lease)
    if is_moved:
        with pytest.raises(UndoConflict) as conflict:
            await client.undo_to(good, prefix=key)
        assert conflict.value.result.lease_ended.keys == [f"{key}draft".encode()]
    assert (await client.undo_to(good, prefix=key, skip_changed=is_moved)).lease_ended.count == 2
    assert await contents(client, key) == {"": b"good"}


async def test_the_coordinators_records_are_spared(client: Client, key: str) -> None:
    record = RESERVED_PREFIX + key.encode()
    revision = (await client.txn(Txn().then(Put(record), Put(key)), repair=True)).header.revision
    with pytest.raises(UndoConflict, match="coordinator's records"):
        await client.undo(revision)
    with pytest.raises(UndoConflict, match="coordinator's records"):
        await client.undo_to(revision - 1, record)
    assert (await client.undo_to(revision - 1, prefix="", dry_run=True)).reserved.keys == [record]
    done = await client.undo(revision, skip_changed=True)
    assert (done.reserved.keys, done.deleted.keys) == ([record], [key.encode()])
    assert (await client.delete(record, repair=True)).deleted == 1


async def test_revisions_that_cannot_be_undone(client: Client, key: str) -> None:
    revision = (await client.put(key)).header.revision
    with pytest.raises(RequestRefused, match=f"the newest is {revision}"):
        await client.undo(revision + 1)
    await client.compact(revision)
    with pytest.raises(RequestRefused, match="only a backup"):
        await client.undo(revision)
    for target, text in ((revision - 1, "only a backup"), (revision + 1, "the newest is")):
        with pytest.raises(RequestRefused, match=text):
            await client.undo_to(target, key)
    for selection in ({}, {"key": ""}, {"key": key, "prefix": key}):
        with pytest.raises(ValueError, match="either a key or a prefix"):
            await client.undo_to(revision, **selection)
    assert (await client.undo(1)).undone == 0
    with pytest.raises(ValueError, match="at least 1"):
        await client.undo(0)
    with pytest.raises(TypeError, match="must be int"):
        await client.undo(str(revision))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["etcd", "quorumlog"])
def test_a_user_who_may_read_only_some_ranges(tmp_path: Path, kind: str) -> None:
    with LocalCluster(tmp_path, kind=kind, size=1) as cluster:
        cluster.start()
        asyncio.run(cluster.wait_healthy())
        endpoint = cluster.endpoints[0]
        require_login(endpoint)
        for grant in (("readwrite", "one"), ("--prefix", "read", "app/a"), ("--prefix", "read", "shown/")):
            etcdctl(endpoint, "role", "grant-permission", "app", *grant)
        with (
            SyncClient(endpoint, user="root", password=ROOT_PASSWORD, **PATIENT) as root,
            SyncClient(endpoint, user="app", password=APP_PASSWORD, **PATIENT) as app,
        ):
            root.txn(Txn().then(Put("app/a"), Put("app/b"), Put("one"), Put("secret")))
            revision = root.delete(*prefix_range("")).header.revision
            shown = root.txn(Txn().then(Put("shown/k"), Put("app/c"))).header.revision
            hidden = root.put("secret2").header.revision
            assert [each.kind for each in app.history("app/a")] == ["PUT", "DELETE"]
            assert list(app.history_prefix("app/never")) == []
            for denied in (lambda: list(app.history("secret")), lambda: app.undo(revision, prefix="s")):
                with pytest.raises(PermissionDenied):
                    denied()
            with pytest.raises(PermissionDenied):
                app.undo(shown, skip_changed=True)
            root.txn(Txn().then(*(Put(f"app/many/{number}") for number in range(128))))
            paged = root.txn(
                Txn().then(Delete(*prefix_range("app/many/")), Delete("shown/k"))
            ).header.revision
            for dry_run in (True, False):
                with pytest.raises(PermissionDenied):
                    app.undo(paged, skip_changed=True, dry_run=dry_run)
            assert root.get_prefix("app/many/").count == 0
            for partly_hidden in (hidden, revision):
                if kind == "etcd":  # it does not say whether that is all
                    assert app.undo(partly_hidden, dry_run=True).is_restricted
                    continue
                with pytest.raises(UndoConflict, match="keys that this user cannot read"):
                    app.undo(partly_hidden)
            app.put("app/own", ttl_s=3600)
            own = app.delete("app/own").header.revision
            assert app.undo(own).undone == 1
            assert app.undo_to(own, prefix="app/").deleted.keys == [b"app/own"]
            with pytest.raises(PermissionDenied):
                app.undo_to(revision - 1, prefix="")
            done = app.undo(revision, skip_changed=True)
            assert done.is_restricted and done.restored.keys == [b"app/a", b"app/b", b"one"]
            done = root.undo(revision)
            assert not done.is_restricted and done.restored.keys == [b"secret"]
            assert root.get("app/c")


async def test_rewrites_with_a_ttl_can_be_undone(client: Client, key: str) -> None:
    await client.put(key, "first", ttl_s=3600)
    first = await client.get(key)
    puts = [await client.put(key, str(ttl_s), ttl_s=ttl_s) for ttl_s in (3600, 7200)]
    for put in reversed(puts):
        await client.undo(put.header.revision)
    now = await client.get(key)
    assert (now.value, now.lease) == (first.value, first.lease)


@pytest.mark.slow
async def test_a_large_undo_can_be_taken_back(client: Client, key: str) -> None:
    done = await client.undo(await filled_and_deleted(client, key, 130))
    back = await client.undo_to(done.first_revision - 1, prefix=key)
    assert (back.deleted.count, back.txns, await contents(client, key)) == (130, 2, {})


async def test_scattered_changes_are_read_in_runs(client: Client, key: str) -> None:
    async def put_every(step: int) -> int:
        puts = (Put(f"{key}{number:03}") for number in range(0, 100, step))
        return (await client.txn(Txn().then(*puts))).header.revision

    runs = changes.changed_keys(
        client._history_reader(None), prefix_range(key), await put_every(1), await put_every(2)
    )
    assert [len(run) async for run in runs] == [50]


@pytest.mark.slow
async def test_it_gives_up_on_a_key_that_is_rewritten_without_end(client: Client, key: str) -> None:
    async def rewrite_first(request: Txn, **options):
        await client.put(key, "same")
        return await send(request, **options)

    revision = (await client.put(key, "same")).header.revision
    send, client.txn = client.txn, rewrite_first
    with pytest.raises(Unavailable, match="nothing was applied"):
        await client.undo(revision)

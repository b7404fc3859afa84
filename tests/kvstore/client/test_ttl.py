"""Puts with a TTL, on etcd and on our server: which leases they grant, renew and revoke."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from kvstore.client import Client, Compare, OutcomeUnknown, Put, RequestRefused, Txn, Unavailable
from kvstore.client import connection as wire
from tests.support.cluster.cluster import LocalCluster
from tests.support.users import APP_PASSWORD, etcdctl, require_login

TTL_S = 3600


@pytest.fixture
async def client(endpoint: str) -> AsyncIterator[Client]:
    async with Client(endpoint, timeout_s=60) as opened:
        yield opened


@pytest.fixture
async def new_leases(client: Client):
    """Returns the leases that were granted during the test, and still exist."""

    async def find() -> set[int]:
        return set(await client.lease_list()) - before

    before = set(await client.lease_list())
    return find


@pytest.fixture
def renewed(client: Client) -> list[int]:
    async def recording(method, request, *rest):
        if method is wire.LEASE_KEEP_ALIVE:
            found.append(request.ID)
        return await read(method, request, *rest)

    found, read, client._calls.read = [], client._calls.read, recording
    return found


async def put(client: Client, key: str, value: str = "v", ttl_s: int = TTL_S) -> int:
    """Return the lease that the key gets."""
    await client.put(key, value, ttl_s=ttl_s)
    return (await client.get(key)).lease


async def test_rewrites_by_any_client_alternate_between_two_leases(
    client, endpoint, key, new_leases, renewed
) -> None:
    async with Client(endpoint, timeout_s=60) as other:
        first, second = await put(other, key), await put(other, key)
    assert [await put(client, key) for _ in range(3)] == renewed == [first, second, first]
    assert await new_leases() == {first, second} and first != second
    status = await client.lease_status(first, keys=True)
    assert (status.ttl_s, status.keys) == (TTL_S, (key.encode(),))


async def test_concurrent_rewrites_share_the_two_leases(client, key, new_leases) -> None:
    await put(client, key)
    for _ in range(3):
        await asyncio.gather(*(put(client, key) for _ in range(5)))
    assert len(await new_leases()) == 2


async def test_a_program_may_revoke_the_lease_of_the_previous_value(client, key, new_leases) -> None:
    await put(client, key)
    revoked = []
    for value in (b"a", b"b", b"c"):
        done = await client.put(key, value, ttl_s=TTL_S, prev_kv=True)
        await client.lease_revoke(done.prev_kv.lease)
        revoked.append(done.prev_kv.lease)
        found = await client.get(key)
        assert found.value == value and await new_leases() == {found.lease}
        assert found.lease not in revoked, "a delayed copy of a revoke would delete the key"


async def test_a_lease_that_was_granted_again_with_a_shorter_ttl_is_not_reused(client, key) -> None:
    lease = await put(client, key)
    await put(client, key)
    await client.lease_revoke(lease)
    await client.lease_grant(TTL_S // 2, lease_id=lease)  # as the import of an edited export does
    assert (await client.lease_status(await put(client, key))).ttl_s == TTL_S


@pytest.mark.parametrize("ttl_s", [TTL_S, 600])
async def test_a_rewrite_can_be_undone(history_endpoint: str, key: str, ttl_s: int) -> None:
    async with Client(history_endpoint, timeout_s=60) as client:
        lease = await put(client, key, "old")
        assert (await client.lease_status(await put(client, key, "new", ttl_s))).ttl_s == ttl_s
        await client.undo((await client.get(key)).mod_revision)
        found = await client.get(key)
        assert (found.value, found.lease) == (b"old", lease)


async def test_the_leases_of_others_are_neither_renewed_nor_revoked(client, key, renewed) -> None:
    granted = await client.lease_grant(TTL_S)
    await client.put(key, lease=granted)
    shared = await put(client, key)
    await client.put(key + "other", lease=shared)
    await put(client, key)
    assert await put(client, key) not in (granted, shared)
    assert await client.get(key + "other") and await client.lease_status(granted) and not renewed


async def test_a_refused_put_leaves_no_lease_and_keeps_the_deadline(client, key, new_leases, renewed) -> None:
    with pytest.raises(RequestRefused, match="key not found"):
        await client.put(key, ttl_s=TTL_S, ignore_value=True)
    spare, lease = await put(client, key), await put(client, key)
    with pytest.raises(RequestRefused, match="too large"):
        await put(client, key, "v" * 1_600_000)
    for wrong in ({"ttl_s": 0}, {"ttl_s": 1.5}, {"lease": 1}, {"ignore_lease": True}, {"value": 1}):
        with pytest.raises((ValueError, TypeError), match=next(iter(wrong))):
            await client.put(key, **{"ttl_s": 99} | wrong)
    assert await new_leases() == {spare, lease} and lease not in renewed


@pytest.mark.parametrize("is_nested", [False, True])
async def test_only_the_executed_branch_of_a_txn_counts(client, key, new_leases, renewed, is_nested) -> None:
    async def execute(txn: Txn) -> None:
        await client.txn(Txn().then(Put(key + "plain"), txn) if is_nested else txn)

    create = Txn().when(Compare("VERSION", key, "=", 0)).then(Put(key, "first", ttl_s=TTL_S))
    await execute(create.otherwise(Put(key + "other", ttl_s=TTL_S)))
    lease = (await client.get(key)).lease
    assert await new_leases() == {lease}
    await execute(create)
    await execute(create.otherwise(Put(key, "second", ttl_s=TTL_S)))
    found = await client.get(key)
    assert found.value == b"second" and await new_leases() == {lease, found.lease} and lease not in renewed


async def test_a_failed_txn_keeps_the_spare_that_another_put_has_taken(client, endpoint, key) -> None:
    async def overtaken(*arguments):
        await put(other, key, "other")
        return await write(*arguments)

    await put(client, key)
    write, client._write_keys = client._write_keys, overtaken
    async with Client(endpoint, timeout_s=60) as other:
        txn = Txn().when(Compare("VERSION", key, "=", 1)).then(Put(key, "late", ttl_s=TTL_S))
        assert not (await client.txn(txn)).succeeded
    assert (await client.get(key)).value == b"other"


async def test_a_lease_that_ends_before_its_renewal_is_replaced(client, key) -> None:
    async def expiring(method, request, *rest):
        if method is wire.LEASE_KEEP_ALIVE:
            await client.lease_revoke(request.ID)
        return await read(method, request, *rest)

    read, client._calls.read = client._calls.read, expiring
    assert len({await put(client, key) for _ in range(3)}) == 3


async def test_a_late_put_blames_only_a_lease_that_the_caller_has_named(client, key, new_leases) -> None:
    async def late(*arguments):
        for lease in await new_leases() - {named}:
            await client.lease_revoke(lease)
        return await write(*arguments)

    named = await client.lease_grant(TTL_S)
    txn = Txn().then(Put(key, ttl_s=TTL_S), Put(key + "other", lease=named))
    write, client._write_keys = client._write_keys, late
    with pytest.raises(Unavailable, match="nothing was applied: the TTL ended") as caught:
        await put(client, key)
    assert isinstance(caught.value, RequestRefused) and caught.value.retryable
    with pytest.raises(Unavailable, match="the TTL ended"):
        await client.txn(txn)
    await client.lease_revoke(named)
    with pytest.raises(RequestRefused, match="lease not found"):
        await client.txn(txn)


async def test_a_put_with_an_unknown_outcome_keeps_its_lease(client, key) -> None:
    async def unanswered(*arguments):
        await write(*arguments)
        raise OutcomeUnknown("timed out", code="UNAVAILABLE", is_write=True)

    write, client._write_keys = client._write_keys, unanswered
    with pytest.raises(OutcomeUnknown):
        await put(client, key)
    assert not client._calls._soon and await client.get(key)


async def test_a_put_whose_lease_is_in_doubt_is_not_applied(client, key) -> None:
    async def grant(*_) -> None:
        raise OutcomeUnknown("timed out", code="UNAVAILABLE", is_write=True)

    client._calls.write = grant
    with pytest.raises(Unavailable, match="nothing was applied"):
        await put(client, key)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["etcd", "quorumlog"])
async def test_a_rewrite_needs_only_the_permission_to_write(tmp_path, kind: str) -> None:
    with LocalCluster(tmp_path, kind=kind, size=1) as cluster:
        cluster.start()
        await cluster.wait_healthy()
        endpoint = cluster.members[0].endpoint
        require_login(endpoint)
        etcdctl(endpoint, "role", "grant-permission", "app", "write", "inbox")
        async with Client(endpoint, user="app", password=APP_PASSWORD, timeout_s=60) as client:
            assert len({await put(client, "app/k") for _ in range(4)}) == 2
            for value in ("first", "second"):
                await client.put("inbox", value, ttl_s=TTL_S)
        assert etcdctl(endpoint, "get", "inbox") == "inbox\nsecond\n"

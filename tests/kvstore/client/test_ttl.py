"""Puts with a TTL, on etcd and on our server: which leases they grant and revoke."""

from collections.abc import AsyncIterator

import pytest

from kvstore.client import Client, Compare, OutcomeUnknown, Put, RequestRefused, Txn, Unavailable
from tests.support.cluster.cluster import LocalCluster, started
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


async def put(client: Client, key: str, value: str = "v", ttl_s: int = TTL_S) -> int:
    """Return the lease that the key gets."""
    await client.put(key, value, ttl_s=ttl_s)
    return (await client.get(key)).lease


async def test_the_lease_of_an_earlier_value_can_be_revoked_at_any_time(client, key, new_leases) -> None:
    earlier = [await put(client, key) for _ in range(4)]
    lease = await put(client, key, "latest")
    for each in earlier:
        await client.lease_revoke(each)
    assert (await client.get(key)).value == b"latest" and await new_leases() == {lease}


async def test_a_key_is_extended_and_changed_without_a_new_lease(client, key, new_leases) -> None:
    lease = await put(client, key)
    assert await client.lease_keep_alive(lease) == TTL_S
    await client.put(key, "changed", ignore_lease=True)
    found = await client.get(key)
    assert (found.value, found.lease) == (b"changed", lease) and await new_leases() == {lease}


@pytest.mark.parametrize("ttl_s", [TTL_S, 600])
async def test_a_rewrite_can_be_undone(history_endpoint: str, key: str, ttl_s: int) -> None:
    async with Client(history_endpoint, timeout_s=60) as client:
        lease = await put(client, key, "old")
        assert (await client.lease_status(await put(client, key, "new", ttl_s))).ttl_s == ttl_s
        await client.undo((await client.get(key)).mod_revision)
        found = await client.get(key)
        assert (found.value, found.lease) == (b"old", lease)


async def test_a_refused_put_leaves_no_lease(client, key, new_leases) -> None:
    with pytest.raises(RequestRefused, match="key not found"):
        await client.put(key, ttl_s=TTL_S, ignore_value=True)
    lease = await put(client, key)
    with pytest.raises(RequestRefused, match="too large"):
        await put(client, key, "v" * 1_600_000)
    for wrong in ({"ttl_s": 0}, {"ttl_s": 1.5}, {"lease": 1}, {"ignore_lease": True}, {"value": 1}):
        with pytest.raises((ValueError, TypeError), match=next(iter(wrong))):
            await client.put(key, **{"ttl_s": 99} | wrong)
    assert await new_leases() == {lease}


@pytest.mark.parametrize("is_nested", [False, True])
async def test_only_the_executed_branch_of_a_txn_counts(client, key, new_leases, is_nested) -> None:
    async def execute(txn: Txn) -> None:
        await client.txn(Txn().then(Put(key + "plain"), txn) if is_nested else txn)

    create = Txn().when(Compare("VERSION", key, "=", 0)).then(Put(key, "first", ttl_s=TTL_S))
    await execute(create.otherwise(Put(key + "other", ttl_s=TTL_S)))
    lease = (await client.get(key)).lease
    assert await new_leases() == {lease}
    await execute(create)
    await execute(create.otherwise(Put(key, "second", ttl_s=TTL_S)))
    found = await client.get(key)
    assert found.value == b"second" and await new_leases() == {lease, found.lease}


async def test_a_late_put_blames_only_a_lease_that_the_caller_has_named(client, key, new_leases) -> None:
    async def late(*arguments):
        for lease in await new_leases() - {named}:
            await client.lease_revoke(lease)
        return await write(*arguments)

    named = await client.lease_grant(TTL_S)
    txn = Txn().then(Put(key, ttl_s=TTL_S), Put(key + "other", lease=named))
    write, client._write_keys = client._write_keys, late
    with pytest.raises(Unavailable, match="nothing was applied: the TTL expired") as caught:
        await put(client, key)
    assert isinstance(caught.value, RequestRefused) and caught.value.retryable
    with pytest.raises(Unavailable, match="the TTL expired"):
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
    assert not client._calls._background_writes and await client.get(key)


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
        await started(cluster)
        endpoint = cluster.members[0].endpoint
        require_login(endpoint)
        etcdctl(endpoint, "role", "grant-permission", "app", "write", "inbox")
        async with Client(endpoint, user="app", password=APP_PASSWORD, timeout_s=60) as client:
            for value in ("first", "second"):
                await client.put("inbox", value, ttl_s=TTL_S)
        assert etcdctl(endpoint, "get", "inbox") == "inbox\nsecond\n"

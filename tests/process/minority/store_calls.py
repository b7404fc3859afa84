"""The rows for the store's client and its commands. Each has its own client, so each meets the fault."""

import asyncio
from contextlib import aclosing
from unittest import mock

from kvstore.client import Client, Compare, Put, Range, SyncClient, Txn, prefix_range
from ngrpc.rpc import client as channels
from ngrpc.sockets.addresses import parse_target
from tests.process.minority.case import TIMEOUT_S, Case

TTL_S = 30
"""A row waits a third of this for a renewal. tests/sites/test_pauses.py has the default."""


async def connected(case: Case, endpoints=None, **options) -> Client:
    """Return a client that uses the faulty node."""
    client = Client(endpoints or case.endpoints, timeout_s=TIMEOUT_S, **options)
    await case.stack.enter_async_context(client)
    await client.put(case.name, "old")
    return client


async def healthy(case: Case) -> Client:
    """Return a client of the other nodes. It connects while all rows compete for the CPU."""
    client = Client(case.endpoints[1:], timeout_s=TIMEOUT_S, connect_timeout_s=TIMEOUT_S)
    return await case.stack.enter_async_context(client)


async def assert_written_once(case: Case) -> None:
    await case.recovery()
    found = await (await healthy(case)).get(case.name)
    assert (found.value, found.version) == (b"new", 2)


async def next_renewal(lock) -> None:
    expiry_s = lock._lease._expiry.when()
    while lock._lease._expiry.when() == expiry_s:  # noqa: ASYNC110
        await asyncio.sleep(0.1)


def returns(name, call):
    """Make a row of `call(client, key)`, which must return something true."""

    async def row(case: Case) -> None:
        client = await connected(case)
        await case.fault()
        assert await call(client, case.name)

    row.__name__ = name
    return row


def prints(name, line, expected=""):
    """Make a row of a command, in which KEY is a key with the value "old", and LEASE a lease."""

    async def row(case: Case) -> None:
        lease_id = await (await connected(case)).lease_grant(600)
        values = {"KEY": case.name, "LEASE": f"{lease_id:x}", "FILE": str(case.folder / "backup")}
        await case.fault()
        assert expected in await case.command(*[values.get(word, word) for word in line.split()])

    row.__name__ = f"command_{name}"
    return row


async def put(case: Case) -> None:
    client = await connected(case)
    await case.fault()
    assert (await client.put(case.name, "new", prev_kv=True)).prev_kv.value == b"old"
    await assert_written_once(case)


async def large_put(case: Case) -> None:
    client = await connected(case)
    await case.fault()
    assert (await client.put(case.name, bytes(100_000), prev_kv=True)).prev_kv.value == b"old"


async def first_call_of_a_blocking_client(case: Case) -> None:
    def main() -> None:
        with SyncClient(case.endpoints, timeout_s=TIMEOUT_S, user="app", password="unused") as client:
            client.put(case.name, "new")

    await connected(case)
    await case.fault()
    await asyncio.to_thread(main)
    await assert_written_once(case)


async def txn(case: Case) -> None:
    client = await connected(case)
    await case.fault()
    swap = Txn().when(Compare("VALUE", case.name, "=", "old")).then(Put(case.name, "new"))
    assert (await client.txn(swap)).succeeded
    await assert_written_once(case)


async def delete(case: Case) -> None:
    client = await connected(case)
    await case.fault()
    assert (await client.delete(case.name)).deleted == 1


async def pages(case: Case) -> None:
    client = await connected(case)
    for number in 2, 3:  # the client reads one page ahead
        await client.put(f"{case.name}/{number}")
    found = client.range_pages(*prefix_range(case.name), page_keys=1)
    await anext(found)
    await case.fault()
    assert len([page async for page in found]) == 2


async def watch(case: Case) -> None:
    client, writer = await connected(case), await healthy(case)
    async with aclosing(client.watch(case.name, start_revision=2)) as events:
        await anext(events)
        await case.fault()
        for value in b"1", b"2":
            await writer.put(case.name, value)
            assert (await anext(events)).kv.value == value


async def new_watch(case: Case) -> None:
    client, writer = await connected(case), await healthy(case)
    await case.fault()
    revision = (await writer.put(case.name, "new")).header.revision
    async with aclosing(client.watch(case.name, start_revision=revision)) as events:
        assert (await anext(events)).kv.value == b"new"


async def lease_grant(case: Case) -> None:
    client, ttl_s = await connected(case), 4711
    await case.fault()
    granted = await client.lease_grant(ttl_s)
    await case.recovery()
    leases = [await client.lease_status(each) for each in await client.lease_list()]
    assert [each.id for each in leases if each and each.ttl_s == ttl_s] == [granted]


async def lease_keep_alive(case: Case) -> None:
    client = await connected(case)
    lease_id = await client.lease_grant(600)
    await case.fault()
    assert await client.lease_keep_alive(lease_id) == 600


async def lease_revoke(case: Case) -> None:
    client = await connected(case)
    lease_id = await client.lease_grant(600)
    await case.fault()
    await client.lease_revoke(lease_id)
    assert await client.lease_status(lease_id) is None


async def election(case: Case) -> None:
    client = await connected(case)
    await case.fault()
    async with client.elect(case.name, "me", ttl_s=TTL_S) as elected:
        assert [kv.create_revision for kv in await client.get_prefix(f"{case.name}/")] == [elected.token]


async def held_lock(case: Case, **options) -> None:
    async with (await connected(case, **options)).lock(case.name, ttl_s=TTL_S) as lock:
        await case.fault()
        await next_renewal(lock)
        await case.recovery()
        assert lock.is_held


async def held_lock_with_a_password(case: Case) -> None:
    await held_lock(case, user="app", password="unused")


async def lock_handover(case: Case) -> None:
    holder, waiter = await connected(case), await connected(case)

    async def take() -> int:
        async with waiter.lock(case.name, ttl_s=600) as second:
            return second.token

    async with holder.lock(case.name, ttl_s=600) as first:
        taking = asyncio.create_task(take())
        while len(await holder.get_prefix(f"{case.name}/")) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await case.fault()
    assert await taking > first.token


async def registration(case: Case) -> None:
    client = await connected(case)
    await case.fault()
    async with client.service_register("pay", "127.0.0.1:1", ttl_s=TTL_S):
        assert len(await client.service_resolve("pay")) == 1


async def one_name_for_all_nodes(case: Case) -> None:
    async def resolve(endpoint):
        is_shared = endpoint.host == "members.test"
        return [*map(parse_target, case.endpoints)] if is_shared else [endpoint]

    case.stack.enter_context(mock.patch.object(channels, "resolve_endpoint", resolve))
    client = await connected(case, "members.test:1", connect_timeout_s=TTL_S / 3)
    async with client.lock(case.name, ttl_s=TTL_S) as lock:
        await case.fault()
        await client.put(case.name, "new")
        await next_renewal(lock)
    await assert_written_once(case)


async def command_put(case: Case) -> None:
    await connected(case)
    await case.fault()
    await case.command("put", case.name, "new")
    await assert_written_once(case)


async def backup(client: Client, _: str) -> list[bytes]:
    return [chunk async for chunk in client.snapshot()]


ROWS = [
    put,
    large_put,
    first_call_of_a_blocking_client,
    txn,
    delete,
    pages,
    watch,
    new_watch,
    lease_grant,
    lease_keep_alive,
    lease_revoke,
    election,
    held_lock,
    held_lock_with_a_password,
    lock_handover,
    registration,
    one_name_for_all_nodes,
    returns("get", Client.get),
    returns("serializable_range", lambda client, key: client.range(key, serializable=True)),
    returns("read_txn", lambda client, key: client.txn(Txn().then(Range(key)))),
    returns("lease_list", lambda client, _: client.lease_list()),
    returns("member_list", lambda client, _: client.member_list()),
    returns("compact", lambda client, _: client.compact(2)),
    returns("sessions_enabled", lambda client, _: client.sessions_enabled()),
    returns("backup", backup),
    command_put,
    prints("get", "get KEY", "old"),
    prints("lock", "lock KEY -- echo held", "held"),
    prints("lease_revoke", "lease revoke LEASE", "revoked"),
    prints("snapshot_save", "snapshot save FILE", "SHA-256"),
]

"""Leases in states that are sent to another member, and in backups."""

import asyncio
from pathlib import Path

import pytest

from kvstore.errors import LEASE_EXISTS, ApiError
from kvstore.mvcc.keys import FORMAT, FORMAT_WITH_LEASES, META_LEASE_CLOCK
from kvstore.pb.command_pb2 import LeaseCommand, LeaseGrant, LeaseTime
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store import Store
from tests.kvstore.snapshots.backups import restored, taken
from tests.kvstore.transfer import install
from tests.support.kvstore.helpers import fill

GRANT = LeaseCommand(grant=LeaseGrant(id=7, ttl_s=60))


def has_lease(store: Store) -> bool:
    """Whether a state has all of the lease: its time, the clock, its key; and knows it when applying."""
    lease = store.leases.get(7)
    [again] = fill(store, GRANT)
    return (
        lease is not None
        and (lease.ttl_s, store.leases.clock_ms) == (60, 500)
        and asyncio.run(store.leased_keys(7)) == [b"a"]
        and isinstance(again, ApiError)
        and again.message == LEASE_EXISTS.message
    )


@pytest.fixture
def sender(tmp_path: Path) -> Store:
    store = Store(str(tmp_path / "sender"))
    fill(store, GRANT, PutRequest(key=b"a", lease=7), LeaseCommand(time=LeaseTime(to_ms=500)))
    return store


def test_another_member_gets_them(sender: Store, tmp_path: Path) -> None:
    async def send(receiver: Store) -> None:
        install(receiver, sender)

    receiver = Store(str(tmp_path / "receiver"))
    fill(receiver, LeaseCommand(grant=LeaseGrant(id=8, ttl_s=9)))
    asyncio.run(send(receiver))
    assert has_lease(receiver) and receiver.leases.get(8) is None
    receiver.close()
    sender.close()


def test_a_backup_has_them(sender: Store, tmp_path: Path) -> None:
    data = asyncio.run(taken(sender))
    base = restored(data, tmp_path / "new")
    new = Store(str(tmp_path / "new"), base=base)
    assert has_lease(new)
    new.close()
    sender.close()


def test_releases_without_leases_refuse_only_backups_that_have_some(sender: Store) -> None:
    """They know no backup of the later format."""
    assert int.from_bytes(asyncio.run(taken(sender))[12:16]) == FORMAT_WITH_LEASES
    fill(sender, LeaseCommand(revoke=7))
    data = asyncio.run(taken(sender))
    assert int.from_bytes(data[12:16]) == FORMAT
    assert META_LEASE_CLOCK not in data, "they would take it, and could not send it to another member"
    sender.close()

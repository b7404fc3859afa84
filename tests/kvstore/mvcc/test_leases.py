"""Leases in the state: what each command does, and what belongs to a lease."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import (
    INVALID_COMMAND,
    LEASE_EXISTS,
    LEASE_NOT_FOUND,
    LEASE_TTL_TOO_LARGE,
    ApiError,
    Fault,
)
from kvstore.mvcc import deletes
from kvstore.mvcc.deletes import LARGE_DELETE_KEYS, SLICE_KEYS_MAX
from kvstore.mvcc.keys import META_LEASE_CLOCK, META_LEASED, META_NUMBER, lease_meta
from kvstore.mvcc.leases import ADVANCE_MS_MAX, STALE_ENTRIES_MAX, TTL_S_MAX, Lease, LeaseTable
from kvstore.pb.command_pb2 import LeaseCommand, LeaseGrant, Leases, LeaseTime
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from kvstore.results import Renewed
from kvstore.store import Store
from tests.kvstore.transfer import data_records
from tests.support.kvstore.helpers import (
    DELETE_ALL,
    Batches,
    ask,
    everything,
    fill,
    filled,
    stored_keys,
    sweep_all,
    written_revision,
)


def grant(lease_id: int, ttl_s: int = 10) -> LeaseCommand:
    return LeaseCommand(grant=LeaseGrant(id=lease_id, ttl_s=ttl_s))


def renew(*ids: int) -> LeaseCommand:
    return LeaseCommand(renew=Leases(ids=ids))


def expire(*ids: int) -> LeaseCommand:
    return LeaseCommand(expire=Leases(ids=ids))


def do(store: Store, request: Any) -> Any:
    [result] = fill(store, request)
    return result


def passes(store: Store, ms: int) -> None:
    """Advance the lease clock."""
    end_ms = store.leases.clock_ms + ms
    while (now_ms := store.leases.clock_ms) < end_ms:
        to_ms = min(now_ms + ADVANCE_MS_MAX, end_ms)
        do(store, LeaseCommand(time=LeaseTime(from_ms=now_ms, to_ms=to_ms)))
        assert store.leases.clock_ms == to_ms


def keys(store: Store, lease_id: int) -> list[bytes]:
    return asyncio.run(store.leased_keys(lease_id))


def living(store: Store) -> list[bytes]:
    return [kv.key for kv in asyncio.run(ask(store, everything())).kvs]


def leased_records(store: Store) -> int:
    return sum(1 for _ in store._db.iterator(prefix=META_LEASED))


def is_fault(result: Any, fault: Fault) -> bool:
    return isinstance(result, ApiError) and result.message == fault.message


def test_a_lease_takes_its_keys_along_in_one_revision(store: Store) -> None:
    fill(
        store,
        grant(7),
        *(PutRequest(key=key, lease=7) for key in (b"b", b"a", b"\xff")),
        PutRequest(key=b"c"),
    )
    assert keys(store, 7) == [b"a", b"b", b"\xff"]
    before = store.revision
    assert do(store, LeaseCommand(revoke=7)) == before + 1 == store.revision
    assert living(store) == [b"c"]
    assert not store.leases and not leased_records(store)
    assert is_fault(do(store, LeaseCommand(revoke=7)), LEASE_NOT_FOUND)


def test_granting_and_renewing_changes_no_revision(store: Store) -> None:
    assert fill(store, grant(7), renew(7, 8), LeaseCommand(revoke=7)) == [1, Renewed(1, (10, 0)), 1]


@pytest.mark.parametrize(
    ("command", "fault"),
    [
        (grant(7), LEASE_EXISTS),
        (grant(0), LEASE_NOT_FOUND),
        (grant(8, 0), LEASE_TTL_TOO_LARGE),
        (grant(8, TTL_S_MAX + 1), LEASE_TTL_TOO_LARGE),
        (LeaseCommand(), INVALID_COMMAND),
    ],
)
def test_refused(store: Store, command: LeaseCommand, fault: Fault) -> None:
    do(store, grant(7))
    assert is_fault(do(store, command), fault)
    assert store.leases.ids() == [7]


OTHER = PutRequest(key=b"a", lease=8)
PLAIN = PutRequest(key=b"a")
DELETE = DeleteRangeRequest(key=b"a")
IGNORING = PutRequest(key=b"a", value=b"2", ignore_lease=True)


def as_txn(request: Any) -> TxnRequest:
    if isinstance(request, PutRequest):
        return TxnRequest(success=[RequestOp(request_put=request)])
    return TxnRequest(success=[RequestOp(request_delete_range=request)])


@pytest.mark.parametrize("wrap", [lambda request: request, as_txn], ids=["alone", "in a txn"])
@pytest.mark.parametrize(
    ("request_", "of_7", "of_8"),
    [(OTHER, [], [b"a"]), (PLAIN, [], []), (DELETE, [], []), (IGNORING, [b"a"], [])],
    ids=["another lease", "a plain put", "a delete", "ignore_lease"],
)
def test_a_key_leaves_its_lease(
    store: Store, request_: Any, of_7: list[bytes], of_8: list[bytes], wrap: Any
) -> None:
    fill(store, grant(7), grant(8), PutRequest(key=b"a", lease=7))
    do(store, wrap(request_))
    assert (keys(store, 7), keys(store, 8)) == (of_7, of_8)
    assert leased_records(store) == len(of_7 + of_8), "nothing is left over"


def test_a_put_needs_its_lease(store: Store) -> None:
    put = PutRequest(key=b"a", lease=7)
    for request in (put, as_txn(put)):
        assert is_fault(do(store, request), LEASE_NOT_FOUND)
    fill(store, grant(7), LeaseCommand(revoke=7))
    assert is_fault(do(store, put), LEASE_NOT_FOUND)
    assert store.revision == 1


def test_keys_of_a_large_delete_do_not_come_back_or_go_twice(store: Store) -> None:
    """Their entries in the lease's index are removed later, and must be ignored until then."""
    filled(store, 1000)
    fill(
        store, grant(7), PutRequest(key=b"k000001", lease=7), PutRequest(key=b"k000002", lease=7), DELETE_ALL
    )
    fill(store, PutRequest(key=b"k000002", value=b"new"))
    assert keys(store, 7) == []
    sweep_all(store)
    do(store, LeaseCommand(revoke=7))
    assert living(store) == [b"k000002"] and not leased_records(store)


def test_records_that_are_left_over_make_no_difference_between_members(store: Store, tmp_path: Path) -> None:
    """One member removes what is deleted before the key is back, the other one later."""
    other = Store(str(tmp_path / "other"))
    for member in (store, other):
        filled(member, 1000)
        fill(member, grant(7), PutRequest(key=b"k000001", lease=7), DELETE_ALL)
        if member is other:
            sweep_all(member)
        fill(member, PutRequest(key=b"k000001", value=b"new"))
        sweep_all(member)
    assert leased_records(store) != leased_records(other)
    assert asyncio.run(store.hash_all()) == asyncio.run(other.hash_all())
    do(other, grant(8))
    assert asyncio.run(store.hash_all()) != asyncio.run(other.hash_all()), "leases count"
    other.close()


def test_many_keys_are_deleted_in_slices_and_seen_at_once(store: Store) -> None:
    count = LARGE_DELETE_KEYS + 1
    fill(store, grant(7), *(PutRequest(key=b"%04d" % i, lease=7 * (i % 2)) for i in range(2 * count)))
    before = store.revision
    store._db = batches = Batches(store._db)
    assert do(store, LeaseCommand(revoke=7)) == store.revision == before + 1
    assert len(living(store)) == count
    sweep_all(store)
    assert batches.sizes[0] == 3, "the range tombstone, the lease and the position"
    assert max(batches.sizes) <= 2 * SLICE_KEYS_MAX + 1
    assert len(living(store)) == count == stored_keys(store) and not leased_records(store)


@pytest.mark.slow
async def test_no_member_shows_how_far_it_has_deleted_the_keys_of_a_lease(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next lease has the same id, and some of the same keys."""
    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", 2)
    monkeypatch.setattr(deletes, "SLICE_KEYS_MAX", 1)
    requests = [
        grant(7),
        *(PutRequest(key=b"%d" % i, lease=7 * (i != 3)) for i in range(8)),
        LeaseCommand(revoke=7),
        grant(7),
        *(PutRequest(key=b"%d" % i, lease=7) for i in (1, 2, 4, 5, 6)),
        PutRequest(key=b"5"),
        DeleteRangeRequest(key=b"6"),
        LeaseCommand(revoke=7),
        grant(7),
        PutRequest(key=b"2", lease=7),
        PutRequest(key=b"8", lease=7),
        DeleteRangeRequest(key=b"3", range_end=b"5"),
    ]
    stores = quick, slow, slower, grouped = [Store(str(tmp_path / f"{number}")) for number in range(4)]

    async def shown(store: Store) -> Any:
        reads = [everything(revision=revision) for revision in range(9, store.revision + 1)]
        return await store.hash_all(), [await ask(store, read) for read in reads]

    for request in requests:
        do(quick, request)
        sweep_all(quick)
        do(slower, request)
        do(slow, request)
        if slow._range_tombstones:
            slow.sweep_slice()
        assert await shown(slower) == await shown(slow) == await shown(quick)
    fill(grouped, *requests)
    while grouped._range_tombstones:
        assert await shown(grouped) == await shown(quick)
        grouped.sweep_slice()
    expected = data_records(quick)
    for store in stores:
        sweep_all(store)
        assert data_records(store) == expected
        assert await store.leased_keys(7) == [b"2", b"8"] and leased_records(store) == 2
        store.close()


def test_a_key_may_leave_the_next_lease_while_those_of_the_last_one_are_removed(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", 2)
    monkeypatch.setattr(deletes, "SLICE_KEYS_MAX", 1)
    fill(store, grant(7), *(PutRequest(key=key, lease=7) for key in (b"a", b"b", b"c")))
    fill(store, LeaseCommand(revoke=7), grant(7))
    while stored_keys(store) == 3:
        store.sweep_slice()
    for key in (b"a", b"c"):
        fill(store, PutRequest(key=key, lease=7), PutRequest(key=key))
    sweep_all(store)
    assert living(store) == [b"a", b"c"] and not leased_records(store)


def test_the_end_of_the_next_lease_waits_for_space_while_the_keys_of_the_last_one_are_removed(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", 2)
    monkeypatch.setattr(deletes, "SLICE_KEYS_MAX", 1)
    lease = [grant(7), *(PutRequest(key=key, lease=7) for key in (b"a", b"b", b"c")), LeaseCommand(revoke=7)]
    fill(store, *lease)
    while written_revision(store) < store.revision:
        store.sweep_slice()
    fill(store, *lease, PutRequest(key=b"a"))
    store.report_space(is_short=True)
    before = asyncio.run(store.hash_all())
    while len(store._range_tombstones) == 2:
        store.sweep_slice()
        assert asyncio.run(store.hash_all()) == before
    store.report_space(is_short=False)
    sweep_all(store)
    assert living(store) == [b"a"] and not leased_records(store)
    assert asyncio.run(store.hash_all()) == before


# -- time --------------------------------------------------------------------------------------------------


def test_a_lease_ends_after_its_time_and_not_before(store: Store) -> None:
    fill(store, grant(7, 2), PutRequest(key=b"a", lease=7))
    passes(store, 2000 + ADVANCE_MS_MAX - 1)
    assert store.leases.expired(9) == []
    do(store, expire(7))
    assert living(store) == [b"a"], "whoever says that its time is over, the log knows better"
    passes(store, 1)
    assert store.leases.expired(9) == [7]
    do(store, expire(7))
    assert living(store) == [] and store.leases.expired(9) == []


def test_a_renewal_comes_before_the_end_that_was_proposed(store: Store) -> None:
    fill(store, grant(7, 2), PutRequest(key=b"a", lease=7))
    passes(store, 5000)
    assert store.leases.expired(9) == [7]
    assert fill(store, renew(7), expire(7))[0] == Renewed(2, (2,))
    assert living(store) == [b"a"] and store.leases.expired(9) == []
    passes(store, 5000)
    assert store.leases.expired(9) == [7]


def test_each_of_them_ends_in_a_revision_of_its_own(store: Store) -> None:
    fill(store, *(grant(i, 1) for i in (1, 2, 3)), *(PutRequest(key=b"%d" % i, lease=i) for i in (1, 2)))
    passes(store, 5000)
    before = store.revision
    assert do(store, expire(*store.leases.expired(9), 99)) == before + 2


@pytest.mark.parametrize(
    ("from_ms", "to_ms"), [(0, 0), (1, 2), (0, ADVANCE_MS_MAX + 1), (5, 4), (0, 2**64 - 1)]
)
def test_the_clock_moves_only_on_from_what_it_shows(store: Store, from_ms: int, to_ms: int) -> None:
    do(store, LeaseCommand(time=LeaseTime(from_ms=from_ms, to_ms=to_ms)))
    assert store.leases.clock_ms == 0


def test_what_happens_to_leases_is_counted(store: Store) -> None:
    for lease_id, ttl_s in enumerate((1, 2, 3, 4, TTL_S_MAX), 1):
        do(store, grant(lease_id, ttl_s))
    do(store, renew(1, 2, 99))
    passes(store, 2 * ADVANCE_MS_MAX + 1000)
    do(store, expire(1, 5))
    do(store, LeaseCommand(revoke=2))
    counts = store.lease_counts
    assert (counts.granted, counts.renewed, counts.revoked, counts.expired) == (5, 2, 2, 1)
    assert counts.granted_by_ttl == [1, 1, 2, *[0] * 21, 1]


def test_leases_survive_a_restart(store: Store, tmp_path: Path) -> None:
    fill(store, grant(9, 30), grant(7, 20), grant(8, 10), PutRequest(key=b"a", lease=7))
    passes(store, 12_000)
    store.close()
    again = Store(store._path)
    assert again.leases.clock_ms == 12_000 and again.leases.ids() == [8, 7, 9]
    assert again.leases.expired(9) == [8] and keys(again, 7) == [b"a"]
    again.close()


def test_a_backlog_of_expired_leases_is_taken_from_both_ends() -> None:
    table = LeaseTable()
    for lease_id in range(1, 8):
        table.update(lease_meta(lease_id), Lease.started(lease_id, 0).packed())
    table.update(META_LEASE_CLOCK, META_NUMBER.pack(9000))
    assert [table.expired(count) for count in (1, 4, 9)] == [[1], [1, 2, 6, 7], [1, 2, 3, 4, 5, 6, 7]]


def test_revoked_leases_leave_no_memory_behind() -> None:
    table = LeaseTable()
    table.update(lease_meta(1), Lease.started(10, 0).packed())
    for lease_id in range(2, 5 * STALE_ENTRIES_MAX):
        table.update(lease_meta(lease_id), Lease.started(TTL_S_MAX, 0).packed())
        table.update(lease_meta(lease_id), None)
    assert len(table._expiries) <= STALE_ENTRIES_MAX + 2
    table.update(META_LEASE_CLOCK, META_NUMBER.pack(11_000))
    assert table.expired(9) == [1]

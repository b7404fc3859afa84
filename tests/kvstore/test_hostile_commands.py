"""Commands that any client may send and that every member must apply, again at each start.

A command that crashes one member in `apply` crashes all of them permanently, and one that exhausts the memory
of one member does so on all.
"""

from typing import Any

import pytest

from kvstore import store as store_module
from kvstore.auth.checked import Precondition, only_if, was_skipped
from kvstore.errors import INVALID_COMMAND, RESPONSE_TOO_LARGE, TOO_MANY_OPS, ApiError
from kvstore.mvcc import ranges
from kvstore.mvcc.deletes import LARGE_DELETE_KEYS
from kvstore.mvcc.ranges import SORT_RUN
from kvstore.mvcc.txn import PUTS_AT_ONCE
from kvstore.pb.command_pb2 import LeaseCommand
from kvstore.pb.rpc_pb2 import (
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from kvstore.store import Store
from kvstore.validation import TOTAL_OPS_FACTOR, check_txn
from raft import Command
from raft.runtime.state_machine import UnawaitedCommand
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.replicas import command_of

KEYS = [b"k%d" % i for i in range(10)]


def a_put(key: bytes = b"x", **options: Any) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key, **options))


def test_the_largest_limit_with_an_order_of_its_own(store: Store) -> None:
    """A larger value overflows in the standard library, which would crash every member, and again at each
    start."""
    for first in range(0, SORT_RUN + 1, 683):
        fill(store, *(PutRequest(key=b"k%06d" % i, value=b"v") for i in range(first, first + 683)))
    newest = RangeRequest(
        key=b"k",
        range_end=b"l",
        limit=2**63 - 1,
        sort_target=RangeRequest.MOD,
        sort_order=RangeRequest.DESCEND,
    )
    (result,) = fill(store, TxnRequest(success=[RequestOp(request_range=newest), a_put()]))
    assert isinstance(result, TxnResponse)
    assert len(result.responses[0].response_range.kvs) > SORT_RUN


def test_a_malformed_or_nested_checked_command_is_refused(store: Store) -> None:
    current = Precondition(store.auth.revision)
    valid = only_if(current, command_of(PutRequest(key=b"k")))
    for index, data in enumerate((valid[:1], valid[:-1], only_if(current, valid)), 1):
        (result,) = store.apply([Command(index, 1, data)], index)
        assert result.message == INVALID_COMMAND.message


def test_a_precondition_sees_exactly_the_live_keys_of_a_lease(store: Store) -> None:
    """A large delete leaves stale entries in the lease's index, which each member removes at its own pace."""
    own = only_if(Precondition(store.auth.revision, 7, b"a/", b"a0"), command_of(PutRequest(key=b"a/1")))
    foreign = [command_of(PutRequest(key=b"b/%d" % i, lease=7)) for i in range(LARGE_DELETE_KEYS + 1)]
    delete = command_of(DeleteRangeRequest(key=b"b/", range_end=b"b0"))
    log = [command_of(LeaseCommand(grant={"id": 7, "ttl_s": 60})), *foreign, own, delete, own]
    *_, before, _, after = store.apply([Command(i, 1, data) for i, data in enumerate(log, 1)], len(log))
    assert was_skipped(before) and after == store.revision


def nested(*widths: int, above: bytes = b"") -> TxnRequest:
    """Return nested txns with as many puts as the product of `widths`."""
    request = TxnRequest()
    for number in range(widths[0]):
        key = above + b"/%d" % number
        if len(widths) == 1:
            request.success.append(a_put(key))
        else:
            request.success.add().request_txn.CopyFrom(nested(*widths[1:], above=key))
    return request


@pytest.mark.slow
def test_a_txn_has_no_more_operations_than_a_member_can_bear() -> None:
    """By etcd's rule each child may have what its parent leaves over: 74,088 puts in 0.7 MB."""
    with pytest.raises(ApiError) as caught:
        check_txn(nested(42, 42, 42), 128)
    assert caught.value.message == TOO_MANY_OPS.message
    check_txn(nested(TOTAL_OPS_FACTOR - 1, 128 - TOTAL_OPS_FACTOR), 128)


def test_a_txn_of_many_puts_makes_pauses(store: Store) -> None:
    request = nested(10, 100)
    work, pauses = store.apply_sliced([Command(1, 1, command_of(request))], 1), 0
    while True:
        try:
            next(work)
            pauses += 1
        except StopIteration as stop:
            (result,) = stop.value
            break
    assert isinstance(result, TxnResponse) and pauses >= 1000 // PUTS_AT_ONCE


@pytest.mark.parametrize(
    "op",
    [
        lambda key: a_put(key, prev_kv=True),
        lambda key: a_put(key, ignore_value=True),
        lambda key: RequestOp(request_delete_range=DeleteRangeRequest(key=key, prev_kv=True)),
    ],
)
def test_old_values_count_for_the_size_of_an_answer(
    store: Store, op: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(store, *(PutRequest(key=key, value=bytes(100_000)) for key in KEYS))
    monkeypatch.setattr(ranges, "RESPONSE_BYTES_MAX", 500_000)
    before = store.revision
    (result,) = fill(store, TxnRequest(success=[op(key) for key in KEYS]))
    assert isinstance(result, ApiError) and result.message == RESPONSE_TOO_LARGE.message
    assert store.revision == before and store.get_nowait(KEYS[0]) is not None


def test_answers_that_nobody_waits_for_are_not_kept(store: Store) -> None:
    """Each answer is as large as what it reads, and every member would keep a hundred of them, again at each
    replay."""
    request = TxnRequest(success=[a_put(), RequestOp(request_range=RangeRequest(key=b"x"))])
    data = command_of(request)
    results = store.apply(
        [UnawaitedCommand(1, 1, data), Command(2, 1, data), UnawaitedCommand(3, 1, data)], 3
    )
    assert [type(result) for result in results] == [int, TxnResponse, int]
    assert store.revision == 4


def test_a_group_that_writes_large_values_again_is_written_in_parts(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The commands are small: with `ignore_value` the values come from the store."""
    fill(store, *(PutRequest(key=key, value=bytes(10_000)) for key in KEYS))
    monkeypatch.setattr(store_module, "GROUP_BYTES_MAX", 200_000)
    sizes: list[int] = []
    write = store.finish_write

    def noted() -> None:
        before = store.written_bytes
        write()
        sizes.append(store.written_bytes - before)

    monkeypatch.setattr(store, "finish_write", noted)
    fill(store, *[TxnRequest(success=[a_put(key, ignore_value=True) for key in KEYS])] * 20)
    assert sum(sizes) > 2_000_000 and max(sizes) < 600_000

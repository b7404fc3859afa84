"""The test cluster's verdict on the ends of leases, short pages, and writes applied despite an error."""

from contextlib import nullcontext

import pytest

from coordinator import RECORDS_PREFIX
from kvstore.checking.history import Compare, Delete, Kv, Operation, Put, PutResult, Range, RangeResult, Txn
from kvstore.client import AppliedWithFault, KeyValue, WatchEvent
from kvstore.pb import rpc_pb2
from quorumlog_cli.testing.recorder import Recorder
from quorumlog_cli.testing.verdict import Inconclusive, NotLinearizable, judge

A = Kv(b"a", b"x", 2, 2, 1)
B = Kv(b"b", b"x", 3, 3, 1)
SWAP = Txn((Compare(b"a", "value", b"x"),), (Put(b"a", b"y"),))


def put(key, revision, lease=0):
    return Put(key, b"x", lease=lease), "ok", revision, PutResult()


def applied(request, revision):
    return request, "ok", revision, None


def read(revision, *kvs):
    return Range(b"\0", b"\0"), "ok", revision, RangeResult(kvs)


def deleted(key, lease=0):
    return WatchEvent("DELETE", KeyValue(key, b"", 0, 0, 0, 0), KeyValue(key, b"x", 2, 2, 1, lease), False)


def check(steps, changes, live_leases=()):
    """Judge calls that ran one after another. The last one is the final read."""
    calls = [Operation(n, n, "", request, 2 * n, 2 * n + 1, *end) for n, (request, *end) in enumerate(steps)]
    judge(calls[:-1], calls[-1:], changes, live_leases)


def test_a_deletion_is_the_end_of_a_lease_only_if_the_lease_is_gone():
    steps, changes = [put(b"a", 2, 7), (Delete(b"a"), "fail"), read(3)], {3: [deleted(b"a", 7)]}
    check(steps, changes)
    with pytest.raises(Inconclusive, match="a refused write was applied"):
        check(steps, changes, live_leases={7})


@pytest.mark.parametrize(
    ("steps", "changes"),
    [
        ([put(b"b", 3, 8), read(4)], {4: [deleted(b"a", 7), deleted(b"b", 8)]}),
        ([put(b"b", 3, 7), read(5)], {4: [deleted(b"a", 7)], 5: [deleted(b"b", 7)]}),
        ([put(b"a", 4, 7), put(b"a", 5), read(5, Kv(b"a", b"x", 4, 5, 2))], {3: [deleted(b"a", 7)]}),
    ],
    ids=["two leases", "two ends", "used afterwards"],
)
def test_deletions_that_no_lease_explains(steps, changes):
    with pytest.raises(Inconclusive, match="not explained by any call"):
        check([put(b"a", 2, 7), *steps], changes)


def test_an_applied_write_made_its_revision_or_changed_nothing():
    new = Kv(b"a", b"y", 2, 3, 2)
    changes = {3: [WatchEvent("PUT", KeyValue(*new), None, False)]}
    check([put(b"a", 2), applied(SWAP, 3), applied(SWAP, 3), read(3, new)], changes)
    check([put(b"a", 2), (SWAP, "info"), read(3, new), applied(SWAP, 3), read(3, new)], changes)
    check([applied(SWAP, 1), put(b"a", 2), applied(Delete(b"b"), 2), read(2, A)], {})


@pytest.mark.parametrize("write", [SWAP, Delete(b"a"), Put(b"a", b"y", prev_kv=True)])
@pytest.mark.parametrize("rest", [[read(2, A)], [put(b"b", 3), read(3, A, B)]])
def test_the_loss_of_an_applied_write_is_found(write, rest):
    with pytest.raises(NotLinearizable):
        check([put(b"a", 2), applied(write, 3), *rest], {})


def test_an_applied_delete_may_have_spared_the_records_of_the_coordinator():
    record = A._replace(key=RECORDS_PREFIX.encode())
    with pytest.raises(Inconclusive, match="coordinator's records"):
        check([put(record.key, 2), applied(Delete(b"\0", b"\0"), 2), read(2, record)], {})


@pytest.mark.parametrize(
    ("text", "expected"), [("unmet (revision 3)", ("ok", 3, 0)), ("too large", ("info", 0, 1))]
)
async def test_an_applied_write_is_recorded_with_its_revision_or_as_an_omission(text, expected):
    async def send(method, message):
        raise AppliedWithFault(text, code="ABORTED", is_write=True)

    recorder = Recorder()
    with pytest.raises(AppliedWithFault):
        await recorder.record(send, None, rpc_pb2.DeleteRangeRequest(key=b"a"))
    [call] = recorder.operations()
    assert (call.outcome, call.revision, len(recorder.omissions)) == expected


@pytest.mark.parametrize(
    ("options", "kvs", "more", "is_valid"),
    [
        pytest.param({"limit": 2}, [A], True, True, id="short"),
        pytest.param({"limit": 2, "sort_order": "DESCEND"}, [B], True, True, id="short and sorted"),
        pytest.param({"limit": 2}, [A], False, False, id="short without more"),
        pytest.param({"limit": 2}, [B], True, False, id="skips a key"),
        pytest.param({"limit": 2}, [], True, False, id="empty"),
        pytest.param({"limit": 1}, [A, B], True, False, id="too long"),
        pytest.param({"sort_order": "DESCEND"}, [B], True, False, id="no limit"),
    ],
)
async def test_a_page_may_end_before_its_limit(options, kvs, more, is_valid):
    async def send(method, message):
        return rpc_pb2.RangeResponse(header={"revision": 3}, kvs=map(Kv._asdict, kvs), more=more, count=2)

    recorder = Recorder()
    await recorder.record(send, None, rpc_pb2.RangeRequest(key=b"a", range_end=b"c", **options))
    [call] = recorder.operations()
    page = call.request, call.outcome, call.revision, call.result
    with nullcontext() if is_valid else pytest.raises(NotLinearizable):
        check([put(b"a", 2), put(b"b", 3), page, read(3, A, B)], {})

"""What callers learn about their writes while the second site is cut off."""

from unittest import mock

import pytest

from kvstore.client import (
    ClientError,
    Compare,
    Delete,
    NothingWritten,
    OutcomeUnknown,
    PolicyUnmet,
    Put,
    Range,
    Txn,
    Unavailable,
    prefix_range,
)
from kvstore.pb.lock_pb2 import LockRequest
from tests.sites.cluster import on_sites
from tests.sites.features import LOCK
from tests.sites.policies import FAIL

CLAIM = Txn().when(Compare("VERSION", "seat", "=", 0)).then(Put("seat", "ann"))


async def failure(kind, write):
    with pytest.raises(ClientError) as caught:
        await write
    assert type(caught.value) is kind
    return caught.value


@pytest.mark.slow
@on_sites(FAIL, has_users=True)
async def test_the_error_has_the_branch_and_the_result(sites):
    async with sites.client() as client:
        await client.put("large", "x" * 3000)
        sites.is_cut = True
        won = await failure(PolicyUnmet, client.txn(CLAIM))
        lost = await failure(NothingWritten, client.txn(CLAIM.otherwise(Range("seat"))))
        assert (won.applied, won.succeeded, lost.applied, lost.succeeded) == ("yes", True, "no", False)
        assert lost.result.responses[0].kvs[0].value == b"ann"
        lost = await failure(NothingWritten, client.txn(CLAIM.otherwise(Range("large"))))
        assert (lost.succeeded, lost.result) == (False, None)
        assert (await failure(PolicyUnmet, client.txn(CLAIM.otherwise(Put("queue"))))).succeeded is False
        nested = await failure(NothingWritten, client.txn(Txn().then(CLAIM, Delete("missing"))))
        assert nested.succeeded and not nested.result.responses[0].succeeded
        assert (await failure(NothingWritten, client.delete("missing"))).result.deleted == 0
        # This range includes the reserved keys, so the member makes a txn of it.
        everything = await failure(PolicyUnmet, client.delete(*prefix_range("")))
        assert (everything.result.deleted, everything.succeeded) == (3, None)
        assert await client.lease_status((await failure(PolicyUnmet, client.lease_grant(60))).result)


@on_sites(FAIL)
async def test_a_txn_whose_branch_is_not_reported_has_an_unknown_outcome(sites):
    async with sites.client() as client:
        sites.is_cut = True
        with mock.patch("kvstore.server.requests.ack_metadata.response_trailers", lambda _: ()):
            await failure(OutcomeUnknown, client.txn(CLAIM))
            assert (await failure(PolicyUnmet, client.txn(Txn().then(Put("a"))))).succeeded


@pytest.mark.slow
@on_sites(FAIL)
async def test_what_was_not_acquired_is_not_called_applied(sites):
    async with sites.client() as client:
        lease = await client.lease_grant(600)
        sites.is_cut = True
        for block in client.lock("job"), client.lease(60), client.service_register("pay", "10.0.0.7:80"):
            await failure(Unavailable, block.__aenter__())
        with pytest.raises(ClientError, match="not acquired") as caught:
            await client._calls.write(LOCK, LockRequest(name=b"job", lease=lease))
        assert caught.value.applied == "no"

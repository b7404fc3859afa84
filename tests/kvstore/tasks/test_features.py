"""Kinds of commands and the newest storage format switch on by themselves, if all members can take them."""

import math
from contextlib import closing
from dataclasses import replace
from random import Random
from unittest.mock import AsyncMock

import pytest

from kvstore.commands import CommandKind, later_kinds
from kvstore.errors import ApiError
from kvstore.pb import backup_pb2
from kvstore.pb.command_pb2 import FormatCommand, PublishRequest
from kvstore.pb.rpc_pb2 import PutRequest, StatusRequest
from kvstore.server import ApiContext
from kvstore.server.services.backups import BackupService
from kvstore.server.services.maintenance import MaintenanceService
from kvstore.snapshots import queries
from kvstore.storage.usage import Estimate
from kvstore.store import Store
from kvstore.tasks import features
from kvstore.tasks.features import KINDS, Features, obstacle
from kvstore.tasks.publication import publish_member
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.replicas import LocalCall, LocalMember, LocalReplica

OWN, PEER = LocalReplica.node_id, 0xB
CURRENT = PublishRequest(member_id=PEER, command_kinds=later_kinds())
COMPRESSIBLE = PutRequest(key=b"k", value=bytes(1_000_000))


@pytest.fixture
async def context(store: Store) -> ApiContext:
    """A member that has started, beside one that is down and has published nothing."""
    replica = LocalReplica(store)
    replica.members = {**replica.members, PEER: LocalMember(("http://127.0.0.1:2",), incarnation=7)}
    made = ApiContext(store, replica)
    await publish_member(made, "n1", ())
    return made


@pytest.fixture
def peer(context: ApiContext, tmp_path):
    """The state of the other member, which runs. Both have a value that grows in format 5."""
    with closing(Store(str(tmp_path / "peer"))) as made:
        context.replica.stores[PEER] = made
        made.fits_newest_format = True
        fill(context.store, CURRENT, COMPRESSIBLE)
        context.store.flush()
        yield made


def set_quota(context: ApiContext, quota_bytes: int) -> None:
    context.settings = replace(context.settings, quota_backend_bytes=quota_bytes)


async def reported(context: ApiContext) -> str:
    return (await MaintenanceService(context).status(StatusRequest(), LocalCall())).storageFormatObstacle


@pytest.mark.parametrize("base", [b"", b"backup"], ids=["upgraded", "restored"])
@pytest.mark.parametrize("change", ["returns", "is removed"])
@pytest.mark.parametrize(
    "records",
    [
        [],
        [PublishRequest(member_id=PEER)],
        [PublishRequest(member_id=PEER, command_kinds=later_kinds(), shortage=1)],
    ],
    ids=["no record", "knows no kinds", "short of space"],
)
async def test_all_waits_for_the_last_member(context: ApiContext, base, change, records) -> None:
    store, replica, task = context.store, context.replica, Features(context)
    store.base = base
    fill(store, PutRequest(key=b"k"), *records)
    assert not await task.advance() and not replica.command_kinds and store.format == 2
    if change == "returns":
        fill(store, CURRENT)
    else:
        del replica.members[PEER]
    assert await task.advance()
    assert set(replica.command_kinds) == {*KINDS, CommandKind.FORMAT} and store.format == 5


async def test_only_what_every_member_knows_is_allowed(context: ApiContext) -> None:
    fill(context.store, PublishRequest(member_id=PEER, command_kinds=bytes([CommandKind.PUTS])))
    assert not await Features(context).advance()
    assert context.replica.command_kinds == (CommandKind.PUTS,)


async def test_a_stale_record_allows_nothing(context: ApiContext) -> None:
    async def catch_up(*, timeout_s: float) -> None:
        fill(context.store, PublishRequest(member_id=PEER))

    fill(context.store, CURRENT)
    context.replica.read_barrier = catch_up
    assert not await Features(context).advance() and not context.replica.command_kinds


async def test_a_state_without_large_values_switches_however_full_it_is(context: ApiContext) -> None:
    fill(
        context.store, CURRENT, *(PutRequest(key=b"%d" % i, value=Random(i).randbytes(500)) for i in range(9))
    )
    set_quota(context, 1000)
    context.disk_admission.own_headroom_bytes = 0
    assert await Features(context).advance()


@pytest.mark.parametrize("limit", ["quota", "disk"])
async def test_the_format_waits_until_it_fits_here(context: ApiContext, peer, limit, caplog) -> None:
    store, task = context.store, Features(context)
    store.estimate_newest_format = estimate = AsyncMock(wraps=store.estimate_newest_format)
    set_quota(context, 500_000 if limit == "quota" else 0)
    context.disk_admission.own_headroom_bytes = 500_000 if limit == "disk" else math.inf
    assert store.answer_query(queries.FITS_NEWEST_FORMAT) == queries.NO
    for _ in range(3):
        assert not await task.advance()
    assert store.format == 2 and context.replica.command_kinds == KINDS
    assert store.answer_query(queries.FITS_NEWEST_FORMAT) == queries.NO
    assert limit in await reported(context) and caplog.text.count("keeps its old storage format") == 1
    set_quota(context, 0)
    context.disk_admission.own_headroom_bytes = math.inf
    assert await task.advance() and not await reported(context) and estimate.call_count == 1


@pytest.mark.parametrize("verdict", ["down", "no space"])
async def test_the_format_waits_until_it_fits_elsewhere(context: ApiContext, peer, verdict) -> None:
    task, peer.fits_newest_format = Features(context), False
    if verdict == "down":
        context.replica.stores.clear()
    assert not await task.advance() and context.store.format == 2
    assert context.store.answer_query(queries.FITS_NEWEST_FORMAT) == queries.YES
    context.replica.stores[PEER], peer.fits_newest_format = peer, True
    assert await task.advance()


async def test_a_state_that_has_grown_since_it_fitted_is_estimated_again(context: ApiContext, peer) -> None:
    set_quota(context, 2_000_000)
    task, peer.fits_newest_format = Features(context), False
    assert not await task.advance() and not context.store.format_obstacle
    fill(context.store, *(PutRequest(key=b"more %d" % i, value=b"x" * 100_000) for i in range(20)))
    peer.fits_newest_format = True
    assert not await task.advance() and "quota" in context.store.format_obstacle


@pytest.mark.parametrize("cause", ["shrunk", "interval"])
async def test_the_estimate_is_repeated(context: ApiContext, peer, cause, monkeypatch) -> None:
    size_bytes = context.store.usage().in_use_bytes * (2 if cause == "shrunk" else 1)
    estimates = [Estimate(size_bytes, 900_000, 1), Estimate(size_bytes, 100_000, 1)]
    context.store.estimate_newest_format = AsyncMock(side_effect=estimates)
    set_quota(context, 500_000)
    task = Features(context)
    assert not await task.advance()
    if cause == "interval":
        monkeypatch.setattr(features, "ESTIMATE_INTERVAL_S", 0.0)
    assert await task.advance()


@pytest.mark.parametrize(
    ("quota_bytes", "room_bytes", "cure"),
    [
        (0, math.inf, ""),
        (10_000_000, 8_000_000, ""),
        (9_999_999, 8_000_000, "raise --quota-backend-bytes from 9999999 to at least 10000000"),
        (0, 6_000_000, "free 2.0 MB on its disk"),
    ],
)
def test_the_grown_state_must_fit_the_quota_and_the_disk(quota_bytes, room_bytes, cure) -> None:
    found = obstacle(Estimate(1_000_000, 9_000_000, 8_500_000), quota_bytes, room_bytes)
    assert cure in found if cure else found is None


async def test_a_client_that_asks_for_an_old_backup_gets_no_new_one(context: ApiContext) -> None:
    async def backup() -> list:
        pieces = BackupService(context).snapshot(backup_pb2.SnapshotRequest(), LocalCall())
        return [piece async for piece in pieces]

    assert await backup()
    fill(context.store, FormatCommand())
    with pytest.raises(ApiError, match="cannot write a backup in the old format"):
        await backup()

"""Renewals share commands, and a command that is lost or fails delays no others."""

import asyncio
from pathlib import Path

import pytest

from kvstore.errors import ApiError, Code
from kvstore.pb.command_pb2 import LeaseCommand, LeaseGrant
from kvstore.results import Renewed
from kvstore.server.services.lease import UNBATCHED_RENEWALS_MAX, Renewals
from kvstore.store import Store
from tests.support.kvstore.helpers import fill, until
from tests.support.kvstore.replicas import LocalReplica


async def test_a_lost_command_delays_only_its_own_renewals(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.server.services.lease.UNBATCHED_RENEWALS_MAX", 0)
    store = Store(str(tmp_path))
    fill(store, *(LeaseCommand(grant=LeaseGrant(id=lease_id, ttl_s=9)) for lease_id in (1, 2, 3)))
    replica = LocalReplica(store)
    propose, sent, answers = replica.propose, [], asyncio.Event()

    async def lose_the_first(command: bytes, *, timeout_s: float) -> object:
        sent.append(list(LeaseCommand.FromString(command[1:]).renew.ids))
        if len(sent) == 1:
            await answers.wait()
        return await propose(command, timeout_s=timeout_s)

    monkeypatch.setattr(replica, "propose", lose_the_first)
    renewals = Renewals(replica, lambda: 60)
    lost = renewals.begin(1)
    await until(lambda: bool(sent))
    others = [renewals.begin(lease_id) for lease_id in (2, 3)]
    async with asyncio.timeout(60):
        assert [(await renewal).ttl_s for renewal in others] == [9, 9]
    assert sent == [[1], [2, 3]] and not lost.done()
    answers.set()
    assert (await lost).ttl_s == 9
    store.close()


async def test_all_callers_hear_of_a_failure_that_nobody_foresaw(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    store = Store(str(tmp_path))
    replica = LocalReplica(store)

    async def fail(command: bytes, *, timeout_s: float) -> object:
        raise KeyError("a mistake in our own code")

    monkeypatch.setattr(replica, "propose", fail)
    renewals = Renewals(replica, lambda: 60)
    async with asyncio.timeout(60):
        results = await asyncio.gather(renewals.begin(1), renewals.begin(2), return_exceptions=True)
    assert [error.code for error in results if isinstance(error, ApiError)] == [Code.INTERNAL] * 2
    assert [record.getMessage().partition("\n")[0] for record in caplog.records] == [
        "lease renewal: unexpected KeyError"
    ]
    store.close()


async def test_only_a_batch_of_many_may_wait_for_other_members(monkeypatch) -> None:
    patience_s = []

    async def propose_internal(replica, kind, command, **options):
        assert options["is_urgent"]
        patience_s.append(options["patience_s"])
        return Renewed(1, (10,) * len(command.renew.ids))

    monkeypatch.setattr("kvstore.server.services.lease.propose_internal", propose_internal)
    batches = Renewals(None, lambda: 1.0)
    for count in UNBATCHED_RENEWALS_MAX, UNBATCHED_RENEWALS_MAX, UNBATCHED_RENEWALS_MAX + 1:
        await asyncio.gather(*map(batches.begin, range(count)))
    assert patience_s[0] == patience_s[1] == 0 < patience_s[2]


@pytest.fixture
def results(monkeypatch):
    """A future for each command that was proposed, with which the test ends it."""
    futures = []

    async def propose_internal(*_, **options):
        futures.append(asyncio.get_running_loop().create_future())
        return await futures[-1]

    monkeypatch.setattr("kvstore.server.services.lease.propose_internal", propose_internal)
    return futures


async def test_a_renewal_waits_for_no_other_while_few_are_in_flight(monkeypatch, results) -> None:
    monkeypatch.setattr("kvstore.server.services.lease.BATCH_WAIT_S_MAX", 3600)
    renewals = Renewals(None, lambda: 1.0)
    for lease_id in range(UNBATCHED_RENEWALS_MAX + 10):
        renewals.begin(lease_id)
        await asyncio.sleep(0)
        assert len(results) == min(lease_id, UNBATCHED_RENEWALS_MAX) + 1


async def test_the_late_end_of_an_overdue_command_starts_no_further_one(monkeypatch, results) -> None:
    monkeypatch.setattr("kvstore.server.services.lease.UNBATCHED_RENEWALS_MAX", 0)
    monkeypatch.setattr("kvstore.server.services.lease.BATCH_WAIT_S_MAX", 0.001)
    renewals = Renewals(None, lambda: 1.0)
    overdue = renewals.begin(1)
    await asyncio.sleep(0)
    assert len(results) == 1, "a lone renewal is proposed in the next iteration"
    monkeypatch.setattr("kvstore.server.services.lease.BATCH_WAIT_S_MAX", 3600)
    renewals.begin(2)
    await until(lambda: len(results) == 2)
    queued = renewals.begin(3)
    results[0].set_result(Renewed(1, (10,)))
    await overdue
    await until(lambda: len(renewals._in_flight) == 1)
    assert len(results) == 2
    results[1].set_result(Renewed(1, (20,)))
    await until(lambda: len(results) == 3)
    results[2].set_result(Renewed(1, (30,)))
    assert (await queued).ttl_s == 30

"""`Defragment` answers when the space is free, or else in time for its caller."""

import asyncio
from random import Random

import pytest

from kvstore.pb.rpc_pb2 import CompactionRequest, DefragmentRequest, PutRequest
from kvstore.server import ApiContext
from kvstore.server.requests.disk_admission import Shortage
from kvstore.server.services import maintenance
from kvstore.server.services.published import update_published
from kvstore.store import Store
from kvstore.tasks.publication import publish_member
from tests.support.kvstore.helpers import fill, until
from tests.support.kvstore.replicas import LocalCall, LocalReplica
from tests.support.kvstore.value_files import with_value_files


class TimedCall(LocalCall):
    def __init__(self, left_s: float | None) -> None:
        super().__init__()
        self._left_s = left_s

    def time_left_s(self) -> float | None:
        return self._left_s


async def defragment(context: ApiContext, call: LocalCall) -> None:
    await maintenance.MaintenanceService(context).defragment(DefragmentRequest(), call)


@pytest.fixture
def context(store: Store) -> ApiContext:
    return ApiContext(store, LocalReplica(store))


def compact_garbage(store: Store, size_bytes: int = 100) -> int:
    """Overwrite a key many times, and compact. Return the size of the state, which is not swept yet."""
    random = Random(1)
    with_value_files(store)
    fill(store, *(PutRequest(key=b"k", value=random.randbytes(size_bytes)) for _ in range(1000)))
    store.flush()
    fill(store, CompactionRequest(revision=store.revision))
    store.start()
    return store.usage().size_bytes


@pytest.mark.parametrize("size_bytes", [100, 2000], ids=["tables", "value files"])
async def test_the_space_is_free_when_it_answers(context: ApiContext, size_bytes: int) -> None:
    before = compact_garbage(context.store, size_bytes)
    await defragment(context, TimedCall(600))
    assert context.store.usage().size_bytes < before / 10


@pytest.mark.parametrize("left_s", [None, 0.2, 0.01])
async def test_it_succeeds_before_work_that_takes_too_long_which_goes_on(
    context, monkeypatch, left_s
) -> None:
    monkeypatch.setattr(maintenance, "DEFRAGMENT_DEADLINE_S", 0.2)
    store = context.store
    store._sweeper._is_suspended = True
    before = compact_garbage(store)
    await defragment(context, TimedCall(left_s))
    assert store.is_reclaiming
    store._sweeper._is_suspended = False
    store._sweeper.wake()
    await until(lambda: not store.is_reclaiming)
    assert store.usage().size_bytes < before / 10


@pytest.mark.parametrize("is_own", [False, True], ids=["measured", "published"])
async def test_it_waits_for_the_end_of_a_shortage(context: ApiContext, monkeypatch, is_own: bool) -> None:
    async def set_shortage(shortage: Shortage) -> None:
        if is_own:
            await update_published(context, shortage=shortage)
        else:
            context.shortages = {5: shortage} if shortage else {}

    monkeypatch.setattr(type(context.settings), "request_timeout_s", 600.0)
    monkeypatch.setattr(maintenance, "DEFRAGMENT_POLL_S", 0)
    await publish_member(context, "n1", ())
    await set_shortage(Shortage.QUOTA)
    waiting = asyncio.create_task(defragment(context, TimedCall(600)))
    for _ in range(10):
        await asyncio.sleep(0)
    assert not waiting.done()
    await set_shortage(Shortage.NONE)
    await waiting


async def test_a_shortage_that_lasts_does_not_use_up_a_long_deadline(
    context: ApiContext, monkeypatch
) -> None:
    monkeypatch.setattr(type(context.settings), "request_timeout_s", 0.01)
    context.shortages = {5: Shortage.DISK}
    await defragment(context, TimedCall(1e6))

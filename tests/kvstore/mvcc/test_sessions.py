"""Writes in sessions, applied to real stores: each happens once, and a retry gets the first response."""

import random
from contextlib import closing
from struct import pack

import pytest

from kvstore.batches import encode_batch
from kvstore.commands import CommandKind, encode_command
from kvstore.errors import INVALID_COMMAND, KEY_NOT_FOUND, SESSION_EXPIRED, ApiError
from kvstore.mvcc import sessions
from kvstore.mvcc.deletes import LARGE_DELETE_KEYS
from kvstore.mvcc.sessions import STORED_TRAILER, wrap_in_session
from kvstore.pb.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest
from kvstore.results import DeferredDelete
from kvstore.store import Store
from raft import Command


def tag(session: int, sequence: int = 1, *, birth: int = 1, fingerprint: int = 0) -> bytes:
    return pack(">QQQQ", birth, session, sequence, fingerprint)


def command(request) -> bytes:
    kind = {
        PutRequest: CommandKind.PUT,
        DeleteRangeRequest: CommandKind.DELETE_RANGE,
        TxnRequest: CommandKind.TXN,
    }
    return encode_command(kind[type(request)], request.SerializeToString())


def puts(*keys: bytes) -> bytes:
    return encode_batch(CommandKind.PUTS, [PutRequest(key=key).SerializeToString() for key in keys])


def apply(store: Store, data: bytes, *tags: bytes):
    index = store.applied_index + 1
    return store.apply([Command(index, 1, wrap_in_session(tags, data) if tags else data)], index)[0]


def is_expired(result) -> bool:
    return isinstance(result, ApiError) and result.message == SESSION_EXPIRED.message


@pytest.fixture
def store(tmp_path):
    with closing(Store(str(tmp_path / "state"))) as store:
        apply(store, command(PutRequest(key=b"a", value=b"old")))
        yield store


CREATE = TxnRequest(
    compare=[Compare(key=b"new", target=Compare.CREATE, create_revision=0)],
    success=[RequestOp(request_put=PutRequest(key=b"new"))],
)
READ_AND_DELETE = TxnRequest(
    success=[
        RequestOp(request_range=RangeRequest(key=b"a")),
        RequestOp(request_delete_range=DeleteRangeRequest(key=b"a")),
    ]
)
SWAP = PutRequest(key=b"a", value=b"new", prev_kv=True)


@pytest.mark.parametrize(
    "write", [PutRequest(key=b"a"), SWAP, DeleteRangeRequest(key=b"a", prev_kv=True), CREATE, READ_AND_DELETE]
)
async def test_a_retry_gets_the_first_response_also_after_a_restart_and_a_snapshot(
    store, tmp_path, write
) -> None:
    first = apply(store, command(write), tag(1))
    assert store.revision == 3 and apply(store, command(write), tag(1)) == first
    store.close()
    with closing(Store(str(tmp_path / "state"))) as again, closing(Store(str(tmp_path / "copy"))) as copy:
        sink, source = copy.begin_restore(), again.open_snapshot()
        for chunk in source.chunks(None):
            sink.write(chunk.data)
        source.close()
        sink.finish()
        sink.commit()
        copy.restore(sink, source.index)
        assert await copy.hash_all() == await again.hash_all()
        for each in (again, copy):
            assert apply(each, command(write), tag(1)) == first and each.revision == 3


def test_a_write_that_failed_fails_again_although_it_would_succeed_now(store) -> None:
    write = command(PutRequest(key=b"later", ignore_value=True))
    first = apply(store, write, tag(1))
    apply(store, command(PutRequest(key=b"later")))
    for error in (first, apply(store, write, tag(1))):
        assert error.message == KEY_NOT_FOUND.message and STORED_TRAILER in dict(error.trailers)
    assert store.revision == 3


async def test_a_large_delete_is_not_repeated(store) -> None:
    apply(store, puts(*(b"k%d" % n for n in range(2 * LARGE_DELETE_KEYS))))
    delete = command(DeleteRangeRequest(key=b"k", range_end=b"l"))
    first = apply(store, delete, tag(1))
    apply(store, command(PutRequest(key=b"k1")))
    assert isinstance(first, DeferredDelete) and apply(store, delete, tag(1)) == first
    assert await store.deleted(first) == 2 * LARGE_DELETE_KEYS and store.get_nowait(b"k1") is not None


def test_a_batch_may_mix_new_writes_with_retries(store) -> None:
    assert apply(store, puts(b"x", b"y"), tag(1), tag(2)) == [3, 4]
    assert apply(store, puts(b"y", b"z", b"z", b"x"), tag(2), tag(3), tag(3), tag(1, 2)) == [4, 5, 5, 6]
    assert apply(store, puts(b"w", b"w"), tag(4), tag(4)) == [7, 7]
    assert apply(store, command(PutRequest(key=b"z")), tag(3)) == 5


def test_a_txn_of_a_batch_may_be_retried_alone(store) -> None:
    batch = encode_batch(CommandKind.TXNS, [CREATE.SerializeToString()] * 2)
    won, lost = apply(store, batch, tag(1), tag(2))
    assert won.succeeded and not lost.succeeded
    assert apply(store, command(CREATE), tag(1)) == won.response()
    assert apply(store, batch, tag(2), tag(1)) == [lost.response(), won.response()]


@pytest.mark.parametrize(
    "late",
    [tag(1, 1), tag(1, 2, fingerprint=7), tag(2, birth=99)],
    ids=["older", "another request", "not born"],
)
def test_what_does_not_fit_its_session_has_no_effect(store, late) -> None:
    apply(store, command(SWAP), tag(1, 2))
    assert is_expired(apply(store, command(SWAP), late)) and store.revision == 3


def test_an_evicted_session_never_begins_again(store, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 2)
    write = command(PutRequest(key=b"a"))
    for each in (tag(1), tag(2), tag(1, 2), tag(3, birth=4)):
        apply(store, write, each)
    store.close()
    with closing(Store(str(tmp_path / "state"))) as again:
        assert is_expired(apply(again, write, tag(2))) and is_expired(apply(again, write, tag(2, 2)))
        assert apply(again, write, tag(1, 2)) == 5, "it was used more recently"
        assert apply(again, write, tag(4, birth=2)) == 7 and len(again.sessions) == 2


def test_responses_beyond_the_limits_are_dropped_but_not_their_sessions(store, monkeypatch) -> None:
    monkeypatch.setattr(sessions, "RESPONSE_BYTES_MAX", 2000)
    monkeypatch.setattr(sessions, "LARGE_RESPONSES_BYTES_MAX", 2500)
    sizes = (1000, 1000, 1000, 3000, 0)
    swaps = [command(PutRequest(key=b"a", value=bytes(size), prev_kv=True)) for size in sizes]
    firsts = [apply(store, swap, tag(n)) for n, swap in enumerate(swaps)]
    retries = [apply(store, swap, tag(n)) for n, swap in enumerate(swaps)]
    assert [retry == first for retry, first in zip(retries, firsts, strict=True)] == [
        True,
        False,
        True,
        True,
        False,
    ]
    assert retries[1].applied == retries[4].applied == "yes" and store.revision == 7


@pytest.mark.parametrize(
    "data",
    [
        encode_command(CommandKind.SESSION, b"\xff"),
        wrap_in_session([], command(SWAP)),
        wrap_in_session([tag(1)[1:]], command(SWAP)),
        wrap_in_session([tag(1), tag(2)], command(SWAP)),
        wrap_in_session([tag(1)], puts(b"x", b"y")),
        wrap_in_session([tag(1)], b""),
        wrap_in_session([tag(1)], wrap_in_session([tag(2)], command(SWAP))),
    ],
)
def test_a_malformed_command_changes_nothing(store, data) -> None:
    assert apply(store, data).message == INVALID_COMMAND.message
    assert store.revision == 2 and not len(store.sessions)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("seed", range(5))
async def test_members_agree_whether_or_not_they_restart(tmp_path, monkeypatch, seed) -> None:
    """Also on which sessions and responses they drop."""
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 5)
    monkeypatch.setattr(sessions, "LARGE_RESPONSES_BYTES_MAX", 1000)
    draw, steady, restarted = random.Random(seed), Store(str(tmp_path / "a")), Store(str(tmp_path / "b"))
    for step in range(1, 200):
        swap = command(PutRequest(key=b"a", value=bytes(draw.choice((1, 400))), prev_kv=True))
        own = tag(draw.randrange(4), step // 10 + draw.randrange(2), birth=step // 20 + 1)
        assert repr(apply(steady, swap, own)) == repr(apply(restarted, swap, own))
        if draw.random() < 0.05:
            restarted.close()
            restarted = Store(str(tmp_path / "b"))
    assert await steady.hash_all() == await restarted.hash_all()
    assert steady.sessions.retries > 10
    steady.close()
    restarted.close()

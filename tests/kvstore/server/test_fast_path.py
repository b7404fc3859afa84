"""Small requests, which are answered without a task, are answered like all others."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import ngrpc
from kvstore.commands import CommandKind
from kvstore.pb.rpc_pb2 import (
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from kvstore.server.requests import fast_path
from kvstore.server.requests.calls import APPLIED_KEY
from kvstore.server.requests.context import ApiContext
from kvstore.store import Store
from raft import AckState, NoQuorum, OutcomeUnknown, Overloaded, PolicyUnmet
from tests.support.kvstore.helpers import until
from tests.support.kvstore.replicas import GENERAL_PATH, LocalReplica, LocalServer

PUT, RANGE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"

pytestmark = pytest.mark.skipif(ngrpc.WHY_GRPCIO is not None, reason="only ngrpc has direct calls")


@pytest.fixture
def server(tmp_path: Path) -> Iterator[LocalServer]:
    made = LocalServer(str(tmp_path / "state"))
    made.replica.command_kinds = (CommandKind.LEASE, CommandKind.PUTS)
    yield made
    made.stop()


Ask = Callable[..., Any]


@pytest.fixture
async def ask(server: LocalServer) -> Any:
    """Send a request, and return the answer with its trailers, or the error with its own."""
    async with ngrpc.insecure_channel(f"127.0.0.1:{server.port}") as channel:

        async def ask(path: str, request: bytes, **options: Any) -> tuple[Any, ...]:
            call = channel.unary_unary(path)(request, **options)
            try:
                answer = await call
            except ngrpc.AioRpcError as error:
                return error.code().name, error.details(), dict(error.trailing_metadata())
            return answer, dict(await call.trailing_metadata())

        yield ask


def put(key: bytes, value: bytes = b"v") -> bytes:
    return PutRequest(key=key, value=value).SerializeToString()


def get(key: bytes, **wishes: Any) -> bytes:
    return RangeRequest(key=key, **wishes).SerializeToString()


@pytest.fixture
def taken(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The requests that were answered directly."""
    taken: list[str] = []

    def watch(name: str) -> None:
        usual = getattr(fast_path.FastPathKv, name)

        def note(self: Any, *arguments: Any) -> Any:
            is_taken = usual(self, *arguments)
            taken.extend([name] * is_taken)
            return is_taken

        monkeypatch.setattr(fast_path.FastPathKv, name, note)

    watch("write")
    watch("get")
    return taken


async def test_answers_are_the_same(taken: list[str], server: LocalServer, ask: Ask) -> None:
    assert PutResponse.FromString((await ask(PUT, put(b"a")))[0]).header.revision == 2
    assert PutResponse.FromString((await ask(PUT, put(b"a"), metadata=GENERAL_PATH))[0]).header.revision == 3
    for request in (get(b"a"), get(b"none"), get(b"a", serializable=True), get(b"a" * 2000)):
        assert await ask(RANGE, request) == await ask(RANGE, request, metadata=GENERAL_PATH)
    kv = RangeResponse.FromString((await ask(RANGE, get(b"a")))[0]).kvs[0]
    assert (kv.value, kv.create_revision, kv.mod_revision, kv.version) == (b"v", 2, 3, 2)
    assert taken.count("write") == 1 and taken.count("get") == 5


async def test_ranges_are_the_same(taken: list[str], server: LocalServer, ask: Ask) -> None:
    for key, size in ((b"a1", 1), (b"a2", 1), (b"b1", 200_000), (b"b2", 200_000)):
        await ask(PUT, put(key, bytes(size)), metadata=GENERAL_PATH)
    for request in (
        get(b"a", range_end=b"b"),
        get(b"a", range_end=b"c", count_only=True),
        get(b"a", range_end=b"c", limit=1, sort_order=2, sort_target=2, keys_only=True),
        get(b"a", range_end=b"c"),  # turns out to be large, and is handed to the general path
    ):
        answer = await ask(RANGE, request)
        assert answer == await ask(RANGE, request, metadata=GENERAL_PATH)
        assert RangeResponse.FromString(answer[0]).count >= 2
    assert taken == ["get"] * 4


@pytest.mark.parametrize("metadata", [(), GENERAL_PATH])
async def test_other_small_writes(taken: list[str], server: LocalServer, ask: Ask, metadata) -> None:
    async def write(name, request):
        return await ask(f"/etcdserverpb.KV/{name}", request.SerializeToString(), metadata=metadata)

    await write("Put", PutRequest(key=b"a", value=b"1"))
    answer, _ = await write("Put", PutRequest(key=b"a", value=b"2", prev_kv=True))
    assert PutResponse.FromString(answer).prev_kv.value == b"1"
    assert (await write("Put", PutRequest(key=b"a", lease=7)))[0] == "NOT_FOUND"
    create = TxnRequest(
        compare=[{"key": b"a", "target": "CREATE"}],
        success=[{"request_put": {"key": b"a"}}],
        failure=[{"request_range": {"key": b"a"}}],
    )
    txn = TxnResponse.FromString((await write("Txn", create))[0])
    assert (txn.succeeded, txn.header.cluster_id) == (False, 0xDEF)
    assert txn.responses[0].response_range.kvs[0].value == b"2"
    deleted = DeleteRangeResponse.FromString((await write("DeleteRange", DeleteRangeRequest(key=b"a")))[0])
    assert (deleted.deleted, deleted.header.revision) == (1, 4)
    assert len(taken) == (0 if metadata else 5)


async def test_mixed_writes_share_entries_and_keep_their_own_results(server: LocalServer, ask: Ask) -> None:
    server.replica.command_kinds += (CommandKind.WRITES,)
    await asyncio.gather(*(ask(PUT, put(b"%d" % number, b"%d" % number)) for number in range(200)))
    before = server.store.applied_index
    # Every tenth names a lease that does not exist.
    requests = [
        PutRequest(key=b"%d" % number, prev_kv=True, lease=int(number % 10 == 0)) for number in range(200)
    ]
    answers = await asyncio.gather(
        *(ask(PUT, each.SerializeToString(), timeout=5 + 5 * (i % 2)) for i, each in enumerate(requests))
    )
    for request, (answer, *_) in zip(requests, answers, strict=True):
        assert (
            (answer == "NOT_FOUND")
            if request.lease
            else PutResponse.FromString(answer).prev_kv.value == request.key
        )
    assert server.store.applied_index - before < 100


async def test_requests_of_etcds_clients_and_ours_are_answered_directly(
    taken: list[str], server: LocalServer, ask: Ask
) -> None:
    """Nearly all of them have such metadata."""
    metadata = (("hasleader", "true"), ("client-api-version", "3.5.21"), ("traceparent", "00-1-2-01"))
    for path, request in ((PUT, put(b"a")), (RANGE, get(b"a"))):
        assert len(await ask(path, request, metadata=metadata)) == 2
    assert taken == ["write", "get"]
    server.replica.leader = 0
    for path, request in ((PUT, put(b"a")), (RANGE, get(b"a")), (RANGE, get(b"a", serializable=True))):
        assert (await ask(path, request, metadata=metadata))[1] == "etcdserver: no leader"
    assert taken == ["write", "get"]


@pytest.mark.parametrize(
    ("path", "request_bytes"),
    [
        (PUT, put(b"")),
        (PUT, b"\xff"),
        (PUT, put(b"a", b"x" * 20_000)),
        (PUT, PutRequest(key=b"a", ignore_value=True).SerializeToString()),
        (RANGE, get(b"")),
        (RANGE, b"\xff"),
        (RANGE, get(b"a", revision=1)),
        (RANGE, get(b"a", sort_order=9)),
    ],
    ids=["no key", "no put", "large", "same value", "get without key", "no get", "past", "bad order"],
)
async def test_all_others_go_the_usual_way(
    taken: list[str], ask: Ask, path: str, request_bytes: bytes
) -> None:
    first, second = await ask(path, request_bytes), await ask(path, request_bytes, metadata=GENERAL_PATH)
    assert (len(first), first[1:]) == (len(second), second[1:])
    assert taken == []


@pytest.mark.parametrize(
    "failure", [Overloaded("full"), OutcomeUnknown("late"), NoQuorum("alone"), ValueError("a bug")]
)
async def test_errors_are_the_same(
    taken: list[str], server: LocalServer, ask: Ask, failure: Exception
) -> None:
    server.replica.failure = failure
    for path, request in ((PUT, put(b"a")), (RANGE, get(b"a"))):
        answer = await ask(path, request)
        assert len(answer) == 3 and "quorumlog-applied" in answer[2]
        assert answer == await ask(path, request, metadata=GENERAL_PATH)
    assert taken == ["write", "get"]


async def test_an_ack_policy_is_reported(taken: list[str], server: LocalServer, ask: Ask) -> None:
    server.replica.meets_policy_late = True
    _, trailers = await ask(PUT, put(b"a"))
    assert (
        trailers == (await ask(PUT, put(b"a"), metadata=GENERAL_PATH))[1] and "quorumlog-ack-met" in trailers
    )
    server.replica.ack_outcome = PolicyUnmet(None, 0, acked=0, needed=1, state=AckState.SYNC)
    code, _, trailers = await ask(PUT, put(b"a"))
    assert (code, trailers["quorumlog-applied"]) == ("ABORTED", "yes")
    assert taken == ["write", "write"]


async def test_a_direct_get_tells_a_member_that_it_has_caught_up(tmp_path: Path) -> None:
    """Otherwise its first write would wait at a read barrier of its own."""
    store = Store(str(tmp_path))
    context, call = ApiContext(store, LocalReplica(store)), Waiting()
    context.access.has_caught_up = False
    assert fast_path.FastPathKv(context).get(get(b"a"), call)
    await until(lambda: call.answers)
    assert context.access.is_open
    store.close()


async def test_gets_that_come_together_share_a_barrier(server: LocalServer, ask: Ask) -> None:
    replica: LocalReplica = server.replica
    await asyncio.gather(*(ask(RANGE, get(b"%d" % number)) for number in range(1000)))
    assert replica.barriers < 500


class Waiting:
    """A direct call that collects its answers."""

    is_over = False

    def __init__(self) -> None:
        self.answers: list[bytes] = []

    def has_room_for(self, reply: bytes) -> bool:
        return True

    def time_left_s(self) -> None:
        return None

    def answer(self, reply: bytes, trailers=()) -> None:
        self.answers.append(reply)


async def test_only_so_many_gets_wait(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Those of clients that have gone wait, too. Others go the usual way, which has a limit of its own."""
    monkeypatch.setattr(fast_path, "WAITING_MAX", 2)
    store = Store(str(tmp_path))
    replica, confirmed = LocalReplica(store), asyncio.Event()
    monkeypatch.setattr(replica, "read_barrier", lambda timeout_s: confirmed.wait())
    kv, calls = fast_path.FastPathKv(ApiContext(store, replica)), [Waiting() for _ in range(4)]
    for call, is_taken in zip(calls, [True, True, False], strict=False):
        assert kv.get(get(b"a"), call) is is_taken
        await asyncio.sleep(0)
    confirmed.set()
    await until(lambda: calls[0].answers and calls[1].answers)
    assert kv.get(get(b"a"), calls[3])
    await until(lambda: calls[3].answers)
    store.close()


async def test_calls_are_counted(server: LocalServer, ask: Ask) -> None:
    for path, request in ((PUT, put(b"a")), (PUT, put(b"")), (RANGE, get(b"a"))):
        await ask(path, request)
    server.replica.failure = Overloaded("full")
    await ask(RANGE, get(b"a"))
    calls = server.grpc_server.calls
    assert [(calls[path].started, calls[path].ended, calls[path].succeeded) for path in (PUT, RANGE)] == [
        (2, 2, 1),
        (2, 2, 1),
    ]


async def test_a_write_that_would_time_out_is_refused_and_not_applied(
    ask: Ask, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("ngrpc.rpc.server.ServerLink.would_time_out", lambda *_: True)
        code, message, trailers = await ask(PUT, put(b"a"), timeout=60)
    assert (code, message) == ("RESOURCE_EXHAUSTED", "etcdserver: too many requests")
    assert trailers[APPLIED_KEY] == "no"
    assert not RangeResponse.FromString((await ask(RANGE, get(b"a")))[0]).kvs

"""Puts that arrive together share one entry of the log, and so do txns. Nobody can tell by the result."""

import asyncio
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore import accelerated
from kvstore.batches import check_small_write
from kvstore.commands import CommandKind, encode_command
from kvstore.errors import INVALID_COMMAND, ApiError
from kvstore.pb.command_pb2 import PutsRequest
from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from kvstore.server import ApiContext, ApiSettings, build_methods
from kvstore.server.requests.write_batches import BATCH_BYTES_MAX, REQUEST_BYTES_MAX
from kvstore.store import GROUP_REVISIONS_MAX, Store
from raft import AckState, Command, Overloaded, PolicyUnmet
from tests.support.kvstore.helpers import until
from tests.support.kvstore.replicas import LocalCall, LocalReplica, command_of

OWN = LocalReplica.node_id


def batch(*requests: PutRequest) -> bytes:
    puts = PutsRequest(puts=[request.SerializeToString() for request in requests])
    return encode_command(CommandKind.PUTS, puts.SerializeToString())


def contents(store: Store) -> dict[bytes, bytes]:
    return dict(store._db.iterator())


# -- the command -------------------------------------------------------------------------------------------


PUTS = st.lists(
    st.builds(PutRequest, key=st.sampled_from([b"a", b"b", b"\x00", b"ab"]), value=st.binary(max_size=3)),
    min_size=1,
    max_size=8,
)


@given(before=PUTS, puts=PUTS)
def test_a_batch_does_what_its_puts_do(
    tmp_path_factory: pytest.TempPathFactory, before: list[PutRequest], puts: list[PutRequest]
) -> None:
    path = tmp_path_factory.mktemp("states")
    found = []
    for name in ("alone", "together", "in python"):
        with pytest.MonkeyPatch.context() as patch:
            if name == "in python":
                patch.setattr(accelerated, "routines", None)
            store = Store(str(path / name))
            store.apply([Command(1, 1, command_of(put)) for put in before], 1)
            commands = [command_of(put) for put in puts] if name == "alone" else [batch(*puts)]
            results = store.apply([Command(2, 1, command) for command in commands], 2)
            found.append((results[0], store.revision, contents(store)))
            store.close()
    assert found[0] == found[1] == found[2]
    assert found[0][0] == len(before) + 2


@pytest.mark.parametrize(
    "command",
    [
        batch(),
        batch(PutRequest(key=b"a", value=b"1"), PutRequest(value=b"no key")),
        batch(PutRequest(key=b"a", value=b"1"), PutRequest(key=b"b", lease=7)),
        batch(PutRequest(key=b"a", value=b"1"))[:-1],
        batch(PutRequest(key=b"a", value=b"1")) + b"\x0a\x02\xff\xff",
    ],
    ids=["empty", "no key", "a lease", "cut off", "not a put"],
)
def test_a_batch_that_is_not_whole_changes_nothing(
    store: Store, each_implementation: None, command: bytes
) -> None:
    (result,) = store.apply([Command(1, 1, command)], 1)
    assert isinstance(result, ApiError) and result.message == INVALID_COMMAND.message
    assert store.revision == 1 and store.get_nowait(b"a") is None


def test_many_puts_are_applied_with_pauses(store: Store) -> None:
    many = batch(*(PutRequest(key=b"%d" % number) for number in range(GROUP_REVISIONS_MAX + 1)))
    work = store.apply_sliced([Command(1, 1, many), Command(2, 1, batch(PutRequest(key=b"last")))], 2)
    assert next(work) is None and store.applied_index == 1, "the first entry is written, and others may read"
    with pytest.raises(StopIteration) as end:
        next(work)
    assert end.value.value == [2, GROUP_REVISIONS_MAX + 3]


# -- on the way into the log -------------------------------------------------------------------------------


class Replica(LocalReplica):
    """Notes what is proposed."""

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.command_kinds = (CommandKind.PUTS, CommandKind.TXNS)
        self.proposed_commands: list[bytes] = []
        self.gate = asyncio.Event()
        """Cleared, nothing is committed."""
        self.gate.set()
        self.withdrawn = 0

    async def propose(self, command: bytes, /, *, timeout_s: float) -> object:
        self.proposed_commands.append(command)
        self.proposed.set()
        try:
            await self.gate.wait()
        except asyncio.CancelledError:
            self.withdrawn += 1
            raise
        return await super().propose(command, timeout_s=timeout_s)


class Puts:
    method = "/etcdserverpb.KV/Put"

    def __init__(self, store: Store, settings: ApiSettings | None = None) -> None:
        self.replica = Replica(store)
        self._method = build_methods(ApiContext(store, self.replica, settings))[self.method]

    async def __call__(self, *requests: PutRequest | TxnRequest) -> list[object]:
        """Send them in one turn of the loop. Return each one's revision, or its error."""
        replies = await asyncio.gather(*map(self.handle, requests), return_exceptions=True)
        return [
            reply.header.revision if isinstance(reply, (PutResponse, TxnResponse)) else reply
            for reply in replies
        ]

    async def handle(self, request: PutRequest | TxnRequest) -> Any:
        return await self._method.handler(request, LocalCall(request.SerializeToString()))

    @property
    def kinds(self) -> list[int]:
        return [command[0] for command in self.replica.proposed_commands]


@pytest.fixture
def puts(store: Store) -> Puts:
    return Puts(store)


def put(number: int, **fields: object) -> PutRequest:
    return PutRequest(key=b"key %d" % number, **{"value": b"v", **fields})  # type: ignore[arg-type]


async def test_puts_of_one_turn_share_an_entry(puts: Puts) -> None:
    assert await puts(put(1), put(2), put(1)) == [2, 3, 4]
    assert puts.kinds == [CommandKind.PUTS]
    assert await puts(put(3)) == [5]
    assert puts.kinds == [CommandKind.PUTS, CommandKind.PUT], "a lone put goes as it came"


async def test_a_put_that_asks_for_more_goes_alone(puts: Puts) -> None:
    large = put(3, value=b"v" * REQUEST_BYTES_MAX)
    assert sorted(await puts(put(1), put(2, prev_kv=True), large, put(4))) == [2, 3, 4, 5]  # type: ignore[type-var]
    assert sorted(puts.kinds) == [CommandKind.PUT, CommandKind.PUT, CommandKind.PUTS]


async def test_a_batch_is_no_larger_than_its_limit(puts: Puts) -> None:
    many = [put(i, value=b"v" * (REQUEST_BYTES_MAX // 2)) for i in range(64)]
    assert sorted(await puts(*many)) == list(range(2, 66))  # type: ignore[type-var]
    assert max(map(len, puts.replica.proposed_commands)) <= BATCH_BYTES_MAX + 4 * len(many)
    assert set(puts.kinds) == {CommandKind.PUTS}, "the next ones share another entry"


async def test_a_batch_is_no_larger_than_the_largest_request(store: Store) -> None:
    puts = Puts(store, ApiSettings(max_request_bytes=1000))
    assert sorted(await puts(*(put(i, value=b"v" * 300) for i in range(9)))) == list(range(2, 11))  # type: ignore[type-var]
    assert max(map(len, puts.replica.proposed_commands)) <= 1001


async def test_without_a_leader_each_goes_alone(puts: Puts) -> None:
    puts.replica.leader = 0
    await puts(put(1), put(2))
    assert puts.kinds == [CommandKind.PUT] * 2


async def test_a_batch_that_nobody_awaits_any_more_is_withdrawn(puts: Puts) -> None:
    puts.replica.gate.clear()
    clients = [asyncio.ensure_future(puts.handle(put(number))) for number in (1, 2)]
    await puts.replica.proposed.wait()
    for client in clients:
        client.cancel()
        await asyncio.wait([client])
    await until(lambda: puts.replica.withdrawn == 1)


async def test_without_permission_each_goes_alone(puts: Puts) -> None:
    puts.replica.command_kinds = ()
    assert sorted(await puts(put(1), put(2))) == [2, 3]  # type: ignore[type-var]
    assert puts.kinds == [CommandKind.PUT] * 2


async def test_all_are_told_what_became_of_the_batch(puts: Puts) -> None:
    puts.replica.failure = Overloaded("too much")
    errors = await puts(put(1), put(2))
    assert [(type(error), error.applied) for error in errors] == [(ApiError, "no")] * 2  # type: ignore[attr-defined]


async def test_an_unmet_policy_names_the_revision_of_each(puts: Puts) -> None:
    puts.replica.ack_outcome = PolicyUnmet(None, 0, acked=0, needed=1, state=AckState.SYNC)
    puts.replica.meets_policy_late = True
    errors = await puts(put(1), put(2))
    assert [str(error)[-11:] for error in errors] == ["revision 2)", "revision 3)"]


async def test_a_client_that_leaves_takes_nobody_along(puts: Puts) -> None:
    leaves, stays = (asyncio.ensure_future(puts.handle(put(number))) for number in (1, 2))
    await asyncio.sleep(0)  # both are in the batch
    leaves.cancel()
    assert (await stays).header.revision == 3
    assert puts.replica.store.revision == 3


# -- txns --------------------------------------------------------------------------------------------------


class Txns(Puts):
    """The same for txns."""

    method = "/etcdserverpb.KV/Txn"


@pytest.fixture
def txns(store: Store) -> Txns:
    return Txns(store)


def create(key: bytes, *more: RequestOp) -> TxnRequest:
    """Put `key` if it does not exist."""
    compare = Compare(key=key, target=Compare.VERSION, result=Compare.EQUAL, version=0)
    return TxnRequest(compare=[compare], success=[RequestOp(request_put=PutRequest(key=key)), *more])


async def test_txns_of_one_turn_share_an_entry(txns: Txns) -> None:
    delete = RequestOp(request_delete_range=DeleteRangeRequest(key=b"a"))
    requests = [create(b"a"), create(b"a"), create(b"b", delete), create(b"a")]
    replies = await asyncio.gather(*map(txns.handle, requests))
    assert txns.kinds == [CommandKind.TXNS]
    assert [reply.header.revision for reply in replies] == [2, 2, 3, 4]
    assert [reply.succeeded for reply in replies] == [True, False, True, True]
    assert replies[2].responses[1].response_delete_range.deleted == 1
    assert await txns(create(b"c")) == [5]
    assert txns.kinds == [CommandKind.TXNS, CommandKind.TXN], "a lone txn goes as it came"


async def test_a_txn_that_asks_for_more_goes_alone(txns: Txns) -> None:
    read = RequestOp(request_range=RangeRequest(key=b"a"))
    other = TxnRequest(failure=[RequestOp(request_put=PutRequest(key=b"f"))], compare=create(b"a").compare)
    assert len(await txns(create(b"a"), create(b"b"), create(b"c", read), other)) == 4
    assert sorted(txns.kinds) == [CommandKind.TXN, CommandKind.TXN, CommandKind.TXNS]


@pytest.mark.parametrize(
    ("write", "expected"),
    [
        (PutRequest(key=b"a"), CommandKind.PUTS),
        (PutRequest(), None),
        (PutRequest(key=b"reserved"), None),
        (create(b"a", RequestOp(request_delete_range={"key": b"b"})), CommandKind.TXNS),
        (create(b"a", RequestOp(request_delete_range={"key": b"reserved"})), None),
        (create(b"a", *create(b"a").success), None),
        (create(b"a", *create(b"b").success, *create(b"c").success), None),
        (TxnRequest(compare=create(b"a").compare), None),
    ],
    ids=["put", "no key", "reserved", "txn", "reserved in txn", "key twice", "too long", "read-only"],
)
def test_only_valid_writes_may_join_a_batch(
    each_implementation: None, write: Any, expected: CommandKind | None
) -> None:
    kind, data = CommandKind(command_of(write)[0]), write.SerializeToString()
    assert check_small_write(kind, data, 2, b"r") is expected
    assert check_small_write(kind, data + b"\xff", 2, b"r") is None


async def test_an_unmet_policy_names_the_revision_of_each_txn(txns: Txns) -> None:
    txns.replica.ack_outcome = PolicyUnmet(None, 0, acked=0, needed=1, state=AckState.SYNC)
    txns.replica.meets_policy_late = True
    errors = await txns(create(b"a"), create(b"b"))
    assert [str(error)[-11:] for error in errors] == ["revision 2)", "revision 3)"]

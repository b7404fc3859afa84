"""The compiled code does exactly what the general path does, or declines and changes nothing."""

from contextlib import closing
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore import accelerated
from kvstore.batches import check_small_write, encode_batch
from kvstore.commands import CommandKind
from kvstore.errors import INVALID_COMMAND, ApiError
from kvstore.mvcc import ranges, txn
from kvstore.mvcc.deletes import delete
from kvstore.mvcc.keys import EVENT, META
from kvstore.mvcc.known_keys import known_keys
from kvstore.mvcc.view import Overlay
from kvstore.pb.rpc_pb2 import (
    DeleteRangeRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
)
from kvstore.slices import run_at_once
from kvstore.store import Store
from kvstore.validation import check_delete_range, check_put, check_range, check_txn
from raft import Command
from tests.kvstore import strategies
from tests.kvstore.model import Model
from tests.kvstore.strategies import LEASE
from tests.support.kvstore.helpers import everything, fill
from tests.support.kvstore.replicas import command_of

pytestmark = pytest.mark.skipif(
    accelerated.routines is None, reason="kvstore.accelerated._apply is not compiled"
)
more_examples = settings(max_examples=3 * settings().max_examples)


class Memory(dict):
    """LevelDB and its write batch, as far as an overlay uses them."""

    put = dict.__setitem__
    has_value_files = False

    def delete(self, record):
        self.pop(record, None)

    @property
    def raw(self):
        return self

    def get(self, record, default=None, verify_checksums=True):
        return super().get(record, default)

    def iterator(self, start, stop, verify_checksums):
        return iter(sorted(item for item in self.items() if start <= item[0] < stop))


def apply_in_python(state, request):
    if isinstance(request, PutRequest):
        check_put(request)
        return txn.put(state, request) or state.revision
    if isinstance(request, DeleteRangeRequest):
        check_delete_range(request)
        return run_at_once(delete(state, request))
    check_txn(request, 128)
    return run_at_once(txn.txn(state, request))


def state_after(history, *, has_index):
    """Return an overlay with the second list of `history`, over a database with the first."""
    db, index, revision = Memory(), known_keys(is_empty=True) if has_index else None, 1
    state = Overlay(db, revision)
    state.set(b"mlease/" + LEASE.to_bytes(8), bytes(24))
    for requests in history:
        accelerated.routines.fill_batch(db, state.pending, index)
        state = Overlay(db, state.revision, known_keys=index)
        for request in requests:
            apply_in_python(state, request)
            state.end_command()
    return state


def contents(state):
    state.end_command()
    return dict(state.pending), state.revision


PUTS = st.builds(
    PutRequest,
    key=strategies.keys,
    value=strategies.values,
    lease=st.sampled_from([0, 0, LEASE]),
    prev_kv=st.booleans(),
)
DELETES = st.builds(DeleteRangeRequest, key=strategies.keys, prev_kv=st.booleans())
HISTORIES = st.tuples(st.lists(PUTS, min_size=4, max_size=12), st.lists(PUTS | DELETES, max_size=4))


@st.composite
def latest_ranges(draw):
    request = draw(strategies.ranges())
    request.revision = 0
    if draw(st.booleans()):
        request.min_mod_revision = request.min_create_revision = 0
        request.max_mod_revision = request.max_create_revision = 0
    return request


OPS = st.lists(
    st.builds(RequestOp, request_put=PUTS)
    | st.builds(RequestOp, request_delete_range=DELETES)
    | st.builds(RequestOp, request_range=latest_ranges()),
    max_size=3,
)
SMALL_TXNS = st.builds(
    TxnRequest, compare=st.lists(strategies.compares(), max_size=1), success=OPS, failure=OPS
)
WRITES = st.one_of(SMALL_TXNS, SMALL_TXNS, PUTS, DELETES, strategies.writes())


def check_write(history, command, request_type, has_index=True):
    """Return whether the compiled code takes `command`."""
    state, in_python = state_after(history, has_index=has_index), state_after(history, has_index=False)
    found = accelerated.apply(state, Command(1, 1, command))
    if found is not None:
        expected = apply_in_python(in_python, request_type.FromString(command[1:]))
        if isinstance(expected, PutResponse) and not expected.HasField("prev_kv"):
            expected = expected.header.revision
        assert found == expected
    assert contents(state) == contents(in_python)
    return found is not None


@more_examples
@given(HISTORIES, WRITES, st.booleans())
def test_writes_leave_the_same_records_and_answer_the_same(history, request, has_index):
    check_write(history, command_of(request), type(request), has_index)


@more_examples
@given(HISTORIES, WRITES, st.data())
def test_damaged_commands_are_read_as_protobuf_does_or_not_at_all(history, request, data):
    command = bytearray(command_of(request))
    for _ in range(data.draw(st.integers(1, 2)) if len(command) > 1 else 0):
        command[data.draw(st.integers(1, len(command) - 1))] = data.draw(st.integers(0, 255))
    if data.draw(st.booleans()):
        del command[data.draw(st.integers(1, len(command))) :]
    check_write(history, bytes(command), type(request))


@more_examples
@given(HISTORIES, latest_ranges())
def test_ranges_answer_the_same(history, request):
    state = state_after(history, has_index=True)
    found = accelerated.routines.read(state.db, state.known_keys, state.pending, request.SerializeToString())
    assert (found is None) == (request.sort_target == RangeRequest.VALUE)
    if found is not None:
        check_range(request)
        result = run_at_once(ranges.range_over(state_after(history, has_index=False), request))
        expected = RangeResponse(count=result.count, more=result.more)
        ranges.add_items(expected, result.items)
        assert RangeResponse.FromString(found) == expected


@pytest.mark.slow
def test_limited_ranges_see_every_combination_of_unwritten_changes():
    """Each of four keys is in LevelDB or not, and then is put, deleted or left alone."""
    puts = [PutRequest(key=key) for key in (b"a", b"b", b"c", b"d")]
    fates = (product([None, put], [None, put, DeleteRangeRequest(key=put.key)]) for put in puts)
    for combination in product(*fates):
        written, unwritten = ([*filter(None, requests)] for requests in zip(*combination, strict=True))
        state, model = state_after([written, unwritten], has_index=True), Model()
        for write in written + unwritten:
            model.write(write)
        for request in (everything(limit=1), everything(limit=2), everything(limit=1, sort_order="DESCEND")):
            found = accelerated.routines.read(
                state.db, state.known_keys, state.pending, request.SerializeToString()
            )
            expected = model.read(request)
            expected.ClearField("header")
            assert RangeResponse.FromString(found) == expected, (written, unwritten, request)


def apply_all(path, history, commands):
    with closing(Store(str(path))) as store:
        fill(store, *history)
        first = store.applied_index + 1
        entries = [Command(index, 1, command) for index, command in enumerate(commands, first)]
        results = store.apply(entries, entries[-1].index)
        records = dict(store._db.iterator(stop=META)) | dict(store._db.iterator(start=EVENT))
        return results, records, store.revision


def comparable(result):
    return result.message if isinstance(result, ApiError) else result


@pytest.mark.parametrize("is_compiled", [True, False])
@given(st.lists(PUTS, min_size=1), st.lists(SMALL_TXNS | PUTS | DELETES, min_size=1, max_size=5))
def test_writes_that_share_a_command_do_what_they_do_alone(is_compiled, history, requests):
    """The lease does not exist here, so some fail."""
    commands = [command_of(request) for request in requests]
    with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        alone, *expected = apply_all(Path(directory, "alone"), history, commands)
        if not is_compiled:
            patch.setattr(accelerated, "routines", None)
        batch = encode_batch(CommandKind.WRITES, commands)
        [shared], *found = apply_all(Path(directory, "shared"), history, [batch])
    assert list(map(comparable, shared)) == list(map(comparable, alone)) and found == expected


@pytest.mark.parametrize(
    "other", [b"", b"\x05\x08\x01", b"\x01\xff", command_of(DeleteRangeRequest(key=b"a", range_end=b"b"))]
)
def test_a_batch_refuses_what_is_not_a_small_write_and_applies_the_rest(tmp_path, other):
    put = command_of(PutRequest(key=b"a"))
    [[first, refused, last]], *_ = apply_all(
        tmp_path, [PutRequest(key=b"b")], [encode_batch(CommandKind.WRITES, [put, other, put])]
    )
    assert (first, comparable(refused), last) == (3, INVALID_COMMAND.message, 4)


LOCK = TxnRequest(
    compare=[{"key": b"lock/1", "target": "CREATE"}],
    success=[
        {"request_put": {"key": b"lock/1", "lease": LEASE}},
        {"request_range": {"key": b"lock/", "range_end": b"lock0", "limit": 1, "sort_target": "CREATE"}},
    ],
    failure=[{"request_range": {"key": b"lock/1"}}],
)


@pytest.mark.parametrize(
    ("request_", "is_taken"),
    [
        (LOCK, True),
        (PutRequest(key=b"a\x00", value=b"1"), True),
        (PutRequest(key=b"a", lease=LEASE, prev_kv=True), True),
        (DeleteRangeRequest(key=b"a", prev_kv=True), True),
        (PutRequest(value=b"1"), False),
        (PutRequest(key=b"a", lease=LEASE + 1), False),
        (PutRequest(key=b"a", ignore_value=True), False),
        (DeleteRangeRequest(key=b"a", range_end=b"b"), False),
    ],
)
def test_ordinary_writes_are_taken(request_, is_taken):
    history = [PutRequest(key=b"a"), PutRequest(key=b"lock/2")], []
    assert check_write(history, command_of(request_), type(request_)) == is_taken


@given(WRITES)
def test_a_small_write_is_valid_and_outside_the_reserved_prefix(request):
    kind, data = CommandKind(command_of(request)[0]), request.SerializeToString()
    batch_kind = check_small_write(kind, data, 2, b"b")
    if batch_kind is None:
        return
    if isinstance(request, TxnRequest):
        check_txn(request, 2)
        assert batch_kind == CommandKind.WRITES or txn.is_plain(request)
        ops = [getattr(op, op.WhichOneof("request")) for op in (*request.success, *request.failure)]
    else:
        ops = [request]
    written = [op.key for op in ops if not isinstance(op, RangeRequest)]
    assert written and not any(key.startswith(b"b") for key in written)

"""Plain txns, alone and in batches, do exactly what the general path does."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore import accelerated
from kvstore.batches import encode_batch, encode_txn
from kvstore.commands import CommandKind
from kvstore.errors import ApiError
from kvstore.interpreter import Interpreter
from kvstore.mvcc import txn
from kvstore.mvcc.keys import LATEST
from kvstore.mvcc.view import Overlay
from kvstore.pb.command_pb2 import TxnsRequest
from kvstore.pb.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from kvstore.slices import run_at_once
from kvstore.validation import check_txn
from raft import Command
from tests.kvstore import strategies


class NoDatabase:
    """An empty LevelDB, as far as an overlay reads single keys."""

    @property
    def raw(self):
        return self

    def get(self, record, verify_checksums):
        return None


def overlay_after(requests):
    state = Overlay(NoDatabase(), revision=7)
    for request in requests:
        txn.put(state, request)
        state.end_command()
    return state


def key_txns():
    """Txns about single keys, most of which take the fast path."""
    keys = strategies.keys
    compares = st.builds(
        Compare,
        key=keys,
        target=st.sampled_from(Compare.CompareTarget.values()),
        result=st.sampled_from(Compare.CompareResult.values()),
        mod_revision=st.integers(0, 12),
    )
    ops = st.one_of(
        st.builds(RequestOp, request_put=st.builds(PutRequest, key=keys, value=st.binary(max_size=3))),
        st.builds(RequestOp, request_delete_range=st.builds(DeleteRangeRequest, key=keys)),
    )
    return st.builds(TxnRequest, compare=st.lists(compares, max_size=2), success=st.lists(ops, max_size=4))


@given(
    st.lists(st.builds(PutRequest, key=strategies.keys, value=st.binary(max_size=3)), max_size=4), key_txns()
)
def test_the_fast_path_leads_to_the_same_state_and_answer(puts, request):
    state, long_way = overlay_after(puts), overlay_after(puts)
    answer = txn.plain_txn(state, request)
    if answer is None:
        assert state.pending == long_way.pending
        return
    assert answer.response() == run_at_once(txn.txn(long_way, request))
    for each in (state, long_way):
        each.end_command()
    assert state.pending == long_way.pending
    assert (state.revision, state.pending_bytes) == (long_way.revision, long_way.pending_bytes)


@given(strategies.txns())
def test_invalid_txns_never_take_the_fast_path(request):
    try:
        check_txn(request, 128)
    except ApiError:
        state = overlay_after(())
        assert txn.plain_txn(state, request) is None
        assert not state.pending


@pytest.mark.parametrize(
    "request_",
    [
        TxnRequest(success=[RequestOp(request_put=PutRequest(key=b"a", value=b"1"))]),
        TxnRequest(
            compare=[Compare(key=b"a", target=Compare.CREATE, result=Compare.EQUAL)],
            success=[
                RequestOp(request_put=PutRequest(key=b"a", value=b"1")),
                RequestOp(request_delete_range=DeleteRangeRequest(key=b"b")),
            ],
        ),
    ],
)
def test_an_ordinary_conditional_write_takes_the_fast_path(request_):
    assert txn.plain_txn(overlay_after(()), request_) is not None


# --- several in one command ---------------------------------------------------------------------------------

compiled = pytest.mark.skipif(
    accelerated.routines is None, reason="kvstore.accelerated._apply is not compiled"
)
PUTS = st.lists(st.builds(PutRequest, key=strategies.keys, value=st.binary(max_size=3)), max_size=4)


def apply(state, data):
    interpreter = Interpreter(None, finish=None, retry_after_repair=None, unknown_kind=None)
    return interpreter.apply(state, Command(1, 1, data))


def shared(bodies):
    return b"\x08" + TxnsRequest(txns=bodies).SerializeToString()


@pytest.mark.parametrize("way", [pytest.param("compiled", marks=compiled), "python"])
@given(PUTS, st.lists(key_txns(), max_size=4))
def test_txns_that_share_a_command_do_what_they_do_alone(way, puts, requests):
    state, alone = overlay_after(puts), overlay_after(puts)
    with pytest.MonkeyPatch.context() as patch:
        if way == "python":
            patch.setattr(accelerated, "routines", None)
        found = apply(state, shared([request.SerializeToString() for request in requests]))
    assert len(found) == len(requests)
    for request, outcome in zip(requests, found, strict=True):
        expected = txn.plain_txn(alone, request)
        alone.end_command()
        if expected is None:
            assert isinstance(outcome, ApiError)
        else:
            assert outcome == expected and outcome.revision == alone.revision
    assert (state.pending, state.revision) == (alone.pending, alone.revision)


@pytest.mark.parametrize("way", [pytest.param("compiled", marks=compiled), "python"])
@pytest.mark.parametrize(
    "body",
    [
        b"\xff",
        TxnRequest(failure=[RequestOp(request_put=PutRequest(key=b"a"))]).SerializeToString(),
        TxnRequest(success=[RequestOp(request_put=PutRequest(key=b"a", lease=7))]).SerializeToString(),
        TxnRequest(success=[RequestOp(request_put=PutRequest(key=b"a"))] * 2).SerializeToString(),
    ],
    ids=["damaged", "another branch", "a lease", "a key changed twice"],
)
def test_one_that_is_not_plain_changes_nothing_and_the_others_do(monkeypatch, way, body):
    if way == "python":
        monkeypatch.setattr(accelerated, "routines", None)
    state = overlay_after(())
    put = TxnRequest(success=[RequestOp(request_put=PutRequest(key=b"b"))]).SerializeToString()
    first, refused, last = apply(state, shared([put, body, put]))
    assert (first.revision, last.revision, state.revision) == (8, 9, 9)
    assert isinstance(refused, ApiError)
    assert LATEST + b"a" not in state.pending


# --- encoded ------------------------------------------------------------------------------------------------

KEYS = st.text(max_size=200)


@compiled
@given(
    st.dictionaries(KEYS, st.integers(0, 2**63 - 1), max_size=3),
    st.dictionaries(KEYS, st.one_of(st.binary(max_size=200), st.just(bytes(20_000))), max_size=3),
    st.lists(KEYS, max_size=3),
)
def test_compiled_code_encodes_txns_as_protobuf_does(revisions, puts, deletes):
    encoded = encode_txn(revisions, puts, deletes)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(accelerated, "routines", None)
        by_protobuf = encode_txn(revisions, puts, deletes)
    assert TxnRequest.FromString(encoded) == TxnRequest.FromString(by_protobuf)


@compiled
@given(
    st.sampled_from([CommandKind.PUTS, CommandKind.TXNS]),
    st.lists(st.one_of(st.binary(max_size=200), st.just(bytes(20_000))), max_size=4),
)
def test_compiled_code_encodes_batches_as_protobuf_does(kind, requests):
    encoded = encode_batch(kind, requests)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(accelerated, "routines", None)
        assert encoded == encode_batch(kind, requests)

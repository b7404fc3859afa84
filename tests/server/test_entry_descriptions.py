"""What `wal inspect` and the live view say about log entries."""

import json
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.storage import keys, packing
from kvstore.auth.checked import Precondition, only_if
from kvstore.batches import encode_batch
from kvstore.commands import CommandKind, encode_command
from kvstore.mvcc.sessions import wrap_in_session
from kvstore.pb.auth_state_pb2 import AuthCommand, Credentials
from kvstore.pb.command_pb2 import LeaseCommand, Leases, PublishRequest
from kvstore.pb.rpc_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from quorumlog._text.printable import printable
from quorumlog_server.entry_descriptions import Description, describe
from raft import LogEntry, Membership
from raft.common.origin import ORIGIN_BYTES
from raft.core.acks.types import AckPolicy, AckRequirement, AckState, OnTimeout
from raft.core.membership_codec import encode_membership


def command(kind, message):
    return encode_command(kind, message.SerializeToString())


def put(key):
    return command(CommandKind.PUT, PutRequest(key=key, value=b"secret"))


def txn(puts):
    ops = [RequestOp(request_put=PutRequest(key=key.encode(), value=value)) for key, value in puts.items()]
    return command(CommandKind.TXN, TxnRequest(success=ops))


def state(fields):
    return txn({keys.CLOCK: b"1", keys.state_key("order/7"): fields})


def batch(kind, *commands):
    return encode_batch(kind, [each[1:] for each in commands])


def described(data):
    return describe(LogEntry(1, 1, "command", bytes(ORIGIN_BYTES) + data))


SUBMITTED = state(b'{"model":"saga","status":"submitted"}')


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (put(b"greeting"), "put greeting"),
        (put("问候".encode() + b"\xff\x1b[2J\n"), r"put 问候\xff\x1b[2J\n"),
        (put(b"k" * 100_000), f"put {'k' * 60}..."),
        (wrap_in_session([bytes(32)], put(b"a")), "put a"),
        (only_if(Precondition(7), wrap_in_session([bytes(32)], put(b"a"))), "put a"),
        (batch(CommandKind.PUTS, put(b"a"), put(b"b"), put(b"c")), "put a and 2 more"),
        (command(CommandKind.DELETE_RANGE, DeleteRangeRequest(key=b"a")), "delete a"),
        (command(CommandKind.DELETE_RANGE, DeleteRangeRequest(key=b"a", range_end=b"b")), "delete prefix a"),
        (command(CommandKind.DELETE_RANGE, DeleteRangeRequest(key=b"a", range_end=b"x")), "delete from a"),
        (txn({"a": b"secret", "b": b"secret"}), "txn: put a and 1 more"),
        (SUBMITTED, "saga order/7 submitted"),
        (state(b'{"model":"tcc","status":"failed"}'), "tcc order/7 rolled back"),
        (state(b'{"model":"saga","status":"failed","stopped":true}'), "saga order/7 stopped"),
        (state(packing.pack({"state": b'{"model":"msg","status":"succeed"}'})), "msg order/7 succeeded"),
        (state(packing.pack({})), "unreadable command"),
        (batch(CommandKind.TXNS, txn({keys.CLOCK: b"1"}), SUBMITTED), "saga order/7 submitted and 1 more"),
        (command(CommandKind.LEASE, LeaseCommand(revoke=1)), "lease revoke"),
        (command(CommandKind.COMPACT, CompactionRequest(revision=9)), "compact to revision 9"),
        (command(CommandKind.AUTH, AuthCommand(user_add=Credentials(name="ada"))), "auth user add"),
        (state(b"[" * 100_000), "unreadable command"),
        (b"\x01\xff", "unreadable command"),
        (b"\x7f", "command of kind 127"),
    ],
    ids=lambda value: value[:30] if isinstance(value, str) else "",
)
def test_a_command(data, text):
    assert described(data) == Description(text)


@pytest.mark.parametrize(
    "data",
    [
        txn({keys.CLOCK: b"1", keys.heartbeat_key(1): b"{}"}),
        command(CommandKind.LEASE, LeaseCommand(renew=Leases(ids=[1]))),
        command(CommandKind.PUBLISH, PublishRequest(name="n1")),
    ],
)
def test_bookkeeping(data):
    assert described(data).is_bookkeeping


def call(number, attempts=1, **fields):
    return {"number": number, "attempts": attempts, **fields}


@pytest.mark.parametrize(
    ("calls", "text"),
    [
        (
            {"01/action": call(1, running=0), "02/action": call(2, running=0, ahead=True)},
            ": step 1 running, step 2 pending",
        ),
        ({"02/action": call(4, 3, last="unreachable")}, ": step 2 unreachable (attempt 3)"),
        (
            {"01/compensate": call(3, running=5), "01/action": call(1), "02/action": call(2, last="refused")},
            ": step 2 refused, step 1 compensate running",
        ),
        ({"01/action": call(0, 0), "02/action": None}, ""),
        (7, ""),
    ],
)
def test_a_transaction_names_its_latest_steps(calls, text):
    fields = json.dumps({"model": "saga", "status": "submitted", "calls": calls})
    assert described(state(fields.encode())).text == f"saga order/7 submitted{text}"


def test_every_kind_of_command_is_known():
    assert not [kind for kind in CommandKind if "of kind" in described(bytes([kind])).text]


def test_the_entries_of_raft_itself():
    membership = encode_membership(Membership(voters=frozenset({1, 2}), learners=frozenset({3})))
    assert describe(LogEntry(1, 4, "membership", membership)).text == "config: voters 2, learners 1"
    assert describe(LogEntry(1, 4, "noop", bytes(8))).text == "term 4 begins"


@pytest.mark.parametrize(
    ("on_timeout", "state"), [(OnTimeout.DEGRADE, "degraded"), (OnTimeout.FAIL, "unmet")]
)
def test_a_policy_that_fails_writes_is_not_called_degraded(on_timeout, state):
    plain = Membership(voters=frozenset({1, 2}))
    ack = replace(
        plain.ack, policy=AckPolicy(AckRequirement(1), on_timeout=on_timeout), state=AckState.DEGRADED
    )
    entry = LogEntry(1, 4, "membership", encode_membership(replace(plain, ack=ack)))
    assert describe(entry).text == f"config: ack policy {state}, voters 2"


@pytest.mark.slow
@given(st.integers(0, 13), st.binary())
def test_any_bytes_get_a_printable_description(kind, body):
    text = described(bytes([kind]) + body).text
    assert text == printable(text)

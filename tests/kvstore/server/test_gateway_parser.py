"""The parser of the JSON gateway: what it accepts, and that no body is expensive."""

import json
import tracemalloc

import pytest
from google.protobuf.json_format import MessageToDict

from kvstore.errors import ApiError
from kvstore.pb.rpc_pb2 import (
    AuthenticateRequest,
    Compare,
    LeaseGrantRequest,
    MemberAddRequest,
    PutRequest,
    RequestOp,
    TxnRequest,
    WatchCreateRequest,
    WatchRequest,
)
from kvstore.server.ports.gateway_json import ITEMS_MAX, parse

NESTED = TxnRequest(
    compare=[Compare(key=b"\xfb\xff", result=Compare.LESS, target=Compare.MOD, mod_revision=0)],
    success=[RequestOp(request_txn=TxnRequest()), RequestOp(request_put=PutRequest(lease=-(2**63)))],
)


@pytest.mark.parametrize("has_own_names", [True, False])
@pytest.mark.parametrize(
    "message",
    [
        NESTED,
        WatchRequest(create_request=WatchCreateRequest(filters=[0, 1], prev_kv=True, range_end=b"\0")),
        MemberAddRequest(peerURLs=["a", "\U0001f600"], isLearner=True),
    ],
    ids=["txn", "watch", "member"],
)
def test_it_reads_what_protobuf_writes(message, has_own_names: bool) -> None:
    body = json.dumps(MessageToDict(message, preserving_proto_field_name=has_own_names))
    assert parse(body.encode(), type(message)) == [message.SerializeToString()]


@pytest.mark.parametrize("number", ["1000", '"1000"', "1e3", "1000.0", '"1e3"'])
def test_the_forms_of_an_integer(number: str) -> None:
    assert parse(b'{"TTL":%b}' % number.encode(), LeaseGrantRequest) == [b"\x08\xe8\x07"]


def test_both_alphabets_of_base64() -> None:
    assert parse(b'{"key":"+/8="} {"key":"-_8="}', PutRequest) == [b"\n\x02\xfb\xff"] * 2


def test_base64_needs_no_padding() -> None:
    """As from etcd 3.6 on."""
    assert parse(b'{"key":"YQ"} {"key":"-_8"}', PutRequest) == [b"\n\x01a", b"\n\x02\xfb\xff"]


@pytest.mark.parametrize(
    ("request_type", "body", "reason"),
    [
        (PutRequest, '{"key":1234}', "key must be encoded in base64"),
        (PutRequest, '{"key":"YWJj===="}', "key must be encoded in base64"),
        (PutRequest, '{"key":"YWJjY"}', "key must be encoded in base64"),
        (PutRequest, '{"key":"YQ="}', "key must be encoded in base64"),
        (PutRequest, '{"lease":1.5}', "lease must be an integer"),
        (PutRequest, '{"lease":true}', "lease must be an integer"),
        (PutRequest, '{"lease":NaN}', "lease must be an integer"),
        (PutRequest, '{"lease":"%s"}' % ("0" * 4_000), "lease must be an integer"),
        (PutRequest, '{"lease":9223372036854775808}', "out of range"),
        (PutRequest, '{"prev_kv":"true"}', "prev_kv must be true or false"),
        (AuthenticateRequest, '{"name":1}', "name must be a string"),
        (AuthenticateRequest, '{"name":"\\ud800"}', "a lone surrogate"),
        (MemberAddRequest, '{"peerURLs":"a"}', "peerURLs must be a list"),
        (MemberAddRequest, '{"peerURLs":[null]}', "peerURLs must be a string"),
        (TxnRequest, '{"compare":[{"result":"SMALLER"}]}', "result must be one of EQUAL, GREATER, LESS"),
        (TxnRequest, '{"compare":[{"version":1,"lease":1}]}', "version and lease are mutually exclusive"),
        (TxnRequest, '{"success":[{"request_txn":' * 50 + "{}" + "}]}" * 50, "nested too deeply"),
        (TxnRequest, '{"x":[' + ",".join(["[" * 100 + "]" * 100] * 600) + "]}", "more than 50000 objects"),
        (WatchRequest, "{}" * (ITEMS_MAX + 1), "more than 50000 objects"),
    ],
    ids=lambda value: value[:30] if isinstance(value, str) else "",
)
def test_what_is_refused(request_type, body: str, reason: str) -> None:
    with pytest.raises(ApiError, match=reason):
        parse(body.encode(), request_type)


def test_a_stream_may_begin_with_thousands_of_watches() -> None:
    """A JSON client cannot add any once it has sent the body."""
    assert len(parse(b'{"create_request":{"key":"YQ=="}}' * 5_000, WatchRequest)) == 5_000


def test_a_wrong_value_is_not_copied_at_each_level() -> None:
    wrong = b'{"compare":[{"result":"%b"}]}' % (b"a" * 200_000)
    body = b'{"success":[{"request_txn":' * 45 + wrong + b"}]}" * 45
    tracemalloc.start()
    try:
        with pytest.raises(ApiError, match="result must be one of"):
            parse(body, TxnRequest)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4 * len(body)


def test_numbers_in_unknown_fields_are_not_converted() -> None:
    """Python refuses to convert this one."""
    assert parse(b'{"x":%b}' % (b"9" * 5_000), PutRequest) == [b""]

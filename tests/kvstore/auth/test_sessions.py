"""The stored response of a write in a session belongs to its user."""

import grpc
import pytest

from kvstore.errors import SESSION_EXPIRED
from kvstore.pb import rpc_pb2 as pb
from kvstore.server.requests.calls import SESSION_KEY
from tests.support.kvstore.auth import PASSWORD, Server

KEY = b"a/1"
WRITES = {
    "put": ("Put", pb.PutRequest(key=KEY)),
    "put with the previous value": ("Put", pb.PutRequest(key=KEY, prev_kv=True)),
    "delete": ("DeleteRange", pb.DeleteRangeRequest(key=b"a/", range_end=b"a0", prev_kv=True)),
    "txn": ("Txn", pb.TxnRequest(success=[{"request_range": {"key": KEY}}, {"request_put": {"key": KEY}}])),
}


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(("method", "write"), WRITES.values(), ids=WRITES)
def test_only_its_user_gets_a_stored_response(server: Server, method: str, write) -> None:
    server.apply(pb.PutRequest(key=KEY, value=b"private"))
    session = f"{server.replica.cluster_id:016x}{server.store.applied_index:016x}{7:016x}{1:016x}"
    rpc = server.client.channel.unary_unary(f"/quorumlogpb.Sessions/{method}")

    def send(token: str):
        reply = rpc(write.SerializeToString(), 60, (("token", token), (SESSION_KEY, session)))
        return getattr(pb, f"{method}Response").FromString(reply)

    first = send(server.token("ada"))
    for other in ("all", "root"):  # both may make the same write
        with pytest.raises(grpc.RpcError) as caught:
            send(server.token(other))
        assert caught.value.details() == SESSION_EXPIRED.message
    login = server.client.call("Auth/Authenticate", pb.AuthenticateRequest(name="ada", password=PASSWORD))
    assert send(login.token) == first
    assert server.store.revision == first.header.revision

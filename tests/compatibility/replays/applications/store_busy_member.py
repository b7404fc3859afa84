"""A plain gRPC client lists a folder beside slow readers, and takes a short page for the last."""

import grpc

from kvstore.client import Put, SyncClient, Txn
from kvstore.pb.rpc_pb2 import RangeRequest, RangeResponse
from tests.compatibility.replays.applications._store import ENDPOINTS

RANGE = "/etcdserverpb.KV/Range", RangeRequest.SerializeToString, RangeResponse.FromString
OPTIONS = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
RETRYABLE = grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED
SLOW_READERS = 22
"""Their unread pages almost fill the member's 640 MiB for responses."""


def first_page():
    return RangeRequest(key=b"folder/", range_end=b"folder0", limit=1000)


def start_slow_reader():
    channel = grpc.insecure_channel(ENDPOINTS, [*OPTIONS, ("grpc.http2.bdp_probe", 0)])
    call = channel.unary_stream(*RANGE)(first_page())
    call.initial_metadata()
    return call


def count_files(timeout_s):
    request, count = first_page(), 0
    with grpc.insecure_channel(ENDPOINTS, OPTIONS) as channel:
        while len(page := channel.unary_unary(*RANGE)(request, timeout_s).kvs) == request.limit:
            request.key, count = page[-1].key + b"\0", count + len(page)
    return count + len(page)


with SyncClient(ENDPOINTS, timeout_s=60) as client:
    for batch in range(51):
        client.txn(Txn().then(*(Put(f"folder/{batch}-{number}", bytes(30_000)) for number in range(20))))
readers = [start_slow_reader() for _ in range(SLOW_READERS)]
try:
    found = count_files(10)
except grpc.RpcError as error:
    if error.code() not in RETRYABLE:
        raise
    for reader in readers:
        reader.cancel()
    found = count_files(60)
print("it has seen all files:", found == 1020)

"""A member with a stored response of each kind of write in a session, and with batches of mixed writes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import grpc
from google.protobuf.json_format import MessageToDict

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.session_pb2 import SessionsOpenRequest, SessionsOpenResponse
from quorumlog_cli.history.rpc import Rpc, raw
from tests.compatibility.nodes import Nodes

_PUT, _GET = {"request_put": {"key": b"b"}}, {"request_range": {"key": b"a"}}
WRITES = [
    ("Put", pb.PutRequest(key=b"a", value=b"1")),
    ("Put", pb.PutRequest(key=b"a", value=b"2", prev_kv=True)),
    ("Put", pb.PutRequest(key=b"b", ignore_value=True)),  # fails, but would succeed after the next one
    ("Txn", pb.TxnRequest(compare=[{"key": b"b", "target": "MOD", "mod_revision": 0}], success=[_PUT])),
    ("Txn", pb.TxnRequest(success=[_PUT, _GET])),
    ("DeleteRange", pb.DeleteRangeRequest(key=b"a", prev_kv=True)),
]


async def create(directory: Path) -> dict[str, Any]:
    with Nodes(directory) as nodes:
        await nodes.serve()
        await nodes.wait_for_features()
        async with Rpc(nodes.endpoints[0], timeout_s=60) as rpc:
            await asyncio.gather(*(_write_mixed(rpc, b"mixed/%d" % number) for number in range(20)))
            opened = await rpc.start(
                "Sessions/Open", SessionsOpenRequest(), SessionsOpenResponse.FromString, package="quorumlogpb"
            )
        birth = f"{opened.header.cluster_id:016x}{opened.birth_index:016x}"
        answers = await write(nodes, birth)
        await nodes.shut_down()
    return answers


async def write(nodes: Nodes, birth: str) -> dict[str, Any]:
    """Send each of `WRITES` as the first write of its own session. Return the responses, and all keys."""
    responses = []
    async with Rpc(nodes.endpoints[0], timeout_s=60) as rpc:
        for number, (method, request) in enumerate(WRITES):
            parse = getattr(pb, f"{method}Response").FromString
            metadata = (("quorumlog-session", f"{birth}{number:016x}{1:016x}"),)
            call = rpc.start(f"Sessions/{method}", request, parse, package="quorumlogpb", metadata=metadata)
            try:
                response = await call
            except grpc.aio.AioRpcError as error:
                responses.append(error.details())
            else:
                response.header.ClearField("raft_term")
                responses.append(MessageToDict(response))
    keys = (await nodes.ctl_json("get", "--from-key", ""))["kvs"]
    return {"birth": birth, "responses": responses, "keys": keys}


async def _write_mixed(rpc: Rpc, key: bytes) -> None:
    update = pb.TxnRequest(success=[{"request_put": {"key": key + b"/txn"}}, _GET])
    await asyncio.gather(
        rpc.start("KV/Put", pb.PutRequest(key=key, prev_kv=True), raw),
        rpc.start("KV/Txn", update, raw),
        rpc.start("KV/DeleteRange", pb.DeleteRangeRequest(key=key), raw),
    )

"""The fast path of `quorumlog get`: one request on a plain connection.

Scripts call `get` often. Without the client and asyncio, the command takes half the CPU time. The fast path
contacts only the first endpoint. Unless it gets a complete, successful response, the caller retries with the
full client, which tries the other endpoints and explains failures. Reads are idempotent, so the retry is
safe.

Writes have no fast path. A failed first attempt may have been applied, so a fast path would have to duplicate
the client's handling of sessions, errors and ack policies.
"""

from __future__ import annotations

import argparse
import re
from typing import TYPE_CHECKING, Final, cast

from quorumlog._text.words import split_list
from quorumlog_cli.console.arguments import endpoints_text, tls_files, wants_nearest
from quorumlog_cli.console.login import wants_login

if TYPE_CHECKING:
    from kvstore.client import RangeResult

_PATH: Final = "/etcdserverpb.KV/Range"
_IDLE_TIMEOUT_S: Final = 0.5
"""The fast path gives up after this long without data: far longer than a read takes, yet short for a user."""
_KEYS_MAX: Final = 1000
"""Larger ranges are left to the full client, which paginates."""
_PLAIN_ENDPOINT: Final = re.compile(r"(?:http://)?([\w.-]+|\[[0-9a-f:]+\]):([0-9]{1,5})", re.ASCII)


def quick_get(args: argparse.Namespace, key: bytes, range_end: bytes) -> RangeResult | None:
    """Try an unsorted `get` on the fast path. Return None if the full client is needed."""
    endpoints = [_PLAIN_ENDPOINT.fullmatch(endpoint) for endpoint in split_list(endpoints_text(args))]
    if not all(endpoints) or not endpoints[0] or any(tls_files(args)) or args.sort_by or args.order:
        return None
    if wants_login(args) or wants_nearest(args):
        return None
    import ngrpc

    if ngrpc.WHY_GRPCIO is not None:
        return None
    from google.protobuf.message import DecodeError

    from kvstore.pb.rpc_pb2 import RangeRequest, RangeResponse
    from ngrpc.rpc.one_call import one_call

    is_serializable = args.consistency == "s"
    request = RangeRequest(
        key=key,
        range_end=range_end,
        limit=args.limit or (_KEYS_MAX if range_end and not args.count_only else 0),
        revision=args.rev,
        serializable=is_serializable,
        keys_only=args.keys_only,
        count_only=args.count_only,
    )
    host, port = endpoints[0].groups()
    headers = [] if is_serializable else [(b"hasleader", b"true")]
    idle_timeout_s = min(_IDLE_TIMEOUT_S, args.timeout)
    body = one_call(host, int(port), _PATH, request.SerializeToString(), headers, idle_timeout_s)
    if body is None:
        return None
    try:
        response = RangeResponse.FromString(body)
    except DecodeError:
        return None
    if response.more and (not args.limit or len(response.kvs) < args.limit):
        return None
    return cast("RangeResult", response)  # the two types have the same fields

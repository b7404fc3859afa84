"""Generates the serialized key-value requests of a benchmark."""

import random
from collections.abc import Iterator
from typing import Final, NamedTuple

from kvstore.pb.rpc_pb2 import (
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)

PUT, RANGE, TXN, DELETE = ("/etcdserverpb.KV/" + name for name in ("Put", "Range", "Txn", "DeleteRange"))


KEYS: Final = 1000
_POOL_BYTES = 64 * 1024
_PRELOAD_TXN_BYTES = 512 * 1024
_PRELOAD_TXN_OPS = 100
"""Both stores accept up to 128 operations in a txn."""


def key(number: int) -> bytes:
    return b"bench/%08d" % number


class Request(NamedTuple):
    op: str
    path: str
    body: bytes

    @property
    def writes(self) -> bool:
        return self.path != RANGE


class Requests:
    """Generates puts and gets of uniformly chosen keys. The same seed gives the same requests."""

    def __init__(self, value_bytes: int, *, keys: int = KEYS, seed: int = 0) -> None:
        self._rng = random.Random(seed)
        self._keys, self._value_bytes_max = keys, value_bytes
        self._pool = self._rng.randbytes(_POOL_BYTES + value_bytes)

    def put(self) -> Request:
        return Request("put", PUT, self._put(self._rng.randrange(self._keys)).SerializeToString())

    def get(self) -> Request:
        request = RangeRequest(key=key(self._rng.randrange(self._keys)))
        return Request("get", RANGE, request.SerializeToString())

    def preload(self) -> Iterator[bytes]:
        """Yield the serialized txns that put each key once."""
        per_txn = max(1, min(_PRELOAD_TXN_OPS, _PRELOAD_TXN_BYTES // max(1, self._value_bytes_max)))
        for low in range(0, self._keys, per_txn):
            puts = map(self._put, range(low, min(low + per_txn, self._keys)))
            yield TxnRequest(success=[RequestOp(request_put=put) for put in puts]).SerializeToString()

    def _value_bytes(self) -> int:
        return self._value_bytes_max

    def _put(self, number: int) -> PutRequest:
        # Slice incompressible random bytes from a pool. Generating them would cost more than sending them.
        begin = self._rng.randrange(_POOL_BYTES)
        return PutRequest(key=key(number), value=self._pool[begin : begin + self._value_bytes()])

"""Batch commands, which carry several small writes: their encoding, and which writes are eligible.

    PUTS      plain puts: a key and a value, without options (`validation.is_plain_put`)
    TXNS      plain txns, which compare, put and delete single keys (`txn.is_plain`)
    WRITES    any puts, deletes and txns of single keys, each with its kind as the first byte

WRITES could carry every batch, but PUTS and TXNS are cheaper to apply.
kvstore.server.requests.write_batches collects the writes of clients, and the coordinator collects its own.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from google.protobuf.message import DecodeError

from kvstore import accelerated
from kvstore.commands import KIND_BYTES, CommandKind, encode_command
from kvstore.mvcc.txn import PUTS_AT_ONCE, is_plain
from kvstore.pb.command_pb2 import PutsRequest
from kvstore.pb.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, TxnRequest
from kvstore.validation import is_plain_put

PLAIN_BATCHES: Final = {CommandKind.PUT: CommandKind.PUTS, CommandKind.TXN: CommandKind.TXNS}


def encode_txn(revisions: Mapping[str, int], puts: Mapping[str, bytes], deletes: Iterable[str]) -> bytes:
    """Return a serialized TxnRequest that applies `puts` and `deletes` if each key in `revisions` has the
    given mod revision. Revision 0 requires that the key does not exist."""
    if accelerated.routines is not None:
        return accelerated.routines.encode_txn(revisions, puts, deletes)
    request = TxnRequest()
    for key, revision in revisions.items():
        request.compare.add(key=key.encode(), target=Compare.MOD, mod_revision=revision)
    for key, value in puts.items():
        request.success.add(request_put=PutRequest(key=key.encode(), value=value))
    for key in deletes:
        request.success.add(request_delete_range=DeleteRangeRequest(key=key.encode()))
    return request.SerializeToString()


def encode_batch(kind: CommandKind, requests: Sequence[bytes]) -> bytes:
    """Encode serialized requests as one PUTS, TXNS or WRITES command."""
    if accelerated.routines is not None:
        return accelerated.routines.encode_batch(kind, requests)
    # PutsRequest, TxnsRequest and WritesRequest have the same wire format.
    return encode_command(kind, PutsRequest(puts=requests).SerializeToString())


def split_batch(command: bytes) -> Sequence[bytes]:
    """The inverse of `encode_batch`. Raises DecodeError."""
    return PutsRequest.FromString(command[KIND_BYTES:]).puts


def check_small_write(kind: CommandKind, request: bytes, ops_max: int, reserved: bytes) -> CommandKind | None:
    """Validate a serialized put, delete or txn, and return the kind of batch that can carry it.

    Returns None unless the request is known to be valid, may write, and changes only single keys that do not
    begin with `reserved`. Without the compiled code, only plain puts and plain txns are recognized.
    """
    if accelerated.routines is not None:
        plain = accelerated.routines.check_write(kind, request, ops_max, reserved)
        if plain is None:
            return None
        return PLAIN_BATCHES[kind] if plain and kind in PLAIN_BATCHES else CommandKind.WRITES
    keys = _plain_write_keys(kind, request, ops_max)
    is_reserved = reserved and any(key.startswith(reserved) for key in keys)
    return PLAIN_BATCHES[kind] if keys and not is_reserved else None


def _plain_write_keys(kind: CommandKind, data: bytes, ops_max: int) -> list[bytes]:
    """Return the keys that a plain put or a short plain txn changes; [] for any other request."""
    with suppress(DecodeError):
        if kind == CommandKind.PUT and is_plain_put(put := PutRequest.FromString(data)):
            return [put.key]
        if kind == CommandKind.TXN and is_plain(request := TxnRequest.FromString(data)):
            if max(len(request.compare), len(request.success)) <= min(ops_max, PUTS_AT_ONCE):
                return [op.request_put.key or op.request_delete_range.key for op in request.success]
    return []
